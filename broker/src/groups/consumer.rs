//! The consumer protocol (KIP-848): the coordinator assigns, and each member follows by its heartbeats. No IO.
//!
//! A partition is given to a member only when the one before has said that it let go, or is gone. Members are not stored: they
//! join the next coordinator anew.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_proto::kafka::Code;

use super::assignors::{Assignor, Partitions, Subscribed};
use super::group::{MEMBERS_MAX, MemberDescription, Who};

/// Kafka's default.
pub(super) const SESSION: Duration = Duration::from_secs(45);

/// Between heartbeats, while all have their shares and while they are on their way.
const AT_REST: Duration = Duration::from_secs(3);
const IN_MOTION: Duration = Duration::from_millis(250);

/// Of all topics that one member reads.
const PARTITIONS_MAX: i32 = 10_000;

const JOINS: i32 = 0;
const LEAVES: i32 = -1;
/// A static member, which comes back.
const PAUSES: i32 = -2;

/// Topics as a member names them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Subscription {
    pub(crate) names: Vec<String>,
    pub(crate) pattern: String,
}

/// `None` is what has not changed.
#[derive(Default)]
pub(crate) struct Beat {
    /// The generation is the member's epoch.
    pub(crate) who: Who,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) rebalance: Option<Duration>,
    pub(crate) assignor: Option<Assignor>,
    pub(crate) subscription: Subscription,
    /// What that comes to now, ordered by id.
    pub(crate) topics: Vec<Subscribed>,
    pub(crate) owned: Option<Partitions>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Told {
    pub(crate) epoch: i32,
    pub(crate) interval: Duration,
    /// `None`: as before.
    pub(crate) assignment: Option<Partitions>,
}

#[derive(Default)]
struct Member {
    /// The last one, with what the earlier ones have said.
    beat: Beat,
    epoch: i32,
    /// An answer with the new one may have been lost.
    former_epoch: i32,
    target: Partitions,
    assigned: Partitions,
    /// What it was told to let go of, and by when.
    revoked: Option<(Partitions, Duration)>,
    expires: Duration,
}

impl Member {
    fn deadline(&self) -> Duration {
        self.revoked.as_ref().map_or(self.expires, |(_, by)| self.expires.min(*by))
    }

    fn holds(&self, partition: &(u128, i32)) -> bool {
        self.assigned.contains(partition)
            || self.revoked.as_ref().is_some_and(|(revoked, _)| revoked.contains(partition))
    }
}

#[derive(Default)]
pub(super) struct Consumers {
    pub(super) epoch: i32,
    members: BTreeMap<String, Member>,
}

impl Consumers {
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn subscription(&self, member: &str) -> Subscription {
        self.members.get(member).map(|member| member.beat.subscription.clone()).unwrap_or_default()
    }

    pub(super) fn heartbeat(&mut self, mut beat: Beat, now: Duration) -> Result<Told, Code> {
        let (id, epoch) = (beat.who.member.clone(), beat.who.generation);
        if epoch < JOINS {
            return self.leave(&beat.who).map(|()| Told {
                epoch,
                interval: Duration::ZERO,
                assignment: None,
            });
        }
        if beat.topics.iter().map(|topic| i64::from(topic.partitions)).sum::<i64>() > PARTITIONS_MAX.into() {
            return Err(Code::GroupMaxSizeReached);
        }
        let is_new = epoch == JOINS && self.admit(&beat.who)?;
        let member = self.members.get_mut(&id).ok_or(Code::UnknownMemberId)?;
        let missed_answer = epoch == member.former_epoch
            && beat.owned.as_ref().is_some_and(|owned| owned.is_subset(&member.assigned));
        if epoch != JOINS && epoch != member.epoch && !missed_answer {
            return Err(Code::FencedMemberEpoch);
        }
        // After an error a member tells everything again, and must be told everything.
        let is_full = epoch != member.epoch || beat.rebalance.is_some();
        let has_let_go = |(revoked, _): &mut (Partitions, _)| {
            epoch == JOINS || beat.owned.as_ref().is_some_and(|owned| owned.is_disjoint(revoked))
        };
        member.revoked.take_if(has_let_go);
        beat.rebalance = beat.rebalance.or(member.beat.rebalance);
        beat.assignor = beat.assignor.or(member.beat.assignor);
        beat.who.instance = member.beat.who.instance.take().or(beat.who.instance);
        let is_changed = is_new || beat.topics != member.beat.topics || beat.assignor != member.beat.assignor;
        (member.beat, member.expires) = (Beat { owned: None, ..beat }, now + SESSION);
        if is_changed {
            self.assign();
        }
        let has_moved = self.reconcile(&id, now);
        let (member, interval) = (&self.members[&id], if self.is_at_rest() { AT_REST } else { IN_MOTION });
        Ok(Told {
            epoch: member.epoch,
            interval,
            assignment: (is_full || has_moved).then(|| member.assigned.clone()),
        })
    }

