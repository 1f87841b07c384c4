//! Packs the records of a batch that cannot be stored whole into new batches. No IO.
//!
//! A topic's log holds only batches with a record for every offset. A batch that compaction has thinned, that starts before
//! the mirror's end, or that is too large, is therefore split.

use bytes::Bytes;
use magnetar_broker_message::{Entry, Expansion, Format, conversion};
use magnetar_broker_topic::BATCH_BYTES_MAX;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_kafka::batch;
use magnetar_proto_kafka::fetched::Committed;
use magnetar_proto_kafka::record::Record;

/// Size from which a new batch takes no further record.
const PACKED_BYTES: usize = 512 << 10;

/// A record with its offset. Its own `offset_delta` is zero, so that records of different batches can be compared.
pub(super) type Placed = (u64, Record);

pub(super) fn can_be_stored_whole(found: &Committed, from: u64) -> bool {
    found.first >= from
        && found.batch.len() <= BATCH_BYTES_MAX
        && u64::from(batch::record_count(&found.batch)) == found.end - found.first
}

/// Returns the records of a stored entry. The result is empty for a gap, and for a batch that is damaged or too large.
pub(super) fn of_entry(entry: &Entry, expansion: &mut Expansion) -> Vec<Placed> {
    let records = conversion::records_within(entry, expansion).into_iter();
    records
        .map(|record| (entry.index + u64::from(record.offset_delta), Record { offset_delta: 0, ..record }))
        .collect()
}

/// Returns the records of a fetched batch. The result is empty if the batch is damaged or too large.
pub(super) fn of_batch(found: &Committed, expansion: &mut Expansion) -> Vec<Placed> {
    let entry = Entry::new(Position::new(LedgerId(0), EntryId(0)), found.batch.clone(), Default::default());
    of_entry(&Entry { format: Format::Kafka, index: found.first, ..entry }, expansion)
}

/// Returns uncompressed batches of consecutive records, each with its first offset. If `is_append_time` is set, the records
/// share a timestamp of the type LogAppendTime.
pub(super) fn pack(records: impl IntoIterator<Item = Placed>, is_append_time: bool) -> Vec<(u64, Bytes)> {
    let mut records = records.into_iter().peekable();
    let mut batches = Vec::new();
    while let Some((first, record)) = records.next() {
        let mut bytes = record.bytes_max();
        let mut run = vec![record];
        while let Some((_, record)) = records.next_if(|(offset, record)| {
            *offset == first + run.len() as u64 && bytes + record.bytes_max() <= PACKED_BYTES
        }) {
            bytes += record.bytes_max();
            run.push(Record { offset_delta: run.len() as u32, ..record });
        }
        let built = batch::build(&run, run.len() as u32 - 1);
        batches.push((
            first,
            if is_append_time { batch::with_append_time(&built, run[0].timestamp) } else { built },
        ));
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thinned_batch_becomes_whole_batches_with_the_same_records_at_the_same_offsets() {
        let record = |(offset_delta, bytes)| Record {
            offset_delta,
            timestamp: 5,
            value: Some(vec![7; bytes].into()),
            ..Record::default()
        };
        let kept = [(1, 1), (2, 1), (5, PACKED_BYTES), (6, 1)].map(record);
        let thinned = Committed { first: 100, end: 109, batch: batch::build(&kept, 8) };
        assert!(!can_be_stored_whole(&thinned, 0));
        let records = of_batch(&thinned, &mut Expansion::largest());
        let whole = |(first, batch): (u64, Bytes)| Committed {
            first,
            end: first + u64::from(batch::verify(&batch).unwrap().count),
            batch,
        };
        let packed = Vec::from_iter(pack(records.clone(), false).into_iter().map(whole));
        assert_eq!(
            Vec::from_iter(packed.iter().map(|found| found.first..found.end)),
            [101..103, 105..106, 106..107]
        );
        assert_eq!(
            Vec::from_iter(packed.iter().flat_map(|found| of_batch(found, &mut Expansion::largest()))),
            records
        );
        for (_, batch) in pack(records, true) {
            let header = batch::verify(&batch).unwrap();
            assert_eq!((header.is_append_time, header.max_timestamp), (true, 5));
        }
    }
}
