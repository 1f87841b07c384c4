//! The groups of one coordinator, and what each request does to them. No IO.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use magnetar_common::topic_name::NamespaceName;
use magnetar_proto::kafka::Code;

use super::GroupName;
use super::classic::{Join, Joined, SyncRequest, Synced};
use super::consumer::{Beat, Told};
use super::group::{Committed, Group, Partition, Who};
use super::outbox::{Outbox, Reply};
use super::purge::{History, Purge};
use super::records::{self, Stored};

/// Memory for the groups of one namespace at one coordinator. Beyond it none of them takes a new member or partition.
pub(super) const NAMESPACE_BYTES_MAX: usize = 16 << 20;

/// Old offsets and unused groups are looked for this often. By the first look the members of a new coordinator are back.
pub(super) const SWEEP_EVERY: Duration = Duration::from_secs(10 * 60);

pub(super) struct Table {
    pub(super) groups: BTreeMap<GroupName, Group>,
    bytes: HashMap<NamespaceName, usize>,
    /// Nothing is due before.
    pub(super) deadline: Duration,
    sweep_at: Duration,
    pub(super) purges: History,
    pub(super) out: Outbox,
}

impl Table {
    /// Its first timer is due at once, and takes up what was restored.
    pub(super) fn new(now: Duration) -> Self {
        Table {
            groups: BTreeMap::new(),
            bytes: HashMap::new(),
            deadline: now,
            sweep_at: now + SWEEP_EVERY,
            purges: History::default(),
            out: Outbox::default(),
        }
    }

    /// Applies a stored record.
    pub(super) fn restore(&mut self, name: GroupName, stored: Stored) {
        let group = self.groups.entry(name.clone()).or_insert_with(|| Group::empty_since(0));
        match stored {
            Stored::Offset(partition, committed) => group.set_offset(partition, committed),
            Stored::Group(Some(stored)) => (group.classic, group.empty_since_ms) = stored,
            // Its offsets were deleted before.
            Stored::Group(None) => drop(self.groups.remove(&name)),
        }
    }

    fn is_full(&self, name: &GroupName) -> bool {
        self.bytes.get(&name.namespace).is_some_and(|bytes| *bytes >= NAMESPACE_BYTES_MAX)
    }

    /// Works on a group that is made for it if it is not there, and is kept if anything comes of that.
    fn change<T>(&mut self, name: &GroupName, work: impl FnOnce(&mut Group, &mut Outbox) -> T) -> T {
        let is_new = !self.groups.contains_key(name);
        let group = self.groups.entry(name.clone()).or_insert_with(|| Group::empty_since(self.out.now_ms));
        let outcome = work(group, &mut self.out);
        if is_new && is_unused(group) {
            self.groups.remove(name);
            return outcome;
        }
        group.settle(name, &mut self.out);
        self.deadline = group.deadline(self.out.now).map_or(self.deadline, |at| at.min(self.deadline));
        let (bytes, total) =
            (group.bytes() + name.local.len(), self.bytes.entry(name.namespace.clone()).or_default());
        *total = *total + bytes - std::mem::replace(&mut group.charged_bytes, bytes);
        outcome
    }

    pub(super) fn join(&mut self, name: &GroupName, join: Join, reply: Reply<Joined>) {
        let is_full = self.is_full(name) && join.who.member.is_empty();
        self.change(name, |group, out| {
            match group.consumers.as_ref().is_some_and(|consumers| !consumers.is_empty()) {
                true => out.answer(reply, Err(Code::InconsistentGroupProtocol)),
                false if is_full => out.answer(reply, Err(Code::GroupMaxSizeReached)),
                false => {
                    group.consumers = None;
                    group.classic.join(join, reply, out);
                }
            }
        });
    }

    pub(super) fn sync(&mut self, name: &GroupName, sync: SyncRequest, reply: Reply<Synced>) {
        self.change(name, |group, out| group.classic.sync(sync, reply, out));
    }

    /// Only moves a deadline away.
    pub(super) fn heartbeat(&mut self, name: &GroupName, who: &Who) -> Result<(), Code> {
        self.groups.get_mut(name).ok_or(Code::UnknownMemberId)?.classic.heartbeat(who, self.out.now)
    }

