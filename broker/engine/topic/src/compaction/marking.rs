//! Marks the superseded messages of a compaction's input in a bitmap, in as many rounds as the keys need. No IO.
//!
//! Each round scans the input for the keys in one range of hashes, which a [`KeyTable`] chooses so that they fit into
//! memory. If the previous compacted ledger has each key once, only the keys of the log enter the table.
//!
//! A chunked message competes for its key with its last chunk. If the input has chunks, further rounds give all chunks of a
//! message the fate of its last one. They may have been sent more than once.
//!
//! If the topic has Kafka readers and a key is [ambiguous](super::key::Key::is_ambiguous), the marking starts again, and
//! runs once in Kafka's view and once in Pulsar's. Each view has its own bitmap.

use std::hash::BuildHasher;
use std::ops::Range;

use bytes::Bytes;
use magnetar_broker_message::Expansion;
use magnetar_common::collections::FastState;
use magnetar_proto_base::ids::Position;
use roaring::RoaringTreemap;

use super::content::{Message, visit_messages};
use super::key::View;
use super::key_table::{HASH_BITS, KeyId, KeyTable};
use super::numbering::{InputChanged, Numbering, Part};
use super::survivors::Survivors;

/// The work of one scan on the messages in the table's range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Records the number of each key's newest message, and marks the message that it replaces.
    RecordKeys,
    /// Marks the messages whose key is recorded.
    MarkKeys,
    /// Records for each chunked message the number below which its chunks are superseded.
    RecordChunks,
    MarkChunks,
}

type Round = &'static [(Part, Action)];

const ALL_KEYS: Round = &[(Part::Former, Action::RecordKeys), (Part::Log, Action::RecordKeys)];
const NEW_KEYS: Round = &[(Part::Log, Action::RecordKeys), (Part::Former, Action::MarkKeys)];
const CHUNKS: Round = &[
    (Part::Former, Action::RecordChunks),
    (Part::Log, Action::RecordChunks),
    (Part::Former, Action::MarkChunks),
    (Part::Log, Action::MarkChunks),
];

pub(super) struct Marking {
    round: Round,
    /// The current scan and the later ones of this round. Empty at the end.
    scans: Round,
    hasher: FastState,
    table: KeyTable,
    numbering: Numbering,
    view: View,
    /// The messages that are superseded in the current view.
    superseded: RoaringTreemap,
    /// The result of Kafka's view, once that has ended.
    superseded_for_kafka: Option<RoaringTreemap>,
    has_kafka_readers: bool,
    has_ambiguous_key: bool,
    /// The number of the input's last message.
    last: Option<u64>,
    has_chunks: bool,
    bytes_max: usize,
}

/// Finds the messages of an entry that matter to the current scan. It has no side effects, and runs on the converter's
/// threads.
#[derive(Clone)]
pub(super) struct Filter {
    hasher: FastState,
    hashes: Range<u64>,
    view: View,
    finds_chunks: bool,
}

/// The result of a [`Filter`] for one entry.
#[derive(Default)]
pub(super) struct Matches {
    /// The number of all messages in the entry, which is 0 if it is opaque.
    messages: usize,
    has_chunk: bool,
    has_ambiguous_key: bool,
    found: Vec<Match>,
}

struct Match {
    /// The number of messages before this one in its entry.
    nth: u64,
    id: KeyId,
    /// Whether the message is not chunked, or is a last chunk.
    is_complete: bool,
}

impl Marking {
    /// `is_former_unique` says whether the previous compacted ledger has at most one message for each key.
    pub(super) fn new(is_former_unique: bool, has_kafka_readers: bool, bytes_max: usize) -> Marking {
        let round = if is_former_unique { NEW_KEYS } else { ALL_KEYS };
        Marking {
            round,
            scans: round,
            hasher: FastState::default(),
            table: KeyTable::new(bytes_max),
            numbering: Numbering::default(),
            view: View::Producer,
            superseded: RoaringTreemap::new(),
            superseded_for_kafka: None,
            has_kafka_readers,
            has_ambiguous_key: false,
            last: None,
            has_chunks: false,
            bytes_max,
        }
    }

    /// Returns the part of the input to scan now, or `None` if all superseded messages are marked. The caller passes each
    /// of its entries to [`Self::observe`], in order, and then calls [`Self::end_scan`].
    pub(super) fn part(&self) -> Option<Part> {
        self.scans.first().map(|(part, _)| *part)
    }

    /// Returns a filter that is valid until the end of the current scan.
    pub(super) fn filter(&self) -> Filter {
        Filter {
            hasher: self.hasher.clone(),
            hashes: self.table.range(),
            view: self.view,
            finds_chunks: self.round == CHUNKS,
        }
    }

