//! Tracks one sender's sequence ids, and decides whether its next entry is a duplicate. This module does no
//! IO.
//!
//! A duplicate is acknowledged and dropped. Whenever the rules cannot be sure, the entry counts as new.

use prost::Message;

use super::gaps::Gaps;
use super::identity::{Identity, Place};
use crate::guards;
use crate::replication::SOURCE_LEDGERS_KEPT;

/// The deduplication state of one sender. Snapshots store it in this protobuf encoding.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Progress {
    /// The highest sequence id that an entry stated. Every message of the producer up to this id is in the log, except for
    /// `gaps` and `overtaken_from`.
    #[prost(uint64, optional, tag = "1")]
    pub highest: Option<u64>,
    /// Whether `highest` comes from an unversioned snapshot, whose writer may have overestimated it.
    #[prost(bool, tag = "2")]
    pub is_unverified: bool,
    /// The sender's latest batch that stated only one sequence id; see [`Place::Batch`].
    #[prost(message, optional, tag = "3")]
    batch: Option<Batch>,
    /// The latest chunk of a message that is still incomplete.
    #[prost(message, optional, tag = "4")]
    chunk: Option<Chunk>,
    /// The latest ledgers of the source cluster from which entries were replicated, oldest first.
    #[prost(message, repeated, tag = "5")]
    source_ledgers: Vec<SourceLedger>,
    /// Skipped sequence ids below `highest` that may still arrive. `None` if there are none.
    #[prost(message, optional, tag = "6")]
    gaps: Option<Gaps>,
    /// The sequence id from which batches count as new, even below `highest`. The C++, Python and Go clients
    /// send a delayed message at once, ahead of the batch that they are still filling.
    #[prost(uint64, optional, tag = "7")]
    overtaken_from: Option<u64>,
    /// The latest entries of a producer, by which a resent entry differs from a new one with a reused id.
    #[prost(message, optional, tag = "8")]
    latest: Option<Latest>,
}

/// Properties of a producer's client that affect deduplication and are not stored in the log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClientTraits {
    /// Whether the producer has reconnected and kept its own sequence counter, instead of starting from the
    /// id that the broker reported.
    pub is_reconnected: bool,
    /// Whether the client library may send sequence ids out of order; see [`Gaps`].
    pub reorders: bool,
    pub id_reuse: IdReuse,
}

/// The way in which a client library gives a new message a sequence id that its producer's name has already used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum IdReuse {
    #[default]
    Never,
    /// The C++ and Python clients restart their numbering if they reconnect before their first receipt. They resend their
    /// pending entries unchanged.
    AfterReconnect,
    /// The Rust client starts each producer at 0, and gives a resent entry a new publish time. Nothing tells that entry from
    /// a new one of the next producer with the same name.
    ByEachProducer,
}

/// Maximum number of checksums in [`Latest`]. A further entry with that publish time counts as new if it is resent.
const CHECKSUMS_MAX: usize = 256;

/// Number of a producer's first entries whose checksums are all kept. Ids are reused only for as many messages as were
/// pending before the first receipt, which are at most 1,000 by default.
const FIRST_ENTRIES_MAX: usize = 2_048;

/// The highest publish time of a sender, and the checksums of its entries with that time.
#[derive(Clone, PartialEq, Message)]
struct Latest {
    #[prost(uint64, tag = "1")]
    publish_ms: u64,
    #[prost(fixed32, repeated, tag = "2")]
    checksums: Vec<u32>,
    /// The checksums of all the sender's entries, or none if they are too many or not all known.
    #[prost(fixed32, repeated, tag = "3")]
    all: Vec<u32>,
}

impl Latest {
    fn contains(&self, entry: &Identity) -> bool {
        entry.publish_ms == self.publish_ms
            && entry.checksum.is_some_and(|checksum| self.checksums.contains(&checksum))
    }

    /// Returns whether an entry may have been stored before the latest ones.
    fn may_follow(&self, entry: &Identity) -> bool {
        entry.publish_ms < self.publish_ms
            && (self.all.is_empty() || entry.checksum.is_some_and(|checksum| self.all.contains(&checksum)))
    }

