//! Tracks the last batches of each of Kafka's idempotent producers, so that a resent batch is not stored
//! twice. This module does no IO.

use std::cmp::Reverse;
use std::collections::HashMap;

use bytes::Bytes;
use magnetar_proto_kafka_batch::batch::{Header, Sequence};
use prost::Message;

use crate::transactions::ProducerEpoch;

/// Number of recent batches remembered per producer. An idempotent Kafka producer has at most this many in
/// flight.
const BATCHES_KEPT: usize = 5;

/// Maximum number of idempotent producers remembered per topic. The longest idle are evicted first. A
/// snapshot of this many stays below 1 MiB.
const PRODUCERS_MAX: usize = 4_096;
const PRODUCER_BYTES_MAX: usize = 160;

const FORGOTTEN_AFTER_MS: u64 = 24 * 60 * 60 * 1_000;

/// The reason why a batch of an idempotent producer is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SequenceError {
    #[error(
        "batch sequence number {found} is out of order; the producer's next sequence number is {expected}"
    )]
    OutOfOrder { expected: i32, found: i32 },
    #[error("the batch's producer epoch is stale; the producer has since written with a newer epoch")]
    StaleEpoch,
}

/// The state of a topic's idempotent producers. Its protobuf encoding is the snapshot format.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Producers {
    #[prost(map = "int64, message", tag = "1")]
    pub(super) by_id: HashMap<i64, Producer>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Producer {
    #[prost(int32, tag = "1")]
    pub(super) epoch: i32,
    #[prost(uint64, tag = "2")]
    pub(super) last_ms: u64,
    /// The most recent batches of the current epoch, oldest first.
    #[prost(message, repeated, tag = "3")]
    pub(super) batches: Vec<Batch>,
    /// Whether later batches may have been deleted, so that the next sequence number is unknown.
    #[prost(bool, tag = "4")]
    pub(super) may_be_outdated: bool,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Batch {
    #[prost(int32, tag = "1")]
    pub(super) sequence: i32,
    #[prost(uint32, tag = "2")]
    pub(super) count: u32,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    /// Whether the producer's batches just before this one were deleted and are forgotten.
    #[prost(bool, tag = "4")]
    pub(super) follows_gap: bool,
}

/// Returns the sequence number that follows a producer's batches.
fn next_sequence(batches: &[Batch]) -> i32 {
    batches.last().map_or(0, |last| last.sequence.wrapping_add_unsigned(last.count) & i32::MAX)
}

impl Producers {
    /// Checks a batch's epoch and sequence number. If the batch is a duplicate, returns the first index of
    /// the original. An unknown producer may start at any sequence number, because it may have been evicted.
    pub(super) fn check(&self, header: &Header) -> Result<Option<u64>, SequenceError> {
        let Some(sequence) = header.sequence else { return Ok(None) };
        let Some(known) = self.by_id.get(&sequence.producer_id) else { return Ok(None) };
        let batches = match i32::from(sequence.epoch).cmp(&known.epoch) {
            std::cmp::Ordering::Less => return Err(SequenceError::StaleEpoch),
            std::cmp::Ordering::Equal => &known.batches[..],
            std::cmp::Ordering::Greater => &[],
        };
        let repeated =
            batches.iter().find(|batch| (batch.sequence, batch.count) == (sequence.first, header.count));
        let expected = next_sequence(batches);
        // A client fails for good if its retry is refused, so a batch that may be forgotten is stored again.
        let may_be_forgotten = known.may_be_outdated
            || batches.iter().any(|batch| batch.follows_gap && sequence.first < batch.sequence);
        match repeated {
            None if sequence.first != expected && !may_be_forgotten => {
                Err(SequenceError::OutOfOrder { expected, found: sequence.first })
            }
            repeated => Ok(repeated.map(|batch| batch.index)),
        }
    }

    /// Forgets the batches before an index, and the producers that have no others.
    pub(super) fn forget_before(&mut self, index: u64) {
        self.by_id.retain(|_, producer| {
            producer.batches.retain(|batch| batch.index >= index);
            !producer.batches.is_empty()
        });
    }

    /// Returns whether the producer of a batch has stored nothing from this index on.
    pub(super) fn is_idle_since(&self, header: &Header, index: u64) -> bool {
        let known = header.sequence.and_then(|sequence| self.by_id.get(&sequence.producer_id));
        known.is_some_and(|known| known.batches.iter().all(|batch| batch.index < index))
    }

    /// Makes room for the producer of a batch. `unstable_from` is the first index of the oldest open transaction.
    pub(super) fn make_room(&mut self, header: &Header, unstable_from: Option<u64>) {
        let is_new = |sequence: Sequence| !self.by_id.contains_key(&sequence.producer_id);
        if self.by_id.len() >= PRODUCERS_MAX && header.sequence.is_some_and(is_new) {
            self.evict_oldest(unstable_from);
        }
    }

    /// Records that a batch was appended at `index`.
    pub(super) fn note(&mut self, header: &Header, index: u64, now_ms: u64) {
        let Some(sequence) = header.sequence else { return };
        // A replay does not know the open transactions, so it treats all of them as open.
        self.make_room(header, Some(0));
        let known = self.by_id.entry(sequence.producer_id).or_default();
        let kept = if known.epoch == i32::from(sequence.epoch) { BATCHES_KEPT - 1 } else { 0 };
        known.batches.drain(..known.batches.len().saturating_sub(kept));
        if sequence.first != next_sequence(&known.batches) {
            // A producer that has gone back to a forgotten batch sends the later ones again too.
            known.batches.retain(|batch| batch.sequence < sequence.first);
        }
        known.batches.push(Batch {
            sequence: sequence.first,
            count: header.count,
            index,
            follows_gap: false,
        });
        known.epoch = sequence.epoch.into();
        known.last_ms = now_ms;
        known.may_be_outdated = false;
    }

    /// Records that a replay has skipped deleted entries, which any of the producers may have written.
    pub(super) fn note_gap(&mut self) {
        for producer in self.by_id.values_mut() {
            producer.may_be_outdated = true;
        }
    }

    /// Records a batch like [`Self::note`], in a replay that has skipped deleted entries.
    pub(super) fn note_after_gap(&mut self, header: &Header, index: u64, now_ms: u64) {
        self.note(header, index, now_ms);
        let known = header.sequence.and_then(|sequence| self.by_id.get_mut(&sequence.producer_id));
        if let Some((last, earlier)) = known.and_then(|known| known.batches.split_last_mut()) {
            last.follows_gap = last.sequence != next_sequence(earlier);
        }
    }

    /// Takes the state of each producer that `newer` knows, and keeps the others.
    pub(super) fn update_from(&mut self, newer: Producers) {
        self.by_id.extend(newer.by_id);
        if self.by_id.len() > PRODUCERS_MAX {
            self.evict_oldest(Some(0));
        }
    }

    /// Evicts the least recently active eighth of the producers, so that evictions are rare. Those that may have an open
    /// transaction are evicted last.
    fn evict_oldest(&mut self, unstable_from: Option<u64>) {
        let rank = |id: &i64, producer: &Producer| {
            let last_index = producer.batches.last().map(|batch| batch.index);
            (
                id & ProducerEpoch::ID_FLAG != 0 && unstable_from.is_some() && last_index >= unstable_from,
                last_index,
            )
        };
        let mut ranks = Vec::from_iter(self.by_id.iter().map(|(id, producer)| rank(id, producer)));
        let (_, &mut lowest_kept, _) = ranks.select_nth_unstable(PRODUCERS_MAX / 8);
        self.by_id.retain(|id, producer| rank(id, producer) >= lowest_kept);
    }

    /// Evicts the producers that have been idle for a day, and encodes the others as a snapshot.
    pub(super) fn snapshot(&mut self, now_ms: u64) -> Bytes {
        self.by_id.retain(|_, producer| now_ms.saturating_sub(producer.last_ms) < FORGOTTEN_AFTER_MS);
        self.encode_to_vec().into()
    }

    /// Returns the state without the batches from index `end` on, which may never become durable.
    pub(super) fn durable(&self, end: u64, now_ms: u64) -> Producers {
        let durable = |(id, producer): (&i64, &Producer)| {
            let batches = Vec::from_iter(producer.batches.iter().copied().filter(|batch| batch.index < end));
            let is_known = now_ms.saturating_sub(producer.last_ms) < FORGOTTEN_AFTER_MS;
            (is_known && !batches.is_empty()).then_some((*id, Producer { batches, ..*producer }))
        };
        Producers { by_id: self.by_id.iter().filter_map(durable).collect() }
    }

    /// Returns the `count` producers that wrote last.
    pub(super) fn most_recent(self, count: usize) -> Producers {
        let mut all = Vec::from_iter(self.by_id);
        all.sort_unstable_by_key(|(_, producer)| Reverse(producer.batches.last().map(|batch| batch.index)));
        Producers { by_id: all.into_iter().take(count).collect() }
    }

    /// Returns an upper bound for the size of a snapshot.
    pub(super) fn bytes_max(&self) -> usize {
        self.by_id.len() * PRODUCER_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_kafka_batch::batch::Codec;

    use super::*;

    fn batch(producer_id: i64, epoch: i16, first: i32) -> Header {
        let sequence = Some(Sequence { producer_id, epoch, first });
        Header {
            codec: Codec::None,
            is_append_time: false,
            base_timestamp: 0,
            max_timestamp: 0,
            sequence,
            count: 2,
        }
    }

    #[test]
    fn a_batch_follows_its_producers_last_one_or_repeats_one_of_five() {
        let mut producers = Producers::default();
        for number in 0..6 {
            producers.note(&batch(1, 3, number * 2), 100 + number as u64, 0);
        }
        producers.note(&batch(2, 0, i32::MAX), 7, 0);
        let producers = Producers::decode(producers.snapshot(0)).unwrap();
        let gap = |expected, found| Err(SequenceError::OutOfOrder { expected, found });
        let cases = [
            (batch(1, 3, 12), Ok(None)),
            (batch(1, 3, 10), Ok(Some(105))),
            (batch(1, 3, 2), Ok(Some(101))),
            (batch(1, 3, 0), gap(12, 0)),
            (batch(1, 3, 14), gap(12, 14)),
            (batch(1, 4, 0), Ok(None)),
            (batch(1, 4, 10), gap(0, 10)),
            (batch(1, 2, 12), Err(SequenceError::StaleEpoch)),
            (batch(2, 0, 1), Ok(None)),
            (batch(9, 0, 77), Ok(None)),
        ];
        for (header, expected) in cases {
            assert_eq!(producers.check(&header), expected, "{:?}", header.sequence);
        }
    }

    #[test]
    fn after_a_gap_a_producer_may_skip_sequence_numbers_once() {
        let mut producers = Producers::default();
        producers.note(&batch(1, 3, 0), 10, 0);
        producers.note_gap();
        let mut producers = Producers::decode(producers.snapshot(0)).unwrap();
        assert_eq!(producers.check(&batch(1, 3, 0)), Ok(Some(10)));
        assert_eq!(producers.check(&batch(1, 2, 8)), Err(SequenceError::StaleEpoch));
        assert_eq!(producers.check(&batch(1, 3, 8)), Ok(None));
        producers.note(&batch(1, 3, 8), 30, 0);
        let out_of_order = SequenceError::OutOfOrder { expected: 10, found: 12 };
        assert_eq!(producers.check(&batch(1, 3, 12)), Err(out_of_order));
    }

    #[test]
    fn a_producer_may_go_back_to_a_forgotten_batch_but_not_skip_ahead() {
        let mut producers = Producers::default();
        producers.note_after_gap(&batch(1, 0, 4), 10, 0);
        assert!(producers.check(&batch(1, 0, 8)).is_err());
        for first in [2, 4, 6] {
            assert_eq!(producers.check(&batch(1, 0, first)), Ok(None));
            producers.note(&batch(1, 0, first), 20 + first as u64, 0);
        }
        assert!(producers.check(&batch(1, 0, 0)).is_err());
    }

    #[test]
    fn a_batch_that_is_not_durable_is_not_saved_as_stored() {
        let mut producers = Producers::default();
        producers.note(&batch(1, 0, 0), 10, 0);
        producers.note(&batch(1, 0, 2), 12, 0);
        let saved = producers.durable(12, 0);
        assert_eq!([0, 2].map(|first| saved.check(&batch(1, 0, first))), [Ok(Some(10)), Ok(None)]);
    }

    #[test]
    fn the_longest_idle_producers_are_evicted_first() {
        let mut producers = Producers::default();
        let last = 3 * PRODUCERS_MAX as i64;
        for id in 0..=last {
            for number in 0..5 {
                producers.note(&batch(i64::MAX - id, 0, i32::MAX - number), (1 << 62) + id as u64, 1 << 41);
            }
        }
        assert!(
            producers.by_id.len() <= PRODUCERS_MAX && producers.by_id.contains_key(&(i64::MAX - last + 1))
        );
        assert!(producers.snapshot(1 << 41).len() <= producers.bytes_max());
        assert!(producers.snapshot((1 << 41) + FORGOTTEN_AFTER_MS).is_empty());
    }

    #[test]
    fn a_producer_with_an_open_transaction_outlasts_any_number_of_idempotent_ones() {
        let mut producers = Producers::default();
        let transactional = batch(ProducerEpoch::ID_FLAG, 0, 0);
        producers.note(&transactional, 5, 0);
        for id in 0..2 * PRODUCERS_MAX as i64 {
            producers.make_room(&batch(id, 0, 0), Some(5));
            producers.note(&batch(id, 0, 0), 10 + 2 * id as u64, 0);
        }
        assert_eq!(producers.check(&transactional), Ok(Some(5)));
        assert!(producers.by_id.len() <= PRODUCERS_MAX);
    }
}
