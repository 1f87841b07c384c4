//! Holds the offsets that open transactions have committed, until their outcomes arrive. No IO.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use magnetar_broker_topic::transactions::TransactionId;
use magnetar_proto_kafka::Code;

use super::outbox::Outbox;
use super::{CommittedOffset, GroupName, Partition, records};

/// Time for which the end of a transaction is remembered. A join that took longer is repeated.
const ENDS_KEPT: Duration = Duration::from_secs(10);

/// Maximum memory of one transaction's offsets in one group. They share a record, which must fit into an entry.
const TRANSACTION_BYTES_MAX: usize = 2 << 20;

pub(super) type Offsets = BTreeMap<Partition, CommittedOffset>;

/// A transaction whose coordinator has listed the group as a participant.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JoinedTransaction {
    pub(crate) id: TransactionId,
    /// The time at which the join was sent, on the broker's clock.
    pub(crate) asked_at: Duration,
}

/// The pending offsets of one group, by transaction. No transaction has an empty set.
#[derive(Default)]
pub(super) struct PendingOffsets(BTreeMap<TransactionId, Offsets>);

pub(super) fn bytes_of(offsets: &Offsets) -> usize {
    offsets.iter().map(|(partition, committed)| cost(partition, committed)).sum()
}

impl PendingOffsets {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.0.values().flat_map(Offsets::keys)
    }

    pub(super) fn transactions(&self) -> Vec<TransactionId> {
        self.0.keys().copied().collect()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.values().map(bytes_of).sum()
    }

    /// Sets a transaction's offsets in memory, without writing a record.
    pub(super) fn restore(&mut self, id: TransactionId, offsets: Offsets) {
        self.0.remove(&id);
        self.0.extend((!offsets.is_empty()).then_some((id, offsets)));
    }

    fn store(&mut self, name: &GroupName, id: TransactionId, offsets: Offsets, out: &mut Outbox) {
        out.records.push((
            records::pending_key(name, id),
            (!offsets.is_empty()).then(|| records::pending_value(&offsets)),
        ));
        self.restore(id, offsets);
    }

    pub(super) fn add(
        &mut self,
        name: &GroupName,
        id: TransactionId,
        mut more: Offsets,
        out: &mut Outbox,
    ) -> Result<(), Code> {
        if more.is_empty() {
            return Ok(());
        }
        // The times order the pending offsets of a partition, whatever the clock does.
        for (partition, committed) in &mut more {
            for earlier in self.0.values().filter_map(|offsets| offsets.get(partition)) {
                committed.at_ms = committed.at_ms.max(earlier.at_ms + 1);
            }
        }
        let mut offsets = self.0.get(&id).cloned().unwrap_or_default();
        offsets.extend(more);
        if bytes_of(&offsets) > TRANSACTION_BYTES_MAX {
            return Err(Code::InvalidCommitOffsetSize);
        }
        self.store(name, id, offsets, out);
        Ok(())
    }

    /// Removes a transaction's offsets from memory. The caller writes the tombstone.
    pub(super) fn take(&mut self, id: TransactionId) -> Offsets {
        self.0.remove(&id).unwrap_or_default()
    }

    /// Deletes the selected pending offsets.
    pub(super) fn delete(
        &mut self,
        name: &GroupName,
        is_selected: impl Fn(&Partition, &CommittedOffset) -> bool,
        out: &mut Outbox,
    ) {
        let affected = self.0.iter().filter(|(_, offsets)| {
            offsets.iter().any(|(partition, pending)| is_selected(partition, pending))
        });
        for id in Vec::from_iter(affected.map(|(id, _)| *id)) {
            let mut offsets = self.take(id);
            offsets.retain(|partition, pending| !is_selected(partition, pending));
            self.store(name, id, offsets, out);
        }
    }
}

/// The transactions that have ended lately. An end can overtake the offsets of a join that has just succeeded, and
/// nothing would ever remove those offsets.
#[derive(Default)]
pub(super) struct RecentEnds {
    ids: HashSet<TransactionId>,
    in_order: VecDeque<(Duration, TransactionId)>,
}

impl RecentEnds {
    pub(super) fn note(&mut self, id: TransactionId, now: Duration) {
        while let Some((_, old)) = self.in_order.pop_front_if(|(at, _)| *at + ENDS_KEPT < now) {
            self.ids.remove(&old);
        }
        if self.ids.insert(id) {
            self.in_order.push_back((now, id));
        }
    }

    /// Fails with a retriable error unless the transaction has certainly not ended here since it was joined.
    pub(super) fn check(&self, joined: JoinedTransaction, now: Duration) -> Result<(), Code> {
        if self.ids.contains(&joined.id) || joined.asked_at + ENDS_KEPT <= now {
            return Err(Code::CoordinatorLoadInProgress);
        }
        Ok(())
    }
}

/// Returns the memory that one offset is charged with.
pub(super) fn cost((topic, _): &Partition, committed: &CommittedOffset) -> usize {
    2 * size_of::<(Partition, CommittedOffset)>() + topic.as_str().len() + committed.metadata.len()
}
