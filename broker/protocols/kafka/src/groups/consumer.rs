//! Implements the consumer group protocol (KIP-848): the coordinator computes the assignments, and members
//! receive them through heartbeats. No IO.
//!
//! A partition is given to a member only when its previous owner has reported that it released the partition,
//! or has been removed. Members are stored, so this also holds when the coordinator restarts. Classic members
//! of such a group are served by `mixed`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use magnetar_proto_kafka::Code;

use super::assignors::{self, Assignor, Partitions, SubscribedTopic};
use super::headroom::{Growth, Headroom};
use super::member::{MEMBERS_MAX, MemberDescription, MemberIdentity};
use super::racks::{LeaderRacks, TopicRacks};

/// Kafka's default session timeout.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

/// The heartbeat interval while the group is stable.
const STABLE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// The heartbeat interval while partitions move between members.
const RECONCILING_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of partitions in all topics that one member reads.
pub(super) const PARTITIONS_MAX: usize = 10_000;

/// Maximum size of one member's topic names. With `PARTITIONS_MAX` it keeps the member's record well below the size of an entry.
const NAMES_BYTES_MAX: usize = 1 << 20;

/// The memory that is counted for each partition in a member's target, which includes the rack of its leader.
const PARTITION_BYTES: usize = 96;

/// The member epoch in a heartbeat that joins the group.
pub(super) const JOIN_EPOCH: i32 = 0;
/// The member epoch in a heartbeat that leaves the group.
const LEAVE_EPOCH: i32 = -1;
/// The member epoch with which a static member leaves temporarily and keeps its assignment.
const STATIC_LEAVE_EPOCH: i32 = -2;

/// The topic names and the pattern that a member subscribes to, as the member wrote them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Subscription {
    pub(crate) names: Vec<String>,
    pub(crate) pattern: String,
}

/// A map from topic names to their topics. The value is `None` if the topic does not exist.
pub(crate) type ResolvedTopics = BTreeMap<String, Option<SubscribedTopic>>;

/// A ConsumerGroupHeartbeat request. A field that is `None` has not changed.
#[derive(Default)]
pub(crate) struct ConsumerHeartbeat {
    /// The sender's identity. Its `generation` field holds the member epoch.
    pub(crate) identity: MemberIdentity,
    pub(crate) client_id: String,
    pub(crate) host: String,
    pub(crate) rebalance: Option<Duration>,
    pub(crate) assignor: Option<Assignor>,
    /// The member's rack, whether or not it has changed.
    pub(crate) rack: Option<String>,
    /// The racks of the leaders of those topics that were due for a lookup.
    pub(crate) leader_racks: Vec<(u128, TopicRacks)>,
    pub(crate) subscription: Subscription,
    /// The topics that the subscription currently matches, ordered by id.
    pub(crate) topics: Vec<SubscribedTopic>,
    pub(crate) owned: Option<Partitions>,
    /// The topics of the current members, if this request joins a classic group.
    pub(crate) classic_topics: ResolvedTopics,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConsumerHeartbeatResponse {
    pub(crate) epoch: i32,
    pub(crate) interval: Duration,
    /// The member's assignment, or `None` if it has not changed.
    pub(crate) assignment: Option<Partitions>,
}

/// Everything that a member has reported about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Profile {
    pub(super) instance: Option<String>,
    pub(super) client_id: String,
    pub(super) host: String,
    pub(super) session: Duration,
    pub(super) rebalance: Duration,
    pub(super) assignor: Option<Assignor>,
    pub(super) rack: Option<String>,
    pub(super) subscription: Subscription,
    /// The subscribed topics that exist, ordered by id.
    pub(super) topics: Vec<SubscribedTopic>,
    /// The protocols of a classic member's last JoinGroup. Empty for a member of the consumer protocol.
    pub(super) protocols: Vec<(String, Bytes)>,
}

/// A member of a consumer group. It holds the partitions in `assigned` and `revoked`. No partition is held by
/// two members, or is in the target assignment of two members.
#[derive(Default)]
pub(super) struct Member {
    pub(super) profile: Profile,
    pub(super) epoch: i32,
    /// The member's previous epoch. The member still sends it if the response with the new epoch was lost.
    pub(super) former_epoch: i32,
    pub(super) target: Partitions,
    pub(super) assigned: Partitions,
    /// Partitions that the member was asked to release.
    pub(super) revoked: Partitions,
    /// The time at which the member's session expires. This field and those below are not stored.
    pub(super) expires: Duration,
    /// The deadline by which the member must release `revoked`, or be removed. A classic member must also
    /// join and sync by then.
    pub(super) due: Option<Duration>,
    /// Whether this coordinator has sent the member its assignment. The previous coordinator's last response
    /// may have been lost.
    pub(super) is_informed: bool,
}

