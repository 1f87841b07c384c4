//! Holds the state of one group: its members under either protocol, and its committed offsets. No IO.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;

use super::classic::{Classic, State};
use super::consumer::{ConsumerHeartbeat, ConsumerHeartbeatResponse, Consumers, JOIN_EPOCH, Member};
use super::headroom::{Growth, Headroom};
use super::member::{MemberDescription, MemberIdentity};
use super::outbox::Outbox;
use super::pending::{PendingOffsets, cost};
use super::{GroupName, migration, parse_topic, records};

/// Retention time of a committed offset. As in Kafka, an offset expires when this time has passed since both
/// its commit and the departure of the group's last member.
pub(super) const OFFSET_RETENTION_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// A topic (partitioned or not) and a partition number.
pub(crate) type Partition = (TopicName, i32);

/// Brokers send this type to each other, so its fields keep their names.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct CommittedOffset {
    pub(crate) offset: i64,
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: String,
    pub(crate) at_ms: u64,
    /// The expiry time, in ms since 1970, if the commit specified a retention time. It overrides
    /// `OFFSET_RETENTION_MS`.
    pub(crate) expires_ms: Option<u64>,
    /// The id of the topic at the time of the commit. The offset does not apply to a later topic of the same
    /// name.
    pub(crate) topic_id: u128,
}

#[derive(Clone, Debug)]
pub(crate) struct Description {
    pub(crate) state: &'static str,
    /// Whether the group uses the classic protocol or, if it is empty, last used it.
    pub(crate) is_classic: bool,
    pub(crate) protocol_type: String,
    /// The name of the assignor.
    pub(crate) protocol: String,
    pub(crate) epoch: i32,
    pub(crate) members: Vec<MemberDescription>,
}

/// A consumer group with its offsets. At most one of `classic` and `consumers` has members.
#[derive(Default)]
pub(super) struct Group {
    pub(super) classic: Classic,
    /// The consumer-protocol state. Present from the first member of that protocol until the group has only
    /// classic members.
    pub(super) consumers: Option<Consumers>,
    /// Ids of the member records that remain after a downgrade. They describe the group until its classic record is stored.
    downgraded: BTreeSet<String>,
    offsets: BTreeMap<Partition, CommittedOffset>,
    offsets_bytes: usize,
    pub(super) pending: PendingOffsets,
    /// The time at which the group was created or its last member left, in ms since 1970. `None` while the
    /// group has members.
    pub(super) empty_since_ms: Option<u64>,
    /// The memory that is currently charged to the group's namespace for this group.
    pub(super) charged_bytes: usize,
}

