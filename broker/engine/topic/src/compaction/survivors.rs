//! Decides which messages of each entry survive, during a compaction's last scan. No IO.
//!
//! Messages without a key are dropped, as in Pulsar 3.2 and later. An opaque entry is kept. So is every later tombstone,
//! because its key may be in that entry. A message that is superseded for the readers of only one protocol has the same
//! effect, because they would see it again without its tombstone.
//!
//! An empty Pulsar message is a tombstone for Pulsar's readers, but a value for Kafka's. If the topic has Kafka readers, it
//! stays for as long as it is the newest message of their key.

use magnetar_proto_base::ids::Position;
use roaring::RoaringTreemap;

use super::numbering::{InputChanged, Numbering, Part};
use super::thinning::{Outline, Retained};

pub(super) struct Survivors {
    numbering: Numbering,
    superseded: RoaringTreemap,
    /// The messages that are superseded for Kafka's readers, if those see other keys.
    superseded_for_kafka: Option<RoaringTreemap>,
    has_kafka_readers: bool,
    /// The number of the message that is kept because it is the topic's last.
    last: Option<u64>,
    /// Whether a message was kept that a later tombstone may have to delete.
    needs_tombstones: bool,
    has_whole_batch: bool,
}

/// The fate of one entry.
#[derive(Default)]
pub(super) struct Choice {
    /// The surviving part, or `None` if the whole entry is removed.
    pub(super) retained: Option<Retained>,
    /// The number of removed messages.
    pub(super) removed: u64,
    pub(super) has_tombstone: bool,
    /// The latest timestamp of the surviving messages, or 0.
    pub(super) time_max_ms: i64,
    /// The latest timestamp of the removed messages, or 0.
    removed_time_max_ms: i64,
}

impl Survivors {
    pub(super) fn new(
        numbering: Numbering,
        superseded: RoaringTreemap,
        superseded_for_kafka: Option<RoaringTreemap>,
        has_kafka_readers: bool,
        last: Option<u64>,
    ) -> Survivors {
        Survivors {
            numbering,
            superseded,
            superseded_for_kafka,
            has_kafka_readers,
            last,
            needs_tombstones: false,
            has_whole_batch: false,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.superseded.serialized_size()
            + self.superseded_for_kafka.as_ref().map_or(0, RoaringTreemap::serialized_size)
    }

    /// Returns whether the chosen messages have each key once, as their producers see it.
    pub(super) fn has_unique_keys(&self) -> bool {
        self.superseded_for_kafka.is_none() && !self.has_whole_batch
    }

    /// Decides on the next entry. The caller passes every entry once, in order. With `keeps_tombstones`, the entry's
    /// tombstones are kept like values.
    pub(super) fn choose(
        &mut self,
        part: Part,
        position: Position,
        outline: Outline,
        keeps_tombstones: bool,
    ) -> Result<Choice, InputChanged> {
        let messages = match outline {
            Outline::Messages(messages) => messages,
            Outline::Opaque { time_max_ms } => {
                self.numbering.take(part, position, 0)?;
                self.needs_tombstones = true;
                return Ok(Choice { retained: Some(Retained::Whole), time_max_ms, ..Choice::default() });
            }
        };
        let numbers = self.numbering.take(part, position, messages.len())?;
        let mut choice = Choice::default();
        let mut kept = Vec::new();
        for (message, number) in messages.iter().zip(numbers) {
            let is_old = self.superseded.contains(number);
            let is_old_for_kafka = self.superseded_for_kafka.as_ref().map(|marks| marks.contains(number));
            let is_newest_for_kafka =
                self.has_kafka_readers && message.has_kafka_key && !is_old_for_kafka.unwrap_or(is_old);
            let is_newest = (message.has_key && !is_old) || is_newest_for_kafka;
            let is_tombstone = message.is_tombstone && !(is_newest_for_kafka && message.has_kafka_value);
            let is_last = self.last == Some(number) && !message.is_chunk;
            if is_last || (is_newest && (keeps_tombstones || self.needs_tombstones || !is_tombstone)) {
                self.needs_tombstones |= is_old || is_old_for_kafka == Some(true);
                kept.push(message.index);
                choice.has_tombstone |= is_tombstone;
                choice.time_max_ms = choice.time_max_ms.max(message.timestamp);
            } else {
                choice.removed += 1;
                choice.removed_time_max_ms = choice.removed_time_max_ms.max(message.timestamp);
            }
        }
        if !kept.is_empty() {
            choice.retained = Some(if choice.removed == 0 { Retained::Whole } else { Retained::Only(kept) });
        }
        Ok(choice)
    }

    /// Changes the latest choice, so that its batch keeps all messages. Later tombstones then stay, as behind an opaque entry.
    pub(super) fn keep_whole(&mut self, choice: &mut Choice) {
        self.needs_tombstones = true;
        self.has_whole_batch = true;
        choice.retained = Some(Retained::Whole);
        choice.removed = 0;
        choice.time_max_ms = choice.time_max_ms.max(choice.removed_time_max_ms);
    }

    /// Fails unless the choices were made for the same messages that were marked.
    pub(super) fn finish(mut self) -> Result<(), InputChanged> {
        self.numbering.end_scan()
    }
}