impl Profile {
    pub(super) fn check_size(&self) -> Result<(), Code> {
        let partitions: usize =
            self.topics.iter().map(|topic| topic.partitions.unsigned_abs() as usize).sum();
        let names_bytes: usize = self.names().map(|name| 2 + name.len()).sum();
        if partitions > PARTITIONS_MAX || names_bytes > NAMES_BYTES_MAX {
            return Err(Code::GroupMaxSizeReached);
        }
        Ok(())
    }

    /// Returns the memory that a member with this profile uses, excluding its partitions.
    fn member_bytes(&self) -> usize {
        let texts = self
            .names()
            .chain([&self.client_id, &self.subscription.pattern])
            .chain(&self.rack)
            .map(String::len);
        let protocols = self.protocols.iter().map(|(name, metadata)| name.len() + metadata.len());
        size_of::<Member>() + texts.chain(protocols).map(|bytes| 64 + bytes).sum::<usize>()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.subscription.names.iter().chain(self.topics.iter().map(|topic| &topic.name))
    }
}

impl Member {
    pub(super) fn is_classic(&self) -> bool {
        !self.profile.protocols.is_empty()
    }

    /// Starts the session and revocation timeouts of a member that was restored from the log or converted
    /// from a classic group.
    pub(super) fn resumed(self, now: Duration) -> Self {
        let due = (!self.revoked.is_empty()).then(|| now + self.profile.rebalance);
        Member { expires: now + self.profile.session, due, ..self }
    }

    fn holds(&self, partition: &(u128, i32)) -> bool {
        self.assigned.contains(partition) || self.revoked.contains(partition)
    }

    fn deadline(&self) -> Duration {
        self.due.map_or(self.expires, |due| self.expires.min(due))
    }

    fn bytes(&self) -> usize {
        self.profile.member_bytes() + PARTITION_BYTES * self.target.len()
    }
}

#[derive(Default)]
pub(super) struct Consumers {
    pub(super) epoch: i32,
    pub(super) members: BTreeMap<String, Member>,
    /// Ids of the members that were changed or removed since the group was last stored.
    pub(super) changed: BTreeSet<String>,
    /// The epoch in the group's record. `None` if that record does not describe a consumer group yet.
    pub(super) stored_epoch: Option<i32>,
    pub(super) leader_racks: LeaderRacks,
}

impl Consumers {
    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn heartbeat(
        &mut self,
        heartbeat: ConsumerHeartbeat,
        headroom: Headroom,
        now: Duration,
    ) -> Result<ConsumerHeartbeatResponse, Code> {
        let identity = &heartbeat.identity;
        let owned = &heartbeat.owned;
        let id = &identity.member;
        let epoch = identity.generation;
        if epoch < JOIN_EPOCH {
            self.leave(identity)?;
            return Ok(ConsumerHeartbeatResponse { epoch, interval: Duration::ZERO, assignment: None });
        }
        let known = self.members.get(id);
        if known.is_some_and(Member::is_classic) {
            return Err(Code::UnknownMemberId);
        }
        let known = known.map(|member| &member.profile);
        let profile = Profile {
            instance: known.map_or(&identity.instance, |known| &known.instance).clone(),
            client_id: heartbeat.client_id,
            host: heartbeat.host,
            session: SESSION_TIMEOUT,
            rebalance: heartbeat.rebalance.or(known.map(|known| known.rebalance)).unwrap_or(SESSION_TIMEOUT),
            assignor: heartbeat.assignor.or(known.and_then(|known| known.assignor)),
            rack: heartbeat.rack,
            subscription: heartbeat.subscription,
            topics: heartbeat.topics,
            protocols: Vec::new(),
        };
        profile.check_size()?;
        let is_new = if epoch == JOIN_EPOCH {
            self.check_released(identity)?;
            self.check_growth(id, &profile, headroom)?;
            self.admit(id, &identity.instance)?
        } else {
            self.check_epoch(identity, owned.as_ref())?;
            self.check_growth(id, &profile, headroom)?;
            false
        };
        let member = self.members.get_mut(id).expect("the member was admitted or checked above");
        member.expires = now + SESSION_TIMEOUT;
        // After an error a member sends all fields again, and needs its whole assignment.
        let is_full = epoch != member.epoch || heartbeat.rebalance.is_some() || !member.is_informed;
        member.is_informed = true;
        let is_behind = epoch != JOIN_EPOCH && epoch != member.epoch;
        let mut has_leader_moved = false;
        for (topic, racks) in heartbeat.leader_racks {
            has_leader_moved |= self.leader_racks.update(topic, racks, now);
        }
        self.update(id, profile, is_new);
        if has_leader_moved {
            let targets = self.new_targets();
            if !self.members.values().map(|member| &member.target).eq(&targets) {
                self.set_targets(targets);
            }
        }
        // A member that joins owns no partitions.
        let has_moved = if epoch == JOIN_EPOCH {
            self.reconcile_idle(id, &Partitions::new(), now)
        } else {
            if let Some(owned) = owned {
                self.release(id, owned);
            }
            self.reconcile(id, now)
        };
        if is_behind {
            // This response can be lost too, so the epoch that the member sent stays valid.
            self.members.get_mut(id).expect("the member was looked up above").former_epoch = epoch;
        }
        let member = &self.members[id];
        assert!(
            member.epoch == self.epoch || !member.revoked.is_empty(),
            "after a heartbeat, a member is outside the group epoch only while it has partitions to release"
        );
        Ok(ConsumerHeartbeatResponse {
            epoch: member.epoch,
            interval: if self.is_stable() {
                STABLE_HEARTBEAT_INTERVAL
            } else {
                RECONCILING_HEARTBEAT_INTERVAL
            },
            assignment: (is_full || has_moved).then(|| member.assigned.clone()),
        })
    }