    /// True for a new member. A static one takes the place that its former self has left.
    fn admit(&mut self, who: &Who) -> Result<bool, Code> {
        let holder = self
            .members
            .iter()
            .find(|(_, member)| who.instance.is_some() && member.beat.who.instance == who.instance);
        match holder.map(|(id, member)| (id.clone(), member.epoch)) {
            Some((id, epoch)) if epoch != PAUSES && id != who.member => Err(Code::UnreleasedInstanceId),
            Some((id, _)) => {
                let member = self.members.remove(&id).expect("it was found");
                self.members.insert(who.member.clone(), Member { epoch: JOINS, ..member });
                Ok(false)
            }
            None if self.members.contains_key(&who.member) => Ok(false),
            None if self.members.len() >= MEMBERS_MAX => Err(Code::GroupMaxSizeReached),
            None => Ok(self.members.insert(who.member.clone(), Member::default()).is_none()),
        }
    }

    /// An operator names a static member by its instance alone.
    pub(super) fn leave(&mut self, who: &Who) -> Result<(), Code> {
        let is_named = |id: &str, member: &Member| match who.member.is_empty() {
            true => who.instance.is_some() && member.beat.who.instance == who.instance,
            false => id == who.member,
        };
        let (id, member) =
            self.members.iter_mut().find(|(id, member)| is_named(id, member)).ok_or(Code::UnknownMemberId)?;
        if who.generation == PAUSES && member.beat.who.instance.is_some() {
            (member.epoch, member.former_epoch, member.revoked) = (PAUSES, LEAVES, None);
            return Ok(());
        }
        let id = id.clone();
        self.members.remove(&id);
        self.assign();
        Ok(())
    }

    fn assignor(&self) -> Assignor {
        let votes =
            |assignor| self.members.values().filter(|member| member.beat.assignor == Some(assignor)).count();
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    fn assign(&mut self) {
        let members =
            Vec::from_iter(self.members.values().map(|member| (&member.beat.topics[..], &member.target)));
        let shares = self.assignor().assign(&members);
        self.members.values_mut().zip(shares).for_each(|(member, share)| member.target = share);
        self.epoch = self.epoch.wrapping_add(1).max(1);
    }

    /// One step of a member towards its target. True if its assignment has changed.
    fn reconcile(&mut self, id: &str, now: Duration) -> bool {
        let member = &self.members[id];
        if member.revoked.is_some() {
            return false;
        }
        let is_free = |partition: &&(u128, i32)| !self.members.values().any(|other| other.holds(partition));
        let gained = Vec::from_iter(member.target.difference(&member.assigned).filter(is_free).copied());
        let member = self.members.get_mut(id).expect("it was found");
        let lost: Partitions =
            member.assigned.extract_if(.., |partition| !member.target.contains(partition)).collect();
        // One that has just joined has nothing to let go of.
        if !lost.is_empty() && member.epoch != JOINS {
            member.revoked = Some((lost, now + member.beat.rebalance.unwrap_or(SESSION)));
            return true;
        }
        if member.epoch != self.epoch {
            member.former_epoch = std::mem::replace(&mut member.epoch, self.epoch);
        }
        member.assigned.extend(&gained);
        !gained.is_empty()
    }

    fn is_at_rest(&self) -> bool {
        let has_arrived =
            |member: &Member| member.epoch == self.epoch && member.assigned.len() == member.target.len();
        self.members.values().all(|member| member.epoch == PAUSES || has_arrived(member))
    }

    pub(super) fn check_commit(&self, who: &Who) -> Result<(), Code> {
        let member = self.members.get(&who.member).ok_or(Code::UnknownMemberId)?;
        // The commit may have crossed the answer with the next epoch, and by that step the member has lost nothing.
        let is_current = who.generation == member.epoch
            || (who.generation == member.former_epoch && who.generation > JOINS);
        if is_current { Ok(()) } else { Err(Code::StaleMemberEpoch) }
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.members.values().map(Member::deadline).min()
    }

    pub(super) fn on_timer(&mut self, now: Duration) {
        if self.members.extract_if(.., |_, member| member.deadline() <= now).count() > 0 {
            self.assign();
        }
    }

    pub(super) fn topics(&self) -> Vec<String> {
        self.members.values().flat_map(|member| &member.beat.topics).map(|topic| topic.name.clone()).collect()
    }

    pub(super) fn bytes(&self) -> usize {
        let bytes = |member: &Member| {
            let Beat { subscription, topics, client_id, .. } = &member.beat;
            let names = subscription
                .names
                .iter()
                .chain(topics.iter().map(|topic| &topic.name))
                .chain([client_id, &subscription.pattern]);
            size_of::<Member>() + 96 * member.target.len() + names.map(|name| 64 + name.len()).sum::<usize>()
        };
        self.members.values().map(bytes).sum()
    }

    /// The group's state and assignor, and its members.
    pub(super) fn describe(&self) -> (&'static str, &'static str, Vec<MemberDescription>) {
        let describe = |(id, member): (&String, &Member)| MemberDescription {
            id: id.clone(),
            instance: member.beat.who.instance.clone(),
            client_id: member.beat.client_id.clone(),
            host: member.beat.host.clone(),
            epoch: member.epoch,
            subscription: member.beat.subscription.clone(),
            topics: member.beat.topics.clone(),
            assigned: member.assigned.clone(),
            target: member.target.clone(),
            ..Default::default()
        };
        let state = match self.is_at_rest() {
            _ if self.is_empty() => "Empty",
            true => "Stable",
            false => "Reconciling",
        };
        (state, self.assignor().name(), self.members.iter().map(describe).collect())
    }
}
