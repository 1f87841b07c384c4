//! Gives each message an index (a Kafka offset), for clients that read by offset and keep no cursor on the
//! topic.
//!
//! A topic is indexed permanently from the first time such a client uses it. The ledgers stored until then get their
//! indexes from their tallies, and each later entry's stamp has its index. Topics without an index pay nothing for this
//! module.

mod building;
mod idempotence;
mod isolation;
mod ledger_view;
mod locator;
mod packed;
mod reader;
mod recovering;
mod replay;
mod saved;
mod search;
mod subscriptions;
mod tail;

use std::sync::Arc;

use magnetar_broker_log::managed_ledger::{AppendRefused, LedgerList, ManagedLedger, RESTORED_END_PROPERTY};
use magnetar_proto_base::ids::Position;
use magnetar_proto_kafka_batch::batch::Header;
use tokio::sync::watch;

use idempotence::Producers;
pub use idempotence::SequenceError;
pub use isolation::Isolation;
pub(crate) use locator::{EntryIndex, Locator};
pub use reader::{BackgroundReads, IndexReader, Read};
pub use subscriptions::Screening;
use tail::Tail;

use super::actor::Topic;
use super::publishing::NewEntry;
use super::stats::{IndexStats, TopicStats};
use super::upkeep::Groups;

/// The topic property that stores the start index. Messages below it cannot be read.
const START_PROPERTY: &str = "magnetar.start-index";

/// The topic property that stores the first index that is read from the log. Earlier messages have expired or
/// are read from the compacted ledger.
const LOG_START_PROPERTY: &str = "magnetar.log-start-index";

/// The topic property that stores the index from which each stamp's maximum timestamp was verified against
/// the records.
const EXACT_TIMES_PROPERTY: &str = "magnetar.exact-times-index";

/// The topic property that stores the range of indexes, as in `7..9`, that only markers had at the end of the log. It is
/// written lazily, and counts only if the log still ends there.
const FINAL_MARKERS_PROPERTY: &str = "magnetar.final-markers";

/// Number of entries after which a new snapshot of the idempotent producers is due; `SNAPSHOT_BYTES` is the
/// limit in bytes. They bound how much the next owner replays.
const SNAPSHOT_ENTRIES: usize = 1_000;
const SNAPSHOT_BYTES: usize = 4 << 20;

/// Maximum size of an entry that leaves space for a producer snapshot in a bookie's frame.
const SNAPSHOT_CARRIER_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a Kafka batch that a mirror copies whole. A larger one is split into its records.
pub const BATCH_BYTES_MAX: usize = magnetar_proto_pulsar::frame::MAX_MESSAGE_SIZE;

/// The range of message indexes that can be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    pub start: u64,
    /// The index before which no transaction is open (Kafka's last stable offset). `start <= stable <= end`.
    pub stable: u64,
    /// The index after the last durable message. It never decreases.
    pub end: u64,
}

pub(super) struct Index {
    bounds: watch::Sender<Bounds>,
    /// The index after the last durable message. It is copied to `bounds` after the current event.
    end: u64,
    /// The index after the last appended entry that is not a marker.
    messages_end: u64,
    /// The first index of the oldest open transaction.
    unstable_from: Option<u64>,
    deleted_before: u64,
    log_start: u64,
    exact_times_from: u64,
    has_noted_exact_times: bool,
    /// The state of the idempotent producers, or `None` until the first producer connects. It includes
    /// batches that are not durable yet; the topic closes if their write fails.
    producers: Option<Producers>,
    /// The index after the messages that a restore has brought back under their own name, or 0.
    restored_end: u64,
    /// First index of the entry that holds the newest producer snapshot. `since_snapshot` counts the entries
    /// and bytes from there on.
    snapshot_at: Option<u64>,
    since_snapshot: (usize, usize),
    /// The newest entries. Its reference count also counts the readers.
    tail: Arc<Tail>,
    pub(super) groups: Groups,
}

