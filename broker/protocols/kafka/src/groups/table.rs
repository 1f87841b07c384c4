//! Holds the groups of one coordinator and applies requests to them. No IO.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_core::coordinator::{StateMachine, UnknownRecord};
use magnetar_broker_topic::accounts::{Accounts, Charge, Count, Limit, Purpose};
use magnetar_broker_topic::transactions::{Decision, Outcome, TransactionId};
use magnetar_common::topic_name::NamespaceName;
use magnetar_proto_kafka::Code;
use parking_lot::Mutex;

use super::GroupName;
use super::assignors::SubscribedTopic;
use super::classic::{Join, JoinResponse, SyncRequest, SyncResponse};
use super::consumer::{ConsumerHeartbeat, ConsumerHeartbeatResponse, Consumers, Member};
use super::group::{CommittedOffset, Group, Partition};
use super::headroom::Growth;
use super::headroom::Headroom;
use super::holds::HOLD_PARTITION;
use super::member::MemberIdentity;
use super::outbox::{Outbox, Reply};
use super::pending::{JoinedTransaction, RecentEnds, bytes_of};
use super::purge::{History, LastPurge, Purge};
use super::records::{self, StoredGroup, StoredRecord};
use super::sharing::{ShareHeartbeat, ShareMembers};

/// Interval between checks for expired offsets. It is short so that a coordinator that moves often still makes the check.
pub(super) const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between checks for groups without members and offsets.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// The highest epoch from which one event cannot overflow `i32`. Above it, the epoch may restart at 1.
const EPOCH_WITHOUT_WRAP_MAX: i32 = i32::MAX - 16;

pub(super) struct Table {
    pub(super) groups: BTreeMap<GroupName, Group>,
    /// Member records that were read from the log. Empty after [`Self::finish_restore`].
    restored_members: HashMap<GroupName, BTreeMap<String, Member>>,
    pub(super) share_members: ShareMembers,
    accounts: Accounts,
    /// The memory and the number of each namespace's groups.
    usage: HashMap<NamespaceName, (Charge, Count)>,
    /// The time of the next timer run. No timeout expires before it.
    pub(super) deadline: Duration,
    expire_at: Duration,
    sweep_at: Duration,
    pub(super) purges: History,
    recent_ends: RecentEnds,
    /// The latest purge. Request handlers read it before they validate a request.
    last_purge: Arc<Mutex<LastPurge>>,
    pub(super) out: Outbox,
}

impl Table {
    pub(super) fn new(now: Duration) -> Self {
        Table {
            groups: BTreeMap::new(),
            restored_members: HashMap::new(),
            share_members: ShareMembers::default(),
            accounts: Accounts::default(),
            usage: HashMap::new(),
            deadline: now,
            expire_at: now + EXPIRY_CHECK_INTERVAL,
            sweep_at: now + SWEEP_INTERVAL,
            purges: History::default(),
            recent_ends: RecentEnds::default(),
            last_purge: Arc::new(Mutex::new(LastPurge { count: 0, at: now })),
            out: Outbox::default(),
        }
    }

    /// Applies a stored record.
    pub(super) fn restore(&mut self, name: GroupName, stored: StoredRecord) {
        if matches!(&stored, StoredRecord::Pending(_, offsets) if offsets.is_empty())
            && !self.groups.contains_key(&name)
        {
            return;
        }
        let group = self.groups.entry(name.clone()).or_insert_with(|| Group::empty_since(0));
        match stored {
            StoredRecord::Offset(partition, committed) => group.set_offset(partition, committed),
            StoredRecord::Pending(id, offsets) => group.pending.restore(id, offsets),
            StoredRecord::Member(id, Some(member)) => {
                _ = self.restored_members.entry(name).or_default().insert(id, member)
            }
            StoredRecord::Member(id, None) => {
                _ = self.restored_members.get_mut(&name).and_then(|all| all.remove(&id))
            }
            StoredRecord::Group(Some(StoredGroup { classic, empty_since_ms, consumer_epoch })) => {
                group.classic = classic;
                group.empty_since_ms = empty_since_ms;
                group.consumers = consumer_epoch.map(|epoch| Consumers {
                    epoch,
                    stored_epoch: Some(epoch),
                    ..Consumers::default()
                });
            }
            // The tombstones of the group's offsets and members precede this record.
            StoredRecord::Group(None) => drop(self.groups.remove(&name)),
        }
    }

