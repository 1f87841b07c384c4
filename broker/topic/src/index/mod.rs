//! The index: a number for each message, for clients that read by offset and keep no cursor here.
//!
//! A topic is indexed from its first use by such a client on, for good. What it has stored by then is counted once; each later
//! entry carries a [`Stamp`]. Other topics pay nothing for it.

mod counting;
mod idempotence;
mod locator;
mod reader;
mod saved;
mod search;
mod stretch;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magnetar_broker_log::managed_ledger::{AppendRefused, Indexes, LedgerList, ManagedLedger};
use magnetar_broker_message::conversion;
use magnetar_broker_message::entry::with_checksum;
use magnetar_proto::ids::Position;
use magnetar_proto::kafka::batch::Header;
use magnetar_proto::pulsar::entry::headers_and_payload;
use magnetar_proto::pulsar::message::Summary;
use magnetar_proto::pulsar::stamp::Stamp;
use tokio::sync::watch;

use idempotence::Producers;
pub use idempotence::SequenceError;
pub(crate) use locator::{Located, Locator};
pub use reader::{IndexReader, Read};

use super::rates::Counter;
use super::stats::{IndexStats, TopicStats};

/// Messages below this index are not read any more.
const START_PROPERTY: &str = "magnetar.start-index";

/// Messages below this index are not read from the log: they have expired, or the compacted ledger stands for them.
const LOG_START_PROPERTY: &str = "magnetar.log-start-index";

/// From this index on, the latest time in a stamp was checked against the records.
const EXACT_TIMES_PROPERTY: &str = "magnetar.exact-times-index";

/// What the next owner reads to know the producers: so many entries, or bytes, behind a snapshot.
const SNAPSHOT_ENTRIES: usize = 1_000;
const SNAPSHOT_BYTES: usize = 4 << 20;

/// A larger entry has no room for a snapshot in a bookie's frame.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// The indexes that can be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bounds {
    pub start: u64,
    /// Behind the last durable message. Only rises.
    pub end: u64,
}

pub(super) struct Index {
    bounds: watch::Sender<Bounds>,
    /// Runs ahead of `bounds` until the current event is over.
    end: u64,
    deleted_before: u64,
    log_start: u64,
    exact_times_from: u64,
    has_noted_exact_times: bool,
    /// Includes what is not durable yet: the topic ends if that fails. `None` until the first producer comes.
    producers: Option<Producers>,
    /// First index of the entry with the newest snapshot, and the entries and bytes from there on.
    snapshot_at: Option<u64>,
    since_snapshot: (usize, usize),
    /// Each reader has a clone.
    readers: Arc<()>,
    outgoing: Counter,
}

impl Index {
    /// Of an indexed log with nothing in flight.
    fn new(ml: &ManagedLedger, outgoing: Counter) -> Self {
        let end = ml.ledgers().next_index().expect("the log is indexed");
        let property = |key| ml.property(key).and_then(|text| text.parse().ok());
        Index {
            bounds: watch::Sender::default(),
            end,
            deleted_before: property(START_PROPERTY).unwrap_or(0),
            log_start: property(LOG_START_PROPERTY).unwrap_or(0),
            exact_times_from: property(EXACT_TIMES_PROPERTY).unwrap_or(end),
            has_noted_exact_times: false,
            producers: None,
            snapshot_at: None,
            since_snapshot: (0, 0),
            readers: Arc::default(),
            outgoing,
        }
    }

    pub(super) fn readers(&self) -> usize {
        Arc::strong_count(&self.readers) - 1
    }

    pub(super) fn start(&self) -> u64 {
        self.bounds.borrow().start
    }

    pub(super) fn log_start(&self) -> u64 {
        self.log_start
    }

    /// Moves on the first index that is read from the log, and the first that is read at all. Neither moves back.
    pub(super) fn move_start(&mut self, ml: &mut ManagedLedger, log_start: Option<u64>, start: Option<u64>) {
        let moves = [
            (LOG_START_PROPERTY, &mut self.log_start, log_start),
            (START_PROPERTY, &mut self.deleted_before, start),
        ];
        for (property, known, index) in moves {
            if let Some(index) = index.filter(|index| index > known) {
                *known = index;
                ml.note_property(property, Some(index.to_string()));
            }
        }
    }

    pub(super) fn messages_out(&self) -> u64 {
        self.outgoing.messages
    }