    /// Returns the member that sent a request. Fails if the member is unknown or its instance id belongs to
    /// another member.
    pub(super) fn member(&self, identity: &MemberIdentity) -> Result<&Member, Code> {
        if self.holder(&identity.instance).is_some_and(|(id, _)| *id != identity.member) {
            return Err(Code::FencedInstanceId);
        }
        self.members.get(&identity.member).ok_or(Code::UnknownMemberId)
    }

    pub(super) fn holder(&self, instance: &Option<String>) -> Option<(&String, &Member)> {
        instance.as_ref()?;
        self.members.iter().find(|(_, member)| member.profile.instance == *instance)
    }

    fn check_epoch(&self, identity: &MemberIdentity, owned: Option<&Partitions>) -> Result<(), Code> {
        let member = self.member(identity)?;
        let missed_response = identity.generation == member.former_epoch
            && owned.is_some_and(|owned| owned.iter().all(|partition| member.holds(partition)));
        if identity.generation == member.epoch || missed_response {
            Ok(())
        } else {
            Err(Code::FencedMemberEpoch)
        }
    }

    /// Fails if another active member has this instance id. A static member of the consumer protocol must
    /// leave temporarily (epoch -2) before it is replaced. A classic static member stops without notice, so
    /// it can always be replaced.
    fn check_released(&self, identity: &MemberIdentity) -> Result<(), Code> {
        match self.holder(&identity.instance) {
            Some((id, member))
                if *id != identity.member && member.epoch != STATIC_LEAVE_EPOCH && !member.is_classic() =>
            {
                Err(Code::UnreleasedInstanceId)
            }
            _ => Ok(()),
        }
    }

    /// Returns the member that a request updates or, if it is a static member, replaces.
    pub(super) fn rejoining(&self, id: &str, instance: &Option<String>) -> Option<&Member> {
        self.members.get(id).or_else(|| Some(self.holder(instance)?.1))
    }

    /// Checks that the group has memory for a member with this profile, and for those of its partitions that
    /// no member subscribes to yet.
    pub(super) fn check_growth(&self, id: &str, profile: &Profile, headroom: Headroom) -> Result<(), Code> {
        let known = self.rejoining(id, &profile.instance).map(|member| &member.profile);
        if known == Some(profile) {
            return Ok(());
        }
        let mut unread =
            BTreeMap::from_iter(profile.topics.iter().map(|topic| (topic.id, (topic.partitions, 0))));
        for topic in self.members.values().flat_map(|member| &member.profile.topics) {
            unread.entry(topic.id).and_modify(|(_, read)| *read = topic.partitions.max(*read));
        }
        let partitions: usize =
            unread.values().map(|(all, read)| usize::try_from(all - read).unwrap_or(0)).sum();
        let after = profile.member_bytes() + PARTITION_BYTES * partitions;
        if headroom.allows(Growth::between(known.map(Profile::member_bytes), after)) {
            Ok(())
        } else {
            Err(Code::GroupMaxSizeReached)
        }
    }