    /// Completes loading, after the last stored record and before the first request. Session timeouts start
    /// at this point, however long the log took to read.
    pub(super) fn finish_restore(&mut self) {
        let now = self.out.now;
        for (name, members) in std::mem::take(&mut self.restored_members) {
            let members = members.into_iter().map(|(id, member)| (id, member.resumed(now))).collect();
            let group = self.groups.get_mut(&name);
            group.unwrap_or(&mut Group::default()).restore_members(&name, members, &mut self.out);
        }
        for member in self.groups.values_mut().flat_map(|group| group.classic.members.values_mut()) {
            member.expires = now + member.session;
        }
        self.on_timer();
    }

    /// Rejects a new group whose id contains a control character, which is also invalid in a subscription
    /// name. An existing group keeps working.
    fn check_name(&self, name: &GroupName) -> Result<(), Code> {
        if name.local.contains(char::is_control) && !self.groups.contains_key(name) {
            return Err(Code::InvalidGroupId);
        }
        Ok(())
    }

    /// Returns the memory usage of the group's namespace. A group that does not exist yet is counted as an
    /// empty group.
    fn headroom(&self, name: &GroupName) -> Headroom {
        let is_new = !self.groups.contains_key(name);
        let new_group = if is_new { size_of::<Group>() + name.local.len() } else { 0 };
        let (account, used) = match self.usage.get(&name.namespace) {
            Some((charge, _)) => (charge.account().clone(), charge.bytes()),
            None => (self.accounts.of_tenant(name.namespace.tenant()), 0),
        };
        let is_within_limit = !is_new || account.check_count(Limit::Groups, 1).is_ok();
        Headroom {
            used: used + new_group,
            may_add: is_within_limit && !account.is_exhausted(Purpose::Groups),
            // A sixteenth of the share is kept for the rebalances of existing members.
            may_grow: account.held(Purpose::Groups) < self.accounts.share(Purpose::Groups) / 16 * 17,
        }
    }

    /// Records that a group takes `after` bytes instead of `before`. A group that does not exist takes none.
    fn charge(&mut self, namespace: &NamespaceName, before: usize, after: usize) {
        if before == after {
            return;
        }
        let (charge, count) = self.usage.entry(namespace.clone()).or_insert_with(|| {
            let account = self.accounts.of_tenant(namespace.tenant());
            (account.charge(Purpose::Groups, 0), account.count(Limit::Groups, 0))
        });
        charge.set(charge.bytes() + after - before);
        count.set(count.number() + u64::from(before == 0) - u64::from(after == 0));
        if charge.bytes() == 0 {
            self.usage.remove(namespace);
        }
    }

    /// Runs `work` on a group and stores the changes. A missing group is created first, and is discarded
    /// again if `work` leaves it unused.
    fn change<T>(&mut self, name: &GroupName, work: impl FnOnce(&mut Group, &mut Outbox) -> T) -> T {
        assert!(self.restored_members.is_empty(), "no group changes before the log is fully restored");
        let is_new = !self.groups.contains_key(name);
        let group = self.groups.entry(name.clone()).or_insert_with(|| Group::empty_since(self.out.now_ms));
        let epoch_before = group.epoch();
        let offsets_before = group.offsets().len();
        let records_before = self.out.records.len();
        let outcome = work(group, &mut self.out);
        if is_new && is_unused(group) {
            assert_eq!(self.out.records.len(), records_before, "a discarded group has written no record");
            self.groups.remove(name);
            return outcome;
        }
        group.settle(name, &mut self.out);
        assert!(
            group.epoch() >= epoch_before || epoch_before > EPOCH_WITHOUT_WRAP_MAX,
            "a group's generation or epoch never decreases, except when it wraps"
        );
        assert!(!group.has_unwritten_changes(), "the records of a change are queued before its response");
        self.deadline = group.deadline(self.out.now).map_or(self.deadline, |at| at.min(self.deadline));
        if group.epoch() != epoch_before || group.offsets().len() > offsets_before {
            self.update_holds(name);
        }
        self.recharge(name);
        outcome
    }

    fn update_holds(&mut self, name: &GroupName) {
        self.recharge(name);
        let headroom = self.headroom(name);
        if let Some(group) = self.groups.get_mut(name) {
            group.update_holds(name, headroom, &mut self.out);
        }
    }

