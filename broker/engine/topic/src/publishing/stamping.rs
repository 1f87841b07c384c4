//! Stores an entry behind its stamp, which has the broker's time and a running count of messages.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use magnetar_broker_log::managed_ledger::{AppendRefused, ManagedLedger};
use magnetar_broker_message::conversion;
use magnetar_broker_message::entry::with_checksum;
use magnetar_proto_base::ids::Position;
use magnetar_proto_kafka_batch::batch::Header;
use magnetar_proto_pulsar::message::Summary;
use magnetar_proto_pulsar::stamp::{Count, Stamp};
use magnetar_proto_pulsar::transaction_stamp::TransactionStamp;

/// Enough for a stamp without a snapshot, and for the metadata of a Kafka batch.
const PREFIX_BYTES: usize = 112;

/// Size of one allocation for prefixes. It is freed once the bookies have confirmed all its entries.
const ARENA_BYTES: usize = 1024;

thread_local! {
    /// The memory from which prefixes are cut. An allocation for each would cost small messages several percent of CPU time.
    static ARENA: RefCell<BytesMut> = RefCell::default();
}

/// An entry that is about to be appended to a stored log.
pub(crate) struct NewEntry<'a> {
    pub(crate) bytes: &'a Bytes,
    pub(crate) summary: &'a Summary,
    /// The header, if the entry is a Kafka batch.
    pub(crate) batch: Option<&'a Header>,
    pub(crate) transaction: Option<TransactionStamp>,
    pub(crate) now_ms: u64,
}

impl NewEntry<'_> {
    /// Appends the entry, after `complete` has added to its stamp. Returns its position, and its first index if the log
    /// is indexed.
    pub(crate) fn append(
        &self,
        ml: &mut ManagedLedger,
        complete: impl FnOnce(&mut Stamp),
    ) -> Result<(Position, Option<u64>), AppendRefused> {
        let prefix = |mut stamp: Stamp| {
            stamp.stored_ms = self.now_ms;
            complete(&mut stamp);
            ARENA.with_borrow_mut(|arena| self.write_prefix(&stamp, arena))
        };
        let (body, time_ms) = match self.batch {
            Some(header) => (self.bytes.clone(), header.max_timestamp.max(0).unsigned_abs()),
            // A marker has no record, so a search by time must not look for one.
            None if self.summary.marker_type.is_some() => (with_checksum(self.bytes.clone()), 0),
            // With its checksum, the entry cannot be mistaken for a Kafka batch.
            None => (with_checksum(self.bytes.clone()), self.summary.publish_time),
        };
        ml.append_stamped(body, Count::of(self.summary), time_ms, prefix)
    }

    fn write_prefix(&self, stamp: &Stamp, arena: &mut BytesMut) -> Bytes {
        let needed = PREFIX_BYTES + stamp.snapshot.len();
        if arena.capacity() < needed {
            *arena = BytesMut::with_capacity(needed.max(ARENA_BYTES));
        }
        match self.transaction {
            Some(transaction) => transaction.write_with(stamp, arena),
            None => stamp.write(arena),
        }
        if self.batch.is_some() {
            conversion::write_metadata(self.summary, arena);
        }
        arena.split().freeze()
    }
}