impl Group {
    pub(super) fn empty_since(unix_ms: u64) -> Self {
        Group { empty_since_ms: Some(unix_ms), ..Group::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.classic.members.is_empty() && self.consumers.as_ref().is_none_or(Consumers::is_empty)
    }

    /// Returns the group epoch or, in a classic group, the generation. A conversion between the protocols keeps it.
    pub(super) fn epoch(&self) -> i32 {
        self.consumers.as_ref().map_or(self.classic.generation, |consumers| consumers.epoch)
    }

    /// Returns whether the group has changes for which [`Self::settle`] has not written records yet.
    pub(super) fn has_unwritten_changes(&self) -> bool {
        match &self.consumers {
            Some(consumers) => {
                !consumers.changed.is_empty() || consumers.stored_epoch != Some(consumers.epoch)
            }
            None => self.classic.is_changed,
        }
    }

    pub(super) fn offsets(&self) -> &BTreeMap<Partition, CommittedOffset> {
        &self.offsets
    }

    pub(super) fn commit_growth(&self, offsets: &BTreeMap<Partition, CommittedOffset>) -> Growth {
        let stored = |partition| Some(cost(partition, self.offsets.get(partition)?));
        let before: usize = offsets.keys().filter_map(stored).sum();
        let after: usize = offsets.iter().map(|(partition, committed)| cost(partition, committed)).sum();
        let is_addition = offsets.keys().any(|partition| !self.offsets.contains_key(partition));
        Growth { bytes: after.saturating_sub(before), is_addition }
    }

    /// Sets or removes an offset in memory, without writing a record.
    pub(super) fn set_offset(&mut self, partition: Partition, committed: Option<CommittedOffset>) {
        self.offsets_bytes -= self.offsets.remove(&partition).map_or(0, |before| cost(&partition, &before));
        if let Some(committed) = committed {
            self.offsets_bytes += cost(&partition, &committed);
            self.offsets.insert(partition, committed);
        }
    }

    pub(super) fn store_offset(
        &mut self,
        name: &GroupName,
        partition: Partition,
        committed: Option<CommittedOffset>,
        out: &mut Outbox,
    ) {
        out.records
            .push((records::offset_key(name, &partition), committed.as_ref().map(records::offset_value)));
        self.set_offset(partition, committed);
    }

    /// Returns the consumer group if it has members. It then serves the requests of the classic protocol too.
    pub(super) fn active_consumers(&mut self) -> Option<&mut Consumers> {
        self.consumers.as_mut().filter(|consumers| !consumers.is_empty())
    }

    pub(super) fn consumer_heartbeat(
        &mut self,
        heartbeat: ConsumerHeartbeat,
        mut headroom: Headroom,
        out: &mut Outbox,
    ) -> Result<ConsumerHeartbeatResponse, Code> {
        if self.consumers.is_none() && heartbeat.identity.generation == JOIN_EPOCH {
            let before = self.classic.bytes();
            let mut consumers =
                migration::upgrade(&mut self.classic, &heartbeat.classic_topics, headroom, out)?;
            headroom.used += consumers.bytes().saturating_sub(before);
            consumers.changed.append(&mut self.downgraded);
            self.consumers = Some(consumers);
        }
        self.consumers.as_mut().ok_or(Code::UnknownMemberId)?.heartbeat(heartbeat, headroom, out.now)
    }

    /// Adds the members that were read from the log, once all records have been read.
    pub(super) fn restore_members(
        &mut self,
        name: &GroupName,
        members: BTreeMap<String, Member>,
        out: &mut Outbox,
    ) {
        let Some(consumers) = &mut self.consumers else {
            // The group's record is a classic one, so the member records are stale. Either a conversion was
            // interrupted, or an older release has coordinated the group.
            return out.records.extend(members.keys().map(|id| (records::member_key(name, id), None)));
        };
        // The records of one event can span batches, and the coordinator may have crashed between two of
        // them.
        consumers.epoch = members.values().map(|member| member.epoch).fold(consumers.epoch, i32::max);
        consumers.members = members;
        consumers.repair_targets();
    }

    /// Writes the tombstones of the group and of everything in it.
    pub(super) fn delete(mut self, name: &GroupName, out: &mut Outbox) {
        for member in self.classic.members.values_mut() {
            member.fail_pending_requests(Code::UnknownMemberId, out);
        }
        self.delete_offsets(name, |_, _| true, out);
        self.pending.delete(name, |_, _| true, out);
        let members = self.consumers.iter().flat_map(|consumers| consumers.members.keys());
        out.records.extend(members.chain(&self.downgraded).map(|id| (records::member_key(name, id), None)));
        out.records.push((records::group_key(name), None));
    }

    /// Checks that the client may commit offsets. A client that is not a member may commit only while the
    /// group is empty.
    pub(super) fn check_commit(&mut self, identity: &MemberIdentity, now: Duration) -> Result<(), Code> {
        match &self.consumers {
            _ if identity.generation < 0 && self.is_empty() => Ok(()),
            Some(consumers) => consumers.check_commit(identity),
            None => {
                self.classic.renew_session(identity, now)?;
                if self.classic.state == State::Completing { Err(Code::RebalanceInProgress) } else { Ok(()) }
            }
        }
    }

    /// Checks that a transaction may commit offsets for the client (KIP-447). An older client names no member.
    pub(super) fn check_transactional_commit(
        &mut self,
        identity: &MemberIdentity,
        now: Duration,
    ) -> Result<(), Code> {
        if identity.generation < 0 && identity.member.is_empty() && identity.instance.is_none() {
            return Ok(());
        }
        match self.check_commit(identity, now) {
            Err(Code::RebalanceInProgress) => Ok(()),
            Err(Code::StaleMemberEpoch) => Err(Code::IllegalGeneration),
            checked => checked,
        }
    }

    /// Returns the topics that members subscribe to, or `None` if the members are not consumers.
    pub(super) fn topics(&self, name: &GroupName) -> Option<BTreeSet<TopicName>> {
        let names = self.consumers.as_ref().map(Consumers::topics).or_else(|| self.classic.topics())?;
        Some(names.iter().filter_map(|topic| parse_topic(&name.namespace, topic).ok()).collect())
    }

    pub(super) fn deadline(&self, now: Duration) -> Option<Duration> {
        self.consumers.iter().filter_map(Consumers::deadline).chain(self.classic.deadline(now)).min()
    }

    pub(super) fn on_timer(&mut self, out: &mut Outbox) {
        self.classic.on_timer(out);
        if let Some(consumers) = &mut self.consumers {
            consumers.on_timer(out.now);
        }
    }

    /// Stores the changes of an event, and downgrades a group that has only classic members left. Runs after
    /// each event.
    ///
    /// The group's record determines which protocol's members are valid. A conversion therefore writes it
    /// after the new member records, and before the tombstones of the old ones.
    pub(super) fn settle(&mut self, name: &GroupName, out: &mut Outbox) {
        let has_turned = self.is_empty() != self.empty_since_ms.is_some();
        if has_turned {
            self.empty_since_ms = self.is_empty().then_some(out.now_ms);
        }
        let Some(consumers) = &mut self.consumers else {
            // A classic group is stored only when it is stable or empty.
            if std::mem::take(&mut self.classic.is_changed) || (has_turned && self.is_empty()) {
                out.records.push((records::group_key(name), Some(records::group_value(self))));
                let downgraded = std::mem::take(&mut self.downgraded);
                out.records.extend(downgraded.iter().map(|id| (records::member_key(name, id), None)));
            }
            return;
        };
        let changed = std::mem::take(&mut consumers.changed);
        let record = |id: &String| {
            (records::member_key(name, id), consumers.members.get(id).map(records::member_value))
        };
        // Tombstones come first, so that no prefix of the log shows two members with the same partitions.
        let (removed, present): (Vec<_>, Vec<_>) =
            changed.iter().map(record).partition(|(_, value)| value.is_none());
        out.records.extend(removed.into_iter().chain(present));
        if consumers.stored_epoch.replace(consumers.epoch) != Some(consumers.epoch) || has_turned {
            out.records.push((records::group_key(name), Some(records::group_value(self))));
        }
        let is_all_classic = |consumers: &mut Consumers| {
            !consumers.is_empty() && consumers.members.values().all(Member::is_classic)
        };
        if let Some(consumers) = self.consumers.take_if(is_all_classic) {
            self.downgraded = consumers.members.keys().cloned().collect();
            self.classic = migration::downgrade(consumers, out);
        }
    }

    /// Deletes the offsets that are too old. An offset never expires while a member may be reading its topic.
    pub(super) fn expire(&mut self, name: &GroupName, out: &mut Outbox) {
        let now_ms = out.now_ms;
        let empty_since_ms = self.empty_since_ms;
        let is_due = |committed: &CommittedOffset| match committed.expires_ms {
            Some(expires_ms) => expires_ms <= now_ms,
            None => empty_since_ms
                .is_some_and(|since_ms| since_ms.max(committed.at_ms) + OFFSET_RETENTION_MS <= now_ms),
        };
        if !self.offsets.values().any(is_due) {
            return;
        }
        let Some(read) = self.topics(name) else { return };
        self.delete_offsets(name, |(topic, _), committed| is_due(committed) && !read.contains(topic), out);
    }

    pub(super) fn delete_offsets(
        &mut self,
        name: &GroupName,
        is_selected: impl Fn(&Partition, &CommittedOffset) -> bool,
        out: &mut Outbox,
    ) {
        let selected = self.offsets.iter().filter(|(partition, committed)| is_selected(partition, committed));
        for partition in Vec::from_iter(selected.map(|(partition, _)| partition.clone())) {
            self.store_offset(name, partition, None, out);
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Group>()
            + self.offsets_bytes
            + self.pending.bytes()
            + self.classic.bytes()
            + self.consumers.as_ref().map_or(0, Consumers::bytes)
    }

    pub(super) fn describe(&self) -> Description {
        let classic = &self.classic;
        let protocol_type = classic.protocol_type.clone();
        match &self.consumers {
            Some(consumers) => {
                let (state, assignor, members) = consumers.describe();
                Description {
                    state,
                    is_classic: false,
                    protocol_type,
                    protocol: assignor.into(),
                    epoch: consumers.epoch,
                    members,
                }
            }
            None => Description {
                state: classic.state_name(),
                is_classic: true,
                protocol_type,
                protocol: if classic.state == State::Stable {
                    classic.protocol.clone()
                } else {
                    String::new()
                },
                epoch: classic.generation,
                members: classic.describe(),
            },
        }
    }
}