    pub(super) fn observe(&mut self, position: Position, matches: Matches) -> Result<(), InputChanged> {
        let (part, action) = self.scans[0];
        let numbers = self.numbering.take(part, position, matches.messages)?;
        self.last = self.last.max(numbers.clone().next_back());
        self.has_chunks |= matches.has_chunk;
        self.has_ambiguous_key |= matches.has_ambiguous_key;
        for Match { nth, id, is_complete } in matches.found {
            let number = numbers.start + nth;
            match action {
                Action::RecordKeys if is_complete => {
                    if let Some(replaced) = self.table.insert(id, number) {
                        self.superseded.insert(replaced);
                    }
                }
                Action::MarkKeys if is_complete && self.table.get(id).is_some() => {
                    self.superseded.insert(number);
                }
                Action::RecordChunks if is_complete => {
                    // Chunks behind a superseded last chunk stay, because the rest of their copy may still come.
                    let end = if self.superseded.contains(number) { number + 1 } else { 0 };
                    self.table.insert(id, end);
                }
                Action::MarkChunks => match self.table.get(id) {
                    Some(end) if number < end => _ = self.superseded.insert(number),
                    Some(_) => _ = self.superseded.remove(number),
                    None => {}
                },
                Action::RecordKeys | Action::MarkKeys | Action::RecordChunks => {}
            }
        }
        Ok(())
    }

    pub(super) fn end_scan(&mut self) -> Result<(), InputChanged> {
        self.numbering.end_scan()?;
        if self.view == View::Producer && self.has_kafka_readers && self.has_ambiguous_key {
            self.superseded = RoaringTreemap::new();
            self.view = View::Kafka;
            self.begin(ALL_KEYS);
            return Ok(());
        }
        self.scans = &self.scans[1..];
        if !self.scans.is_empty() {
            return Ok(());
        }
        if self.table.advance() {
            tracing::debug!("a compaction needs another pass, because its keys exceed its memory");
            self.scans = self.round;
        } else if self.has_chunks && self.round != CHUNKS {
            self.begin(CHUNKS);
        } else if self.view == View::Kafka {
            self.superseded_for_kafka = Some(std::mem::take(&mut self.superseded));
            self.view = View::Pulsar;
            self.begin(ALL_KEYS);
        }
        Ok(())
    }

    fn begin(&mut self, round: Round) {
        self.table = KeyTable::new(self.bytes_max);
        self.round = round;
        self.scans = round;
    }

    /// Fits the table into the memory that the bitmap leaves, or into a quarter of the limit if that is more or if memory is
    /// scarce. A smaller table needs more rounds.
    pub(super) fn fit_table(&mut self, is_memory_scarce: bool) {
        let left = self.bytes_max.saturating_sub(self.bitmap_bytes());
        let least = self.bytes_max / 4;
        self.table.set_bytes_max(if is_memory_scarce { least } else { left.max(least) });
    }

    /// Returns the memory of the table and the bitmap.
    pub(super) fn bytes(&self) -> usize {
        self.table.bytes() + self.bitmap_bytes()
    }

    fn bitmap_bytes(&self) -> usize {
        self.superseded.serialized_size()
            + self.superseded_for_kafka.as_ref().map_or(0, RoaringTreemap::serialized_size)
    }

    /// With `keeps_last`, the topic's last message survives in any case. Some Kafka clients never reach the end of a topic
    /// whose last offset has no record.
    pub(super) fn into_survivors(self, keeps_last: bool) -> Survivors {
        assert!(self.scans.is_empty(), "all scans must end before a message is removed");
        Survivors::new(
            self.numbering,
            self.superseded,
            self.superseded_for_kafka,
            self.has_kafka_readers,
            self.last.filter(|_| keeps_last),
        )
    }
}

impl Filter {
    pub(super) fn apply(&self, stored: &Bytes, expansion: &mut Expansion) -> Matches {
        let mut matches = Matches::default();
        let visited = visit_messages(stored, expansion, |message| {
            if let Some(id) = self.id_in_range(&message) {
                let is_complete = message.chunk.as_ref().is_none_or(|chunk| chunk.is_last);
                matches.found.push(Match { nth: matches.messages as u64, id, is_complete });
            }
            matches.messages += 1;
            matches.has_chunk |= message.chunk.is_some();
            matches.has_ambiguous_key |= message.key.is_ambiguous();
        });
        if visited.is_some() { matches } else { Matches::default() }
    }

    fn id_in_range(&self, message: &Message<'_>) -> Option<KeyId> {
        let key = message.key.in_view(self.view)?;
        if !self.finds_chunks {
            return self.id_of(&key);
        }
        // A producer that restarts may use a uuid again, so the key is part of a chunked message's identity.
        let chunk = message.chunk.as_ref()?;
        let mut identity = Vec::new();
        for field in [&*key, chunk.producer.as_bytes(), chunk.uuid.as_bytes()] {
            identity.extend_from_slice(&field.len().to_be_bytes());
            identity.extend_from_slice(field);
        }
        self.id_of(&identity)
    }

    fn id_of(&self, bytes: &[u8]) -> Option<KeyId> {
        let hash = self.hasher.hash_one(bytes) >> (u64::BITS - HASH_BITS);
        self.hashes.contains(&hash).then(|| KeyId::new(hash, bytes))
    }
}