    /// Charges a group's current size to its namespace.
    fn recharge(&mut self, name: &GroupName) {
        let Some(group) = self.groups.get_mut(name) else { return };
        let bytes = group.bytes() + name.local.len();
        let before = std::mem::replace(&mut group.charged_bytes, bytes);
        self.charge(&name.namespace, before, bytes);
    }

    pub(super) fn join(&mut self, name: &GroupName, join: Join, reply: Reply<JoinResponse>) {
        if let Err(code) = self.check_name(name) {
            return self.out.answer(reply, Err(code));
        }
        let headroom = self.headroom(name);
        self.change(name, |group, out| {
            if let Some(consumers) = group.active_consumers() {
                out.answer(reply, consumers.classic_join(join, headroom, out.now));
            } else if !headroom.allows(group.classic.join_growth(&join)) {
                out.answer(reply, Err(Code::GroupMaxSizeReached));
            } else {
                if let Some(former) = group.consumers.take() {
                    group.classic.generation = former.epoch;
                }
                group.classic.join(join, reply, out);
            }
        });
    }

    pub(super) fn sync(&mut self, name: &GroupName, sync: SyncRequest, reply: Reply<SyncResponse>) {
        let headroom = self.headroom(name);
        self.change(name, |group, out| match group.active_consumers() {
            Some(consumers) => out.answer(reply, consumers.classic_sync(sync, out.now)),
            None => group.classic.sync(sync, headroom, reply, out),
        });
    }

    /// Handles a classic Heartbeat. If the group uses the consumer protocol, returns the topic names for
    /// [`Self::refresh_topics`].
    pub(super) fn heartbeat(
        &mut self,
        name: &GroupName,
        identity: &MemberIdentity,
    ) -> Result<Option<Vec<String>>, Code> {
        let group = self.groups.get_mut(name).ok_or(Code::UnknownMemberId)?;
        let Some(consumers) = group.active_consumers() else {
            // A heartbeat only postpones a deadline, so nothing is stored and the table's timer stays valid.
            return group.classic.heartbeat(identity, self.out.now).map(|()| None);
        };
        let outcome = consumers.classic_heartbeat(identity, self.out.now);
        self.deadline = consumers.deadline().map_or(self.deadline, |at| at.min(self.deadline));
        outcome.map(Some)
    }

    pub(super) fn refresh_topics(
        &mut self,
        name: &GroupName,
        id: &str,
        names: &[String],
        topics: Vec<SubscribedTopic>,
    ) {
        let headroom = self.headroom(name);
        self.change(name, |group, _| {
            if let Some(consumers) = group.active_consumers() {
                consumers.refresh_topics(id, names, topics, headroom);
            }
        });
    }

    pub(super) fn leave(&mut self, name: &GroupName, identity: MemberIdentity) -> Result<(), Code> {
        self.change(name, |group, out| match &mut group.consumers {
            Some(consumers) => consumers.leave(&identity),
            None => group.classic.leave(identity, out),
        })
    }