impl Index {
    /// Creates the index state for an indexed log that has no appends in flight.
    fn new(ml: &ManagedLedger, tail: Arc<Tail>) -> Self {
        let end =
            ml.ledgers().next_index().expect("the log must be indexed before its index state is created");
        let property = |key| ml.property(key).and_then(|text| text.parse().ok());
        let final_markers = ml.property(FINAL_MARKERS_PROPERTY);
        let messages_end =
            final_markers.and_then(|text| text.strip_suffix(&format!("..{end}"))?.parse().ok());
        Index {
            bounds: watch::Sender::default(),
            end,
            messages_end: messages_end.unwrap_or(end),
            unstable_from: None,
            deleted_before: property(START_PROPERTY).unwrap_or(0),
            log_start: property(LOG_START_PROPERTY).unwrap_or(0),
            exact_times_from: property(EXACT_TIMES_PROPERTY).unwrap_or(end),
            has_noted_exact_times: false,
            producers: None,
            restored_end: property(RESTORED_END_PROPERTY).unwrap_or(0),
            snapshot_at: None,
            since_snapshot: (0, 0),
            tail,
            groups: Groups::default(),
        }
    }

    pub(super) fn readers(&self) -> usize {
        Arc::strong_count(&self.tail) - 1
    }

    /// Returns the lowest index that a reader may still ask for, unless it seeks. Returns `None` if there is no reader.
    pub(super) fn slowest_reader(&self) -> Option<u64> {
        self.tail.slowest_reader()
    }

    pub(super) fn start(&self) -> u64 {
        self.bounds.borrow().start
    }

    /// Returns the index after the last message that precedes all open transactions.
    pub(super) fn stable_end(&self) -> u64 {
        self.bounds.borrow().stable
    }

    pub(super) fn range(&self) -> (u64, u64) {
        (self.start(), self.end)
    }

    /// Returns the range without the markers at its end. A group that has read everything commits an offset before them.
    pub(super) fn range_of_messages(&self) -> (u64, u64) {
        (self.start(), self.messages_end.min(self.end).max(self.start()))
    }

    /// Returns the first index that is read from the log.
    pub(super) fn first_in_log(&self, list: &LedgerList) -> u64 {
        let stored = list.iter().find_map(|(_, info)| info.indexes).map_or(self.end, |indexes| indexes.first);
        stored.max(self.log_start).max(self.deleted_before)
    }

    /// Returns whether the state of the idempotent producers has been recovered, which every append needs.
    pub(super) fn can_append(&self) -> bool {
        self.producers.is_some()
    }

    pub(super) fn set_unstable_from(&mut self, first: Option<u64>) {
        self.unstable_from = first;
    }

    pub(super) fn log_start(&self) -> u64 {
        self.log_start
    }

    /// Advances the first index that is read from the log (`log_start`) and the first readable index
    /// (`start`). Neither ever moves back.
    pub(super) fn move_start(&mut self, ml: &mut ManagedLedger, log_start: Option<u64>, start: Option<u64>) {
        let moves = [
            (LOG_START_PROPERTY, &mut self.log_start, log_start),
            (START_PROPERTY, &mut self.deleted_before, start),
        ];
        for (property, known, index) in moves {
            if let Some(index) = index.filter(|index| index > known) {
                *known = index;
                ml.set_property_in_background(property, Some(index.to_string()));
            }
        }
    }

    pub(super) fn messages_out(&self) -> u64 {
        self.tail.outgoing().messages
    }

    /// Checks an idempotent producer's sequence number. If the batch is a duplicate, returns the first index
    /// of the original.
    pub(super) fn check(&self, header: &Header) -> Result<Option<u64>, SequenceError> {
        let producers =
            self.producers.as_ref().expect("the producer state is recovered before any producer is accepted");
        match producers.check(header) {
            // The restore has lost the batches that the producer wrote after the backup.
            Err(SequenceError::OutOfOrder { .. }) if producers.is_idle_since(header, self.restored_end) => {
                Ok(None)
            }
            checked => checked,
        }
    }

