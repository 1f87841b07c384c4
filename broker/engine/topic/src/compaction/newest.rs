//! Tracks the newest message of each key. The first pass of a compaction builds this table, and the second
//! pass filters by it.

use bytes::Bytes;
use magnetar_common::collections::{HashMap, HashSet};
use magnetar_proto_base::ids::Position;

use super::content::{Batch, Content, Single};

/// Memory overhead of a key in the table, in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 96;

/// The location of a key's newest message.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Place {
    Entry(Position),
    InBatch(Position, u32),
    /// A chunked message that spans several entries, identified by `Chunk::whole`.
    Chunks(Box<[u8]>),
}

/// The part of an entry that survives compaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RetainedPart {
    Nothing,
    Whole,
    /// A rebuilt batch that contains only some of the messages.
    Part(Bytes),
}

/// The error that a topic's keys exceed the memory limit of a compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the topic has more than {keys} keys, which exceeds compaction's memory limit of {} MiB; spread the \
     keys over more partitions",
    .bytes_max >> 20
)]
pub(super) struct TooManyKeys {
    pub(super) keys: usize,
    pub(super) bytes_max: usize,
}

/// The table of each key's newest message. Messages without a key are dropped, as in Pulsar 3.2 and later. An
/// entry that cannot be parsed is kept. So is every later tombstone, because its key may be in that entry.
pub(super) struct KeyTable {
    places: HashMap<Box<[u8]>, Place>,
    /// Ids of the chunked messages whose last chunk has not been seen yet.
    unfinished: HashSet<Box<[u8]>>,
    bytes: usize,
    bytes_max: usize,
    opaque_seen: bool,
    /// Whether tombstones in the next observed entries are kept like values.
    pub(super) keeps_tombstones: bool,
    /// Whether the topic's last message is always kept. Some Kafka clients never reach the end of a topic
    /// whose last offset has no record.
    pub(super) keeps_last: bool,
    last: Option<Place>,
}

impl KeyTable {
    /// Creates an empty table whose keys may use up to `bytes_max` of memory.
    pub(super) fn new(bytes_max: usize) -> Self {
        KeyTable {
            places: HashMap::default(),
            unfinished: HashSet::default(),
            bytes: 0,
            bytes_max,
            opaque_seen: false,
            keeps_tombstones: false,
            keeps_last: false,
            last: None,
        }
    }

    /// Records an entry during the first pass. The caller passes every entry once, in order.
    pub(super) fn observe(&mut self, position: Position, content: &Content) -> Result<(), TooManyKeys> {
        match content {
            Content::Marker => {}
            Content::Opaque => self.opaque_seen = true,
            Content::Single(single) => self.observe_single(position, single)?,
            Content::Batch(batch) => {
                for (message, index) in batch.messages.iter().zip(0..).filter(|(m, _)| !m.is_gone()) {
                    self.last = Some(Place::InBatch(position, index));
                    if let Some(key) = message.key() {
                        self.message(key, message.is_tombstone(), Place::InBatch(position, index))?;
                    }
                }
            }
        }
        Ok(())
    }

    fn observe_single(&mut self, position: Position, single: &Single) -> Result<(), TooManyKeys> {
        self.last = Some(Place::Entry(position)).filter(|_| single.chunk.is_none());
        let Some(key) = single.key.as_deref() else { return Ok(()) };
        match &single.chunk {
            None => self.message(key, single.is_tombstone, Place::Entry(position)),
            Some(chunk) if chunk.is_last => {
                if self.unfinished.remove(&chunk.whole) {
                    self.bytes -= cost(&chunk.whole);
                }
                self.put(key, Place::Chunks(chunk.whole.clone()))
            }
            Some(chunk) => {
                if !self.unfinished.contains(&chunk.whole) {
                    self.reserve(cost(&chunk.whole))?;
                    self.unfinished.insert(chunk.whole.clone());
                }
                Ok(())
            }
        }
    }

    fn message(&mut self, key: &str, is_tombstone: bool, place: Place) -> Result<(), TooManyKeys> {
        if !is_tombstone || self.opaque_seen || self.keeps_tombstones {
            return self.put(key, place);
        }
        if let Some(former) = self.places.remove(key.as_bytes()) {
            self.bytes -= cost(key.as_bytes()) + chunks_cost(&former);
        }
        Ok(())
    }

    fn put(&mut self, key: &str, place: Place) -> Result<(), TooManyKeys> {
        let added = chunks_cost(&place);
        match self.places.get_mut(key.as_bytes()) {
            Some(known) => {
                self.bytes -= chunks_cost(known);
                *known = place;
                self.reserve(added)
            }
            None => {
                self.reserve(added + cost(key.as_bytes()))?;
                self.places.insert(key.as_bytes().into(), place);
                Ok(())
            }
        }
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), TooManyKeys> {
        if self.bytes + bytes > self.bytes_max {
            return Err(TooManyKeys { keys: self.places.len(), bytes_max: self.bytes_max });
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Filters an entry during the second pass. Returns the part to keep and the number of removed messages.
    pub(super) fn keep(&self, position: Position, content: Content) -> (RetainedPart, u64) {
        match content {
            Content::Marker => (RetainedPart::Nothing, 0),
            Content::Opaque => (RetainedPart::Whole, 0),
            Content::Single(single) if self.keeps_single(position, &single) => (RetainedPart::Whole, 0),
            Content::Single(_) => (RetainedPart::Nothing, 1),
            Content::Batch(batch) => self.keep_batch(position, batch),
        }
    }

    fn is_kept_as_last(&self, place: &Place) -> bool {
        self.keeps_last && self.last.as_ref() == Some(place)
    }

    fn keeps_single(&self, position: Position, single: &Single) -> bool {
        if self.is_kept_as_last(&Place::Entry(position)) {
            return true;
        }
        let Some(key) = single.key.as_deref() else { return false };
        let newest = self.places.get(key.as_bytes());
        match &single.chunk {
            None => newest == Some(&Place::Entry(position)),
            Some(chunk) => {
                self.unfinished.contains(&chunk.whole)
                    || matches!(newest, Some(Place::Chunks(whole)) if *whole == chunk.whole)
            }
        }
    }

    fn keep_batch(&self, position: Position, batch: Batch) -> (RetainedPart, u64) {
        let left = batch.messages.iter().zip(0..).filter(|(message, _)| !message.is_gone());
        let mut kept = Vec::new();
        let mut gone = 0;
        for (message, index) in left {
            let place = Place::InBatch(position, index);
            match message.key().and_then(|key| self.places.get(key.as_bytes())) {
                Some(newest) if *newest == place => kept.push(index),
                _ if self.is_kept_as_last(&place) => kept.push(index),
                _ => gone += 1,
            }
        }
        match (kept.is_empty(), gone) {
            (true, _) => (RetainedPart::Nothing, gone),
            (false, 0) => (RetainedPart::Whole, 0),
            (false, _) => match batch.with_only(&kept) {
                Some(part) => (RetainedPart::Part(part), gone),
                None => (RetainedPart::Whole, 0),
            },
        }
    }
}

fn cost(bytes: &[u8]) -> usize {
    KEY_OVERHEAD_BYTES + bytes.len()
}

fn chunks_cost(place: &Place) -> usize {
    match place {
        Place::Chunks(whole) => whole.len(),
        Place::Entry(_) | Place::InBatch(..) => 0,
    }
}