    pub(super) fn consumer_heartbeat(
        &mut self,
        name: &GroupName,
        heartbeat: ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatResponse, Code> {
        self.check_name(name)?;
        let headroom = self.headroom(name);
        self.change(name, |group, out| group.consumer_heartbeat(heartbeat, headroom, out))
    }

    pub(super) fn share_heartbeat(
        &mut self,
        name: &GroupName,
        heartbeat: ShareHeartbeat,
    ) -> Result<i32, Code> {
        let account = self.accounts.of_tenant(name.namespace.tenant());
        self.share_members.heartbeat(name, heartbeat, &account, self.out.now)
    }

    pub(super) fn commit(
        &mut self,
        name: &GroupName,
        identity: &MemberIdentity,
        offsets: Vec<(Partition, CommittedOffset)>,
    ) -> Result<(), Code> {
        self.check_name(name)?;
        let headroom = self.headroom(name);
        // If a request names a partition twice, the last offset counts.
        let offsets = BTreeMap::from_iter(offsets);
        self.change(name, |group, out| {
            group.check_commit(identity, out.now)?;
            if !headroom.allows(group.commit_growth(&offsets)) {
                return Err(Code::InvalidCommitOffsetSize);
            }
            // A transaction that commits later must not replace these newer offsets.
            group.pending.delete(name, |partition, _| offsets.contains_key(partition), out);
            let records_after = out.records.len() + offsets.len();
            for (partition, committed) in offsets {
                group.store_offset(name, partition, Some(committed), out);
            }
            // The coordinator's task sends the response only when all queued records are durable.
            assert_eq!(
                out.records.len(),
                records_after,
                "a commit is confirmed only with a record for each offset"
            );
            Ok(())
        })
    }

    /// Stores offsets from a backup. An offset that the group has committed on the same topic since is kept.
    pub(super) fn restore_offsets(
        &mut self,
        name: &GroupName,
        offsets: Vec<(Partition, CommittedOffset)>,
    ) -> Result<(), Code> {
        self.check_name(name)?;
        self.change(name, |group, out| {
            for (partition, committed) in offsets {
                if group.offsets().get(&partition).is_none_or(|known| known.topic_id != committed.topic_id) {
                    group.store_offset(name, partition, Some(committed), out);
                }
            }
            Ok(())
        })
    }

    /// Moves a group without members forward to the offsets that it has in a mirror's source. Returns the number of offsets that
    /// differ from the source's afterwards.
    pub(super) fn follow_offsets(
        &mut self,
        name: &GroupName,
        offsets: Vec<(Partition, CommittedOffset)>,
    ) -> Result<usize, Code> {
        self.check_name(name)?;
        let headroom = self.headroom(name);
        let offsets = BTreeMap::from_iter(offsets);
        self.change(name, |group, out| {
            if !headroom.allows(group.commit_growth(&offsets)) {
                return Err(Code::InvalidCommitOffsetSize);
            }
            let mut differences = 0;
            for (partition, wanted) in offsets {
                let known = group.offsets().get(&partition).filter(|known| known.topic_id == wanted.topic_id);
                match known.map(|known| known.offset) {
                    known if known < Some(wanted.offset) && group.is_empty() => {
                        group.store_offset(name, partition, Some(wanted), out)
                    }
                    known => differences += usize::from(known != Some(wanted.offset)),
                }
            }
            Ok(differences)
        })
    }

    /// Stores offsets that take effect when their transaction commits.
    pub(super) fn commit_pending(
        &mut self,
        name: &GroupName,
        identity: &MemberIdentity,
        offsets: Vec<(Partition, CommittedOffset)>,
        transaction: JoinedTransaction,
    ) -> Result<(), Code> {
        self.check_name(name)?;
        self.recent_ends.check(transaction, self.out.now)?;
        let headroom = self.headroom(name);
        let offsets = BTreeMap::from_iter(offsets);
        self.change(name, |group, out| {
            group.check_transactional_commit(identity, out.now)?;
            if !headroom.allows(Growth { bytes: bytes_of(&offsets), ..group.commit_growth(&offsets) }) {
                return Err(Code::InvalidCommitOffsetSize);
            }
            group.pending.add(name, transaction.id, offsets, out)
        })
    }

    /// Applies or drops a transaction's pending offsets. It always writes, so that a former coordinator cannot confirm.
    pub(super) fn end_transaction(&mut self, name: &GroupName, decision: Decision) {
        self.recent_ends.note(decision.id, self.out.now);
        self.change(name, |group, out| {
            let offsets = group.pending.take(decision.id);
            if decision.outcome != Outcome::Committed {
                return;
            }
            // As in Kafka, the offset that was sent last counts, even if its transaction commits first.
            let is_older = |partition: &Partition, pending: &CommittedOffset| {
                offsets.get(partition).is_some_and(|committed| pending.at_ms < committed.at_ms)
            };
            group.pending.delete(name, is_older, out);
            for (partition, committed) in offsets {
                group.store_offset(name, partition, Some(committed), out);
            }
        });
        // The tombstone comes last, so that the offsets are applied again after a crash in between.
        self.out.records.push((records::pending_key(name, decision.id), None));
    }

    /// Deletes a group's offsets on the given partitions, except on topics that a member subscribes to.
    /// Returns an error code for each partition.
    pub(super) fn delete_offsets(
        &mut self,
        name: &GroupName,
        partitions: Vec<Partition>,
    ) -> Result<Vec<Code>, Code> {
        let read =
            self.groups.get(name).ok_or(Code::GroupIdNotFound)?.topics(name).ok_or(Code::NonEmptyGroup)?;
        Ok(self.change(name, |group, out| {
            let delete = |partition: Partition| {
                if read.contains(&partition.0) {
                    return Code::GroupSubscribedToTopic;
                }
                for key in [(partition.0.clone(), HOLD_PARTITION), partition] {
                    if group.offsets().contains_key(&key) {
                        group.store_offset(name, key, None, out);
                    }
                }
                Code::None
            };
            partitions.into_iter().map(delete).collect()
        }))
    }

    pub(super) fn delete(&mut self, name: &GroupName) -> Result<(), Code> {
        let group = self.groups.get(name).ok_or(Code::GroupIdNotFound)?;
        if !group.is_empty() || !group.pending.is_empty() {
            return Err(Code::NonEmptyGroup);
        }
        self.remove(name);
        Ok(())
    }

    /// Deletes a group with its members and offsets.
    fn remove(&mut self, name: &GroupName) {
        let Some(group) = self.groups.remove(name) else { return };
        self.charge(&name.namespace, group.charged_bytes, 0);
        group.delete(name, &mut self.out);
    }

    pub(super) fn purge(&mut self, purge: Purge) {
        let affected = self.groups.iter().filter(|(name, group)| {
            purge.covers_group(name)
                || group
                    .offsets()
                    .keys()
                    .chain(group.pending.partitions())
                    .any(|partition| purge.covers_partition(partition))
        });
        for name in Vec::from_iter(affected.map(|(name, _)| name.clone())) {
            if purge.covers_group(&name) {
                self.remove(&name);
            } else {
                self.change(&name, |group, out| {
                    group.delete_offsets(&name, |partition, _| purge.covers_partition(partition), out);
                    group.pending.delete(&name, |partition, _| purge.covers_partition(partition), out);
                });
            }
        }
        self.share_members.sweep(self.out.now, |name| purge.covers_group(name));
        self.purges.push(purge);
        *self.last_purge.lock() = LastPurge { count: self.purges.count(), at: self.out.now };
    }

    pub(super) fn on_timer(&mut self) {
        let now = self.out.now;
        let sweeps = self.sweep_at <= self.out.now;
        if sweeps {
            self.sweep_at = now + SWEEP_INTERVAL;
        }
        let expires = self.expire_at <= now;
        if expires {
            self.expire_at = now + EXPIRY_CHECK_INTERVAL;
            self.share_members.sweep(now, |_| false);
        }
        self.deadline = self.sweep_at.min(self.expire_at);
        for name in Vec::from_iter(self.groups.keys().cloned()) {
            let goes = self.change(&name, |group, out| {
                let was_empty = group.is_empty();
                group.on_timer(out);
                if expires {
                    group.expire(&name, out);
                }
                sweeps && was_empty && is_unused(group)
            });
            if goes {
                self.delete(&name).expect("the group exists and has no members");
            }
        }
    }
}

impl StateMachine for Table {
    type Shared = Arc<Mutex<LastPurge>>;