    /// Appends an entry, and returns its position and its first index.
    pub(super) fn append(
        &mut self,
        ml: &mut ManagedLedger,
        new: &NewEntry<'_>,
    ) -> Result<(Position, u64), AppendRefused> {
        let NewEntry { bytes: entry, summary, batch, now_ms, .. } = *new;
        if !std::mem::replace(&mut self.has_noted_exact_times, true) {
            ml.set_property_lazily(EXACT_TIMES_PROPERTY, self.exact_times_from.to_string());
        }
        let producers =
            self.producers.as_mut().expect("the producer state is recovered before any producer is accepted");
        let messages = summary.num_messages;
        let (entries, bytes) = self.since_snapshot;
        let is_due = match self.snapshot_at {
            None => batch.is_some_and(|header| header.sequence.is_some()),
            // The last condition keeps snapshots from growing the log by more than a quarter.
            Some(_) => {
                (entries >= SNAPSHOT_ENTRIES || bytes >= SNAPSHOT_BYTES) && bytes >= 4 * producers.bytes_max()
            }
        };
        let snapshot =
            (is_due && entry.len() <= SNAPSHOT_CARRIER_BYTES_MAX).then(|| producers.snapshot(now_ms));
        let has_snapshot = snapshot.is_some();
        let first = ml.ledgers().next_index().expect("a topic with an index has an indexed log");
        let since_snapshot = if has_snapshot { Some(0) } else { self.snapshot_at.map(|at| first - at) };
        let (position, _) = new.append(ml, |stamp| {
            stamp.since_snapshot = since_snapshot;
            stamp.snapshot = snapshot.unwrap_or_default();
        })?;
        assert!(first >= self.end, "a new entry must not reuse the index of a durable message");
        let end = first + u64::from(messages);
        if summary.marker_type.is_some() {
            ml.set_property_lazily(FINAL_MARKERS_PROPERTY, format!("{}..{end}", self.messages_end));
        } else {
            self.messages_end = end;
        }
        if has_snapshot {
            self.snapshot_at = Some(first);
            self.since_snapshot = (0, 0);
        }
        self.since_snapshot = (self.since_snapshot.0 + 1, self.since_snapshot.1 + entry.len());
        if let Some(header) = batch {
            producers.make_room(header, self.unstable_from);
            producers.note(header, first, now_ms);
        }
        Ok((position, first))
    }

    /// Advances the end index past the next entry, which has become durable.
    pub(super) fn confirm(&mut self, first: u64, messages: u32) {
        assert_eq!(
            first, self.end,
            "each durable entry must start at the previous end index, with no gap or overlap"
        );
        self.end += u64::from(messages);
    }

    /// Returns the current bounds. A compacted topic is readable from index 0 unless its start was moved.
    pub(super) fn current_bounds(&self, list: &LedgerList, is_compacted: bool) -> Bounds {
        let start = if is_compacted { self.deleted_before } else { self.first_in_log(list) }.min(self.end);
        let stable = self.unstable_from.map_or(self.end, |first| first.clamp(start, self.end));
        Bounds { start, stable, end: self.end }
    }

    /// Publishes the bounds, and wakes the readers if they changed.
    pub(super) fn publish(&self, bounds: Bounds) {
        self.bounds.send_if_modified(|known| {
            assert!(known.end <= bounds.end, "the end index that readers see must never decrease");
            std::mem::replace(known, bounds) != bounds
        });
    }

    /// Wakes the readers, so that they notice that the topic is closing before its ledgers are closed.
    pub(super) fn wake_readers(&self) {
        self.bounds.send_modify(|_| {});
    }

    pub(super) fn describe(&mut self, stats: &mut TopicStats, now: std::time::Duration) {
        let Bounds { start, end, .. } = *self.bounds.borrow();
        let mut outgoing = self.tail.outgoing();
        let (messages, bytes) = outgoing.per_second(now);
        stats.msg_rate_out += messages;
        stats.msg_throughput_out += bytes;
        stats.msg_out_counter += outgoing.messages;
        stats.bytes_out_counter += outgoing.bytes;
        stats.kafka = Some(IndexStats { start_offset: start, end_offset: end, consumers: self.readers() });
    }
}

impl Topic {
    /// Lets the readers by index see the current bounds and the newest entries. Runs after each batch of events.
    pub(super) fn publish_bounds(&mut self) {
        let Some(index) = &self.state.index else { return };
        let is_compacted =
            self.compaction.as_ref().is_some_and(|compaction| compaction.compacted().is_some());
        let bounds = index.current_bounds(self.state.log.ledgers(), is_compacted);
        // The tail comes first, so that a woken reader finds its entries there.
        self.update_tail(bounds.start.max(index.log_start), bounds.stable);
        if let Some(index) = &self.state.index {
            index.publish(bounds);
        }
        if !is_compacted && self.is_compacting() {
            self.pin_start_index();
        }
    }
}