    /// Adds a member unless it exists, and returns whether it is new. A static member takes over the
    /// partitions of the member that has its instance id.
    pub(super) fn admit(&mut self, id: &str, instance: &Option<String>) -> Result<bool, Code> {
        let holder = self.holder(instance).map(|(holder, _)| holder.clone());
        if self.members.contains_key(id) {
            return if holder.is_none_or(|holder| holder == id) {
                Ok(false)
            } else {
                Err(Code::FencedInstanceId)
            };
        }
        let replaced = holder.as_ref().and_then(|holder| self.members.remove(holder));
        if self.members.len() >= MEMBERS_MAX {
            return Err(Code::GroupMaxSizeReached);
        }
        let is_new = replaced.is_none();
        self.members
            .insert(id.into(), Member { epoch: JOIN_EPOCH, due: None, ..replaced.unwrap_or_default() });
        self.changed.extend(holder.into_iter().chain([id.into()]));
        Ok(is_new)
    }

    /// Replaces a member's profile, and recomputes the target assignments if the change affects them.
    pub(super) fn update(&mut self, id: &str, profile: Profile, is_new: bool) {
        let known = &mut self.members.get_mut(id).expect("the caller has found the member").profile;
        let affects_targets = is_new
            || profile.topics != known.topics
            || profile.assignor != known.assignor
            || profile.rack != known.rack;
        if *known != profile {
            *known = profile;
            self.changed.insert(id.into());
        }
        if affects_targets {
            self.assign();
        }
    }

    /// Removes a member, or marks a static member as temporarily absent. An admin client may identify a
    /// static member by its instance id alone.
    pub(super) fn leave(&mut self, identity: &MemberIdentity) -> Result<(), Code> {
        let id = if identity.member.is_empty() {
            self.holder(&identity.instance).ok_or(Code::UnknownMemberId)?.0.clone()
        } else {
            self.member(identity)?;
            identity.member.clone()
        };
        let member = self.members.get_mut(&id).expect("the member was looked up above");
        if identity.generation == STATIC_LEAVE_EPOCH
            && member.profile.instance.is_some()
            && !member.is_classic()
        {
            if member.epoch == STATIC_LEAVE_EPOCH {
                // A repeated request must not store the member again, because requests to leave are not
                // throttled.
                return Ok(());
            }
            member.epoch = STATIC_LEAVE_EPOCH;
            member.former_epoch = LEAVE_EPOCH;
            member.due = None;
            member.revoked.clear();
        } else {
            self.members.remove(&id);
            self.assign();
        }
        self.changed.insert(id);
        Ok(())
    }

    fn assignor(&self) -> Assignor {
        let votes = |assignor| {
            self.members.values().filter(|member| member.profile.assignor == Some(assignor)).count()
        };
        if votes(Assignor::Range) > votes(Assignor::Uniform) { Assignor::Range } else { Assignor::Uniform }
    }

    fn targets(&self) -> Vec<(&[SubscribedTopic], &Partitions)> {
        self.members.values().map(|member| (&member.profile.topics[..], &member.target)).collect()
    }

    /// Recomputes the target assignments and advances the group epoch.
    pub(super) fn assign(&mut self) {
        let targets = self.new_targets();
        self.set_targets(targets);
    }

    fn new_targets(&mut self) -> Vec<Partitions> {
        let mut leaders = std::mem::take(&mut self.leader_racks);
        let racks = Vec::from_iter(self.members.values().map(|member| member.profile.rack.as_deref()));
        let targets = self.assignor().assign(&self.targets(), &racks, &mut leaders);
        self.leader_racks = leaders;
        targets
    }

    fn set_targets(&mut self, targets: Vec<Partitions>) {
        for ((id, member), target) in self.members.iter_mut().zip(targets) {
            if member.target != target {
                member.target = target;
                self.changed.insert(id.clone());
            }
        }
        self.epoch = self.epoch.wrapping_add(1).max(1);
    }

    /// Recomputes the target assignments unless each subscribed partition is in the target of exactly one of
    /// its subscribers.
    pub(super) fn repair_targets(&mut self) {
        if !assignors::is_complete(&self.targets()) {
            self.assign();
        }
    }

    /// Ends a revocation if the member owns none of the revoked partitions.
    fn release(&mut self, id: &str, owned: &Partitions) {
        let member = self.members.get_mut(id).expect("the caller has found the member");
        if !member.revoked.is_empty() && member.revoked.is_disjoint(owned) {
            member.revoked.clear();
            member.due = None;
            self.changed.insert(id.into());
        }
    }