    fn new(now: Duration) -> Self {
        Table::new(now)
    }

    fn set_accounts(&mut self, accounts: Accounts) {
        self.accounts = accounts;
    }

    /// No client has a group in the system tenant, so no transaction has offsets pending in this one.
    fn idle_key() -> Option<Bytes> {
        let group = GroupName { namespace: super::STATE_TOPIC.namespace_name(), local: "idle".into() };
        Some(records::pending_key(&group, TransactionId { coordinator: 0, number: 0 }))
    }

    fn shared(&self) -> Self::Shared {
        Arc::clone(&self.last_purge)
    }

    /// A replay can bring a deleted group back from its tombstones, without an epoch, so such a group does not count. A group that
    /// has only lost its members stays until the sweep, because its epochs would begin again at another coordinator.
    fn holds(&mut self, name: &str) -> bool {
        let Some(name) = GroupName::parse(name) else { return false };
        if self.groups.get(&name).is_some_and(|group| is_unused(group) && group.epoch() == 0) {
            self.remove(&name);
        }
        self.groups.contains_key(&name)
    }

    fn write_probe(&mut self) {
        self.out.records.extend(Self::idle_key().map(|key| (key, None)));
    }

    fn restore(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), UnknownRecord> {
        let (name, stored) = records::read(key, value).ok_or(UnknownRecord)?;
        Table::restore(self, name, stored);
        Ok(())
    }

    fn finish_restore(&mut self) {
        Table::finish_restore(self);
    }

    fn deadline(&self) -> Duration {
        self.deadline
    }

    fn on_timer(&mut self) {
        Table::on_timer(self);
    }

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.out
    }
}

fn is_unused(group: &Group) -> bool {
    group.is_empty()
        && group.offsets().is_empty()
        && group.pending.is_empty()
        && group.classic.reserved.is_empty()
}
