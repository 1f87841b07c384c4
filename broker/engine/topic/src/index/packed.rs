//! Encodes the state of idempotent producers for a topic's metadata record, in less space than a snapshot takes.
//!
//! The first byte is the version. Each producer follows as variable-length integers, most of which are differences from
//! the value before. This module does no IO.

use bytes::Buf;
use prost::encoding::{decode_varint, encode_varint};

use super::idempotence::{Batch, Producer, Producers};

const VERSION: u8 = 1;

/// The values from which the next differences count.
#[derive(Default)]
struct Previous {
    id: i64,
    last_ms: i64,
    index: i64,
    next_sequence: i64,
}

/// Stores the difference so that a small negative one is short too.
fn put_difference(out: &mut Vec<u8>, value: i64, previous: &mut i64) {
    let difference = value.wrapping_sub(*previous);
    encode_varint(((difference << 1) ^ (difference >> 63)).cast_unsigned(), out);
    *previous = value;
}

fn take_difference(input: &mut &[u8], previous: &mut i64) -> Option<i64> {
    let number = decode_varint(input).ok()?;
    let difference = (number >> 1).cast_signed() ^ -(number & 1).cast_signed();
    *previous = previous.wrapping_add(difference);
    Some(*previous)
}

fn put_with_flag(out: &mut Vec<u8>, value: u32, flag: bool) {
    encode_varint(u64::from(value) << 1 | u64::from(flag), out);
}

fn take_with_flag(input: &mut &[u8]) -> Option<(u32, bool)> {
    let number = decode_varint(input).ok()?;
    Some((u32::try_from(number >> 1).ok()?, number & 1 == 1))
}

pub(super) fn encode(producers: &Producers) -> Vec<u8> {
    let mut sorted = Vec::from_iter(&producers.by_id);
    sorted.sort_unstable_by_key(|(id, _)| **id);
    let mut out = vec![VERSION];
    let mut previous = Previous::default();
    for (id, producer) in sorted {
        put_difference(&mut out, *id, &mut previous.id);
        put_difference(&mut out, producer.last_ms.cast_signed(), &mut previous.last_ms);
        put_with_flag(&mut out, producer.epoch.cast_unsigned(), producer.may_be_outdated);
        encode_varint(producer.batches.len() as u64, &mut out);
        previous.next_sequence = 0;
        for batch in &producer.batches {
            put_difference(&mut out, batch.sequence.into(), &mut previous.next_sequence);
            put_difference(&mut out, batch.index.cast_signed(), &mut previous.index);
            put_with_flag(&mut out, batch.count, batch.follows_gap);
            previous.next_sequence += i64::from(batch.count);
        }
    }
    out
}

/// Returns `None` if the bytes are damaged or have a later version.
pub(super) fn decode(bytes: &[u8]) -> Option<Producers> {
    let input = &mut bytes.strip_prefix(&[VERSION])?;
    let mut producers = Producers::default();
    let mut previous = Previous::default();
    while input.has_remaining() {
        let id = take_difference(input, &mut previous.id)?;
        let last_ms = take_difference(input, &mut previous.last_ms)?.cast_unsigned();
        let (epoch, may_be_outdated) = take_with_flag(input)?;
        let mut batches = Vec::new();
        previous.next_sequence = 0;
        for _ in 0..decode_varint(input).ok()? {
            let sequence = i32::try_from(take_difference(input, &mut previous.next_sequence)?).ok()?;
            let index = take_difference(input, &mut previous.index)?.cast_unsigned();
            let (count, follows_gap) = take_with_flag(input)?;
            previous.next_sequence += i64::from(count);
            batches.push(Batch { sequence, count, index, follows_gap });
        }
        producers
            .by_id
            .insert(id, Producer { epoch: epoch.cast_signed(), last_ms, batches, may_be_outdated });
    }
    Some(producers)
}

#[cfg(test)]
mod tests {
    use proptest::collection::{hash_map, vec};
    use proptest::prelude::*;

    use super::*;

    fn producer() -> impl Strategy<Value = Producer> {
        let batch = any::<(i32, u32, u64, bool)>().prop_map(|(sequence, count, index, follows_gap)| Batch {
            sequence,
            count,
            index,
            follows_gap,
        });
        (any::<(i32, u64, bool)>(), vec(batch, 0..6)).prop_map(
            |((epoch, last_ms, may_be_outdated), batches)| Producer {
                epoch,
                last_ms,
                batches,
                may_be_outdated,
            },
        )
    }

    proptest! {
        #[test]
        fn any_state_survives_encoding(by_id in hash_map(any::<i64>(), producer(), 0..8)) {
            let producers = Producers { by_id };
            prop_assert_eq!(decode(&encode(&producers)), Some(producers));
        }

        #[test]
        fn bytes_of_another_version_are_refused(version in 2..=u8::MAX, rest in vec(any::<u8>(), 0..40)) {
            prop_assert_eq!(decode(&[&[version], &rest[..]].concat()), None);
        }
    }

    #[test]
    fn a_busy_producer_takes_less_than_36_bytes() {
        let producer = |id: i64| {
            let batch = |number: i64| Batch {
                sequence: 1_000_000 + 10 * number as i32,
                count: 10,
                index: (1 << 32) + (40_960 * number + 10 * (id * 7_919 % 4_096)) as u64,
                follows_gap: false,
            };
            let last_ms = (1 << 40) + (id * 7_919 % 4_096) as u64;
            (id, Producer { epoch: 0, last_ms, batches: (0..5).map(batch).collect(), may_be_outdated: false })
        };
        let bytes = encode(&Producers { by_id: (0..4_096).map(producer).collect() }).len();
        assert!(bytes < 36 * 4_096, "{bytes}");
    }
}