    fn record(&mut self, entry: &Identity, is_first: bool) {
        if self.all.len() == FIRST_ENTRIES_MAX {
            self.all = Vec::new();
        } else if is_first || !self.all.is_empty() {
            self.all.extend(entry.checksum);
        }
        if entry.publish_ms > self.publish_ms {
            self.publish_ms = entry.publish_ms;
            self.checksums.clear();
        }
        if entry.publish_ms == self.publish_ms && self.checksums.len() < CHECKSUMS_MAX {
            self.checksums.extend(entry.checksum);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Batch {
    #[prost(uint64, tag = "1")]
    publish_ms: u64,
    #[prost(uint64, tag = "2")]
    sequence_id: u64,
    #[prost(uint32, tag = "3")]
    messages: u32,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Chunk {
    #[prost(uint64, tag = "1")]
    publish_ms: u64,
    #[prost(uint64, tag = "2")]
    sequence_id: u64,
    #[prost(int32, tag = "3")]
    chunk_id: i32,
}

/// The range of entries that were replicated from one ledger of the source cluster.
#[derive(Clone, Copy, PartialEq, Message)]
struct SourceLedger {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    first_entry: u64,
    #[prost(uint64, tag = "3")]
    last_entry: u64,
    #[prost(uint64, tag = "4")]
    publish_ms_max: u64,
}

impl Progress {
    /// Returns whether the entry is a duplicate. `highest_in_batch` is expensive, and is called only for a
    /// batch that an application resends.
    pub(super) fn contains(
        &self,
        entry: &Identity,
        client: ClientTraits,
        highest_in_batch: impl FnOnce() -> Option<u64>,
    ) -> bool {
        let reuses_ids = guards::REUSED_ID_IS_NO_DUPLICATE.stops(client.id_reuse != IdReuse::Never);
        match if reuses_ids { client.id_reuse } else { IdReuse::Never } {
            IdReuse::AfterReconnect if client.is_reconnected => self.latest.as_ref().is_some_and(|latest| {
                latest.contains(entry)
                    || (latest.may_follow(entry) && self.contains_id(entry, client, highest_in_batch))
            }),
            IdReuse::Never | IdReuse::AfterReconnect => self.contains_id(entry, client, highest_in_batch),
            IdReuse::ByEachProducer => false,
        }
    }

    fn contains_id(
        &self,
        entry: &Identity,
        client: ClientTraits,
        highest_in_batch: impl FnOnce() -> Option<u64>,
    ) -> bool {
        let trusted = self.highest.filter(|_| !(self.is_unverified && client.is_reconnected));
        let is_stored = |sequence_id: u64| trusted.is_some_and(|highest| sequence_id <= highest);
        let is_overtaken = |sequence_id: u64| {
            client.reorders && self.gaps.as_ref().is_some_and(|gaps| gaps.contains(sequence_id))
        };
        match entry.place {
            Place::Message { sequence_id } => is_stored(sequence_id) && !is_overtaken(sequence_id),
            Place::Range { highest } => is_stored(highest),
            Place::Batch { sequence_id, .. }
                if self.overtaken_from.is_some_and(|from| sequence_id >= from) =>
            {
                false
            }
            Place::Batch { sequence_id, messages } => {
                // Batches do not overtake each other.
                let follows_batches = self.batch.is_none_or(|last| sequence_id > last.sequence_id);
                if !is_stored(sequence_id) || (follows_batches && is_overtaken(sequence_id)) {
                    return false;
                }
                // A client library resends a batch unchanged, and creates its batches in this order.
                if self.batch.is_some_and(|last| {
                    (entry.publish_ms, sequence_id) <= (last.publish_ms, last.sequence_id)
                }) {
                    return true;
                }
                // The application is resending messages, and new messages may share a batch with them.
                let repeats_last = self
                    .batch
                    .is_some_and(|last| sequence_id == last.sequence_id && messages <= last.messages);
                highest_in_batch().is_some_and(|highest| repeats_last || is_stored(highest))
            }
            // If a producer dies in the middle of a chunked message, its successor reuses the sequence id and
            // the chunks' uuid. Only the publish time distinguishes the two messages.
            Place::Chunk { sequence_id, chunk_id } => {
                (is_stored(sequence_id) && !is_overtaken(sequence_id))
                    || self.chunk.is_some_and(|last| {
                        (sequence_id, entry.publish_ms) == (last.sequence_id, last.publish_ms)
                            && chunk_id <= last.chunk_id
                    })
            }
            // A source topic that was recreated reuses the same positions, for messages with later publish
            // times.
            Place::Replicated { ledger, entry: entry_id } => self.source_ledgers.iter().any(|seen| {
                seen.id == ledger
                    && (seen.first_entry..=seen.last_entry).contains(&entry_id)
                    && entry.publish_ms <= seen.publish_ms_max
            }),
        }
    }

    /// Returns whether the sender is another cluster.
    pub(super) fn is_cluster(&self) -> bool {
        !self.source_ledgers.is_empty()
    }

    /// Returns whether a snapshot without this progress could cost duplicates at most.
    pub(super) fn has_only_latest(&self) -> bool {
        Progress { latest: None, ..self.clone() } == Progress::default()
    }

    pub(super) fn last_source_position(&self) -> Option<(u64, u64)> {
        self.source_ledgers.last().map(|last| (last.id, last.last_entry))
    }

    /// Records the sender's next entry in the log.
    pub(super) fn record(&mut self, entry: &Identity) {
        let publish_ms = entry.publish_ms;
        self.track_overtaking(entry);
        if !matches!(entry.place, Place::Replicated { .. }) {
            let is_first = self.highest.is_none() && self.latest.is_none();
            self.latest.get_or_insert_default().record(entry, is_first);
        }
        match entry.place {
            Place::Message { sequence_id } => {
                self.track_gaps(sequence_id);
                self.complete(sequence_id);
            }
            Place::Range { highest } => {
                self.gaps = None;
                self.complete(highest);
            }
            Place::Batch { sequence_id, messages } => {
                self.track_gaps(sequence_id);
                self.complete(sequence_id);
                self.batch = Some(Batch { publish_ms, sequence_id, messages });
            }
            Place::Chunk { sequence_id, chunk_id } => {
                self.chunk = Some(Chunk { publish_ms, sequence_id, chunk_id })
            }
            Place::Replicated { ledger, entry } => self.record_replicated(ledger, entry, publish_ms),
        }
    }

    fn track_overtaking(&mut self, entry: &Identity) {
        self.overtaken_from = match entry.place {
            Place::Message { .. } if entry.is_delayed => {
                self.overtaken_from.or(Some(self.highest.map_or(0, |highest| highest + 1)))
            }
            // With batching by key, more batches may have been overtaken.
            Place::Batch { sequence_id, .. } if Some(sequence_id) < self.highest => {
                self.overtaken_from.map(|from| from.max(sequence_id + 1))
            }
            _ => None,
        };
    }

    fn track_gaps(&mut self, sequence_id: u64) {
        let next = self.highest.map_or(0, |highest| highest + 1);
        let continues_batch = self.batch.is_some_and(|last| {
            Some(last.sequence_id) == self.highest
                && sequence_id == last.sequence_id + u64::from(last.messages)
        });
        let mut gaps = self.gaps.take().unwrap_or_default();
        if sequence_id < next {
            gaps.fill(sequence_id);
        } else if !continues_batch {
            gaps.open(next..sequence_id);
        }
        self.gaps = (!gaps.is_empty()).then_some(gaps);
    }

    fn complete(&mut self, sequence_id: u64) {
        let verified = self.highest.filter(|_| !self.is_unverified);
        self.highest = verified.max(Some(sequence_id));
        self.is_unverified = false;
        self.chunk = None;
    }

    fn record_replicated(&mut self, ledger: u64, entry: u64, publish_ms: u64) {
        let ledgers = &mut self.source_ledgers;
        // The source was recreated or its cursor was rewound, so the earlier positions cannot identify
        // duplicates.
        if ledgers.last().is_some_and(|last| (ledger, entry) <= (last.id, last.last_entry)) {
            ledgers.clear();
        }
        if let Some(last) = ledgers.last_mut().filter(|last| last.id == ledger) {
            last.last_entry = entry;
            last.publish_ms_max = last.publish_ms_max.max(publish_ms);
        } else {
            ledgers.drain(..ledgers.len().saturating_sub(SOURCE_LEDGERS_KEPT - 1));
            ledgers.push(SourceLedger {
                id: ledger,
                first_entry: entry,
                last_entry: entry,
                publish_ms_max: publish_ms,
            });
        }
    }
}