    pub(super) fn leave(&mut self, name: &GroupName, who: Who) -> Result<(), Code> {
        self.change(name, |group, out| match &mut group.consumers {
            Some(consumers) => consumers.leave(&who),
            None => group.classic.leave(who, out),
        })
    }

    pub(super) fn consumer_heartbeat(&mut self, name: &GroupName, beat: Beat) -> Result<Told, Code> {
        if self.is_full(name) && beat.who.generation == 0 {
            return Err(Code::GroupMaxSizeReached);
        }
        self.change(name, |group, out| {
            if !group.classic.members.is_empty() {
                return Err(Code::GroupIdNotFound);
            }
            group.classic.protocol_type = "consumer".into();
            group.consumers.get_or_insert_default().heartbeat(beat, out.now)
        })
    }

    pub(super) fn commit(
        &mut self,
        name: &GroupName,
        who: &Who,
        offsets: Vec<(Partition, Committed)>,
    ) -> Result<(), Code> {
        let is_full = self.is_full(name);
        self.change(name, |group, out| {
            group.check_commit(who, out.now)?;
            if is_full && offsets.iter().any(|(partition, _)| !group.offsets().contains_key(partition)) {
                return Err(Code::InvalidCommitOffsetSize);
            }
            offsets
                .into_iter()
                .for_each(|(partition, committed)| group.store_offset(name, partition, Some(committed), out));
            Ok(())
        })
    }

    /// Each partition comes with its topic's name as clients spell it. Those of topics that members read stay.
    pub(super) fn delete_offsets(
        &mut self,
        name: &GroupName,
        partitions: Vec<(String, Partition)>,
    ) -> Result<Vec<Code>, Code> {
        let read = self.groups.get(name).ok_or(Code::GroupIdNotFound)?.topics().ok_or(Code::NonEmptyGroup)?;
        Ok(self.change(name, |group, out| {
            let delete = |(topic, partition)| match read.contains(&topic) {
                true => Code::GroupSubscribedToTopic,
                false => {
                    group.store_offset(name, partition, None, out);
                    Code::None
                }
            };
            partitions.into_iter().map(delete).collect()
        }))
    }

    pub(super) fn delete(&mut self, name: &GroupName) -> Result<(), Code> {
        if !self.groups.get(name).ok_or(Code::GroupIdNotFound)?.is_empty() {
            return Err(Code::NonEmptyGroup);
        }
        self.remove(name);
        Ok(())
    }

    /// Deletes a group with its members and offsets.
    fn remove(&mut self, name: &GroupName) {
        let Some(mut group) = self.groups.remove(name) else { return };
        group
            .classic
            .members
            .values_mut()
            .for_each(|member| member.refuse(Code::UnknownMemberId, &mut self.out));
        group.delete_offsets(name, |_, _| true, &mut self.out);
        self.out.records.push((records::group_key(name), None));
        self.bytes.entry(name.namespace.clone()).and_modify(|total| *total -= group.charged_bytes);
    }

    pub(super) fn purge(&mut self, purge: Purge) {
        let affected = self.groups.iter().filter(|(name, group)| {
            purge.covers_group(name)
                || group.offsets().keys().any(|partition| purge.covers_partition(partition))
        });
        for name in Vec::from_iter(affected.map(|(name, _)| name.clone())) {
            if purge.covers_group(&name) {
                self.remove(&name);
            } else {
                self.change(&name, |group, out| {
                    group.delete_offsets(&name, |partition, _| purge.covers_partition(partition), out);
                });
            }
        }
        self.purges.push(purge);
    }

    pub(super) fn on_timer(&mut self) {
        let (now, sweeps) = (self.out.now, self.sweep_at <= self.out.now);
        if sweeps {
            self.sweep_at = now + SWEEP_EVERY;
            self.bytes.retain(|_, bytes| *bytes > 0);
        }
        self.deadline = self.sweep_at;
        for name in Vec::from_iter(self.groups.keys().cloned()) {
            let goes = self.change(&name, |group, out| {
                let was_empty = group.is_empty();
                group.on_timer(out);
                if sweeps {
                    group.expire(&name, out);
                }
                sweeps && was_empty && is_unused(group)
            });
            if goes {
                self.delete(&name).expect("it is there, and empty");
            }
        }
    }
}

fn is_unused(group: &Group) -> bool {
    group.is_empty() && group.offsets().is_empty() && group.classic.reserved.is_empty()
}