    /// Works like [`Self::reconcile`], for a member that has no assignment in flight. Such a member reads
    /// only `owned` until it gets the response, so any other partition can be taken from it at once.
    pub(super) fn reconcile_idle(&mut self, id: &str, owned: &Partitions, now: Duration) -> bool {
        self.release(id, owned);
        let Member { assigned, target, .. } =
            self.members.get_mut(id).expect("the caller has found the member");
        let unused =
            assigned.extract_if(.., |partition| !target.contains(partition) && !owned.contains(partition));
        if unused.count() > 0 {
            self.changed.insert(id.into());
        }
        self.reconcile(id, now)
    }

    /// Moves a member one step towards its target assignment. Returns true if its assignment has changed.
    fn reconcile(&mut self, id: &str, now: Duration) -> bool {
        let member = &self.members[id];
        if !member.revoked.is_empty() {
            return false;
        }
        let gained = Vec::from_iter(
            member.target.difference(&member.assigned).filter(|one| self.is_free(one)).copied(),
        );
        let member = self.members.get_mut(id).expect("the member was looked up above");
        member.revoked =
            member.assigned.extract_if(.., |partition| !member.target.contains(partition)).collect();
        let has_moved = !member.revoked.is_empty() || !gained.is_empty();
        if has_moved || member.epoch != self.epoch {
            self.changed.insert(id.into());
        }
        if !member.revoked.is_empty() {
            member.due = Some(now + member.profile.rebalance);
            return true;
        }
        if member.epoch != self.epoch {
            member.former_epoch = std::mem::replace(&mut member.epoch, self.epoch);
        }
        member.assigned.extend(&gained);
        debug_assert!(
            member.assigned.is_subset(&member.target),
            "a member in the group epoch is assigned only partitions of its target"
        );
        debug_assert!(
            gained.iter().all(|partition| self
                .members
                .values()
                .filter(|member| member.holds(partition))
                .count()
                == 1),
            "a newly assigned partition has exactly one owner"
        );
        has_moved
    }

    pub(super) fn is_free(&self, partition: &(u128, i32)) -> bool {
        !self.members.values().any(|member| member.holds(partition))
    }

    fn is_stable(&self) -> bool {
        let has_arrived =
            |member: &Member| member.epoch == self.epoch && member.assigned.len() == member.target.len();
        self.members.values().all(|member| member.epoch == STATIC_LEAVE_EPOCH || has_arrived(member))
    }

    pub(super) fn check_commit(&self, identity: &MemberIdentity) -> Result<(), Code> {
        let member = self.member(identity)?;
        // The previous epoch is accepted, because the commit may have been sent before the new epoch arrived,
        // and the member lost no partition in that step.
        if identity.generation == member.epoch
            || (identity.generation == member.former_epoch && identity.generation > JOIN_EPOCH)
        {
            return Ok(());
        }
        Err(if member.is_classic() { Code::IllegalGeneration } else { Code::StaleMemberEpoch })
    }

    pub(super) fn deadline(&self) -> Option<Duration> {
        self.members.values().map(Member::deadline).min()
    }

    pub(super) fn on_timer(&mut self, now: Duration) {
        let expired = Vec::from_iter(self.members.extract_if(.., |_, member| member.deadline() <= now));
        if !expired.is_empty() {
            self.changed.extend(expired.into_iter().map(|(id, _)| id));
            self.assign();
        }
    }

    pub(super) fn topics(&self) -> Vec<String> {
        self.members
            .values()
            .flat_map(|member| &member.profile.topics)
            .map(|topic| topic.name.clone())
            .collect()
    }

    pub(super) fn bytes(&self) -> usize {
        self.members.values().map(Member::bytes).sum()
    }

    /// Returns the group's state, its assignor and its members.
    pub(super) fn describe(&self) -> (&'static str, &'static str, Vec<MemberDescription>) {
        let describe = |(id, member): (&String, &Member)| MemberDescription {
            id: id.clone(),
            instance: member.profile.instance.clone(),
            client_id: member.profile.client_id.clone(),
            host: member.profile.host.clone(),
            is_classic: member.is_classic(),
            epoch: member.epoch,
            subscription: member.profile.subscription.clone(),
            topics: member.profile.topics.clone(),
            assigned: member.assigned.clone(),
            target: member.target.clone(),
            ..Default::default()
        };
        let state = if self.is_empty() {
            "Empty"
        } else if self.is_stable() {
            "Stable"
        } else {
            "Reconciling"
        };
        (state, self.assignor().name(), self.members.iter().map(describe).collect())
    }
}