    /// The first index of the batch that this one repeats, if it does.
    pub(super) fn check(&self, header: &Header) -> Result<Option<u64>, SequenceError> {
        self.producers.as_ref().expect("read before a producer is let in").check(header)
    }

    /// Appends an entry behind its stamp, and gives its position and its first index. `batch`: it is Kafka's.
    pub(super) fn append(
        &mut self,
        ml: &mut ManagedLedger,
        entry: &Bytes,
        summary: &Summary,
        batch: Option<&Header>,
        now_ms: u64,
    ) -> Result<(Position, u64), AppendRefused> {
        if !std::mem::replace(&mut self.has_noted_exact_times, true) {
            ml.note_property_lazily(EXACT_TIMES_PROPERTY, self.exact_times_from.to_string());
        }
        let producers = self.producers.as_mut().expect("read before a producer is let in");
        let (messages, (entries, bytes)) = (summary.num_messages, self.since_snapshot);
        let is_due = match self.snapshot_at {
            None => batch.is_some_and(|header| header.sequence.is_some()),
            // Snapshots add a quarter to the log at most.
            Some(_) => {
                (entries >= SNAPSHOT_ENTRIES || bytes >= SNAPSHOT_BYTES) && bytes >= 4 * producers.bytes_max()
            }
        };
        let snapshot = (is_due && entry.len() <= BATCH_BYTES_MAX).then(|| producers.snapshot(now_ms));
        let (has_snapshot, snapshot_at) = (snapshot.is_some(), self.snapshot_at);
        let prefix = |indexes: Indexes| {
            let first = indexes.end - u64::from(messages);
            let stamp = Stamp {
                stored_ms: now_ms,
                index: Some(indexes.end - 1),
                time_max_ms: Some(indexes.time_max_ms),
                since_snapshot: if has_snapshot { Some(0) } else { snapshot_at.map(|at| first - at) },
                snapshot: snapshot.unwrap_or_default(),
            };
            let mut prefix = BytesMut::with_capacity(96 + stamp.snapshot.len());
            stamp.write(&mut prefix);
            if batch.is_some() {
                conversion::write_metadata(summary, &mut prefix);
            }
            prefix.freeze()
        };
        let (body, time_ms) = match batch {
            Some(header) => (entry.clone(), header.max_timestamp.max(0).unsigned_abs()),
            // With a checksum, and without a stamp of the producer's making, it cannot be taken for Kafka's.
            None => (
                with_checksum(headers_and_payload(entry).unwrap_or_else(|_| entry.clone())),
                summary.publish_time,
            ),
        };
        let (position, first) = ml.append_indexed(body, messages, time_ms, prefix)?;
        if has_snapshot {
            (self.snapshot_at, self.since_snapshot) = (Some(first), (0, 0));
        }
        self.since_snapshot = (self.since_snapshot.0 + 1, self.since_snapshot.1 + entry.len());
        if let Some(header) = batch {
            producers.note(header, first, now_ms);
        }
        Ok((position, first))
    }

    /// The next entry is durable.
    pub(super) fn confirm(&mut self, first: u64, messages: u32) {
        assert_eq!(first, self.end, "indexes have no gap, and none is given twice");
        self.end += u64::from(messages);
    }

    /// After each batch of events: wakes the readers if there is news. What was compacted reaches back to the beginning.
    pub(super) fn settle(&mut self, list: &LedgerList, is_compacted: bool) {
        let stored = list.iter().find_map(|(_, info)| info.indexes).map_or(self.end, |indexes| indexes.first);
        let start =
            if is_compacted { 0 } else { stored.max(self.log_start) }.max(self.deleted_before).min(self.end);
        let now = Bounds { start, end: self.end };
        self.bounds.send_if_modified(|known| std::mem::replace(known, now) != now);
    }

    pub(super) fn describe(&mut self, stats: &mut TopicStats, now: std::time::Duration) {
        let (Bounds { start, end }, (messages, bytes)) =
            (*self.bounds.borrow(), self.outgoing.per_second(now));
        stats.msg_rate_out += messages;
        stats.msg_throughput_out += bytes;
        stats.msg_out_counter += self.outgoing.messages;
        stats.bytes_out_counter += self.outgoing.bytes;
        stats.kafka = Some(IndexStats { start_offset: start, end_offset: end, consumers: self.readers() });
    }
}
