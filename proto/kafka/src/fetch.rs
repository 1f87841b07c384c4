//! The answer to a Fetch, as slices for a vectored write: stored batches are not copied.

use bytes::{BufMut, Bytes, BytesMut};
use kacrab_protocol::primitives::write_unsigned_varint;

use super::frame::{Header, LENGTH_BYTES, set_length};
use super::{Code, Text, batch};

const FIRST_FLEXIBLE: i16 = 12;

/// A smaller batch is cheaper to copy than to hand to the kernel by itself.
const COPIED_BYTES_MAX: usize = 512;

/// What is answered of one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// As the client spelled it.
    pub topic: Text,
    /// Its number.
    pub index: i32,
    /// `Code::None` when all is well.
    pub error: Code,
    /// The first offset that is stored; -1 with an error.
    pub start: i64,
    /// The next offset to be given; -1 with an error.
    pub end: i64,
    /// Whole batches, each with the offset of its first record.
    pub batches: Vec<(i64, Bytes)>,
}

/// The frame. Partitions of one topic stand together. No fetch session is ever made.
pub fn answer(header: &Header, error: Code, partitions: &[Partition]) -> Vec<Bytes> {
    let version = header.version;
    let mut writer =
        Writer { head: BytesMut::new(), batches: Vec::new(), is_flexible: version >= FIRST_FLEXIBLE };
    header.begin_answer(&mut writer.head);
    // The time for which the client is throttled.
    writer.head.put_i32(0);
    if version >= 7 {
        writer.head.put_i16(error.code());
        writer.head.put_i32(0);
    }
    let topics = || partitions.chunk_by(|one, next| one.topic == next.topic);
    writer.length(topics().count());
    for topic in topics() {
        writer.name(&topic[0].topic);
        writer.length(topic.len());
        topic.iter().for_each(|partition| writer.partition(partition, version));
        writer.end();
    }
    writer.end();
    writer.finish()
}

struct Writer {
    /// All but the large batches.
    head: BytesMut,
    /// Those, each with the place in `head` where it belongs.
    batches: Vec<(usize, Bytes)>,
    is_flexible: bool,
}

impl Writer {
    fn partition(&mut self, partition: &Partition, version: i16) {
        self.head.put_i32(partition.index);
        self.head.put_i16(partition.error.code());
        // High watermark and last stable offset: there are no transactions.
        self.head.put_i64(partition.end);
        self.head.put_i64(partition.end);
        if version >= 5 {
            self.head.put_i64(partition.start);
        }
        // Aborted transactions.
        self.length(0);
        if version >= 11 {
            // No other replica is preferred.
            self.head.put_i32(-1);
        }
        self.length(partition.batches.iter().map(|(_, batch)| batch.len()).sum());
        for (offset, batch) in &partition.batches {
            let rest = batch::place(*offset, batch, &mut self.head);
            match rest.len() <= COPIED_BYTES_MAX {
                true => self.head.put_slice(&rest),
                false => self.batches.push((self.head.len(), rest)),
            }
        }
        self.end();
    }

    fn length(&mut self, length: usize) {
        match self.is_flexible {
            true => write_unsigned_varint(&mut self.head, length as u32 + 1),
            false => self.head.put_u32(length as u32),
        }
    }

    fn name(&mut self, name: &Text) {
        match self.is_flexible {
            true => self.length(name.as_bytes().len()),
            false => self.head.put_u16(name.as_bytes().len() as u16),
        }
        self.head.put_slice(name.as_bytes());
    }

    /// No tagged fields.
    fn end(&mut self) {
        if self.is_flexible {
            self.head.put_u8(0);
        }
    }

    fn finish(mut self) -> Vec<Bytes> {
        let batch_bytes: usize = self.batches.iter().map(|(_, batch)| batch.len()).sum();
        let length = self.head.len() - LENGTH_BYTES + batch_bytes;
        set_length(&mut self.head, length);
        let (head, mut slices, mut from) = (self.head.freeze(), Vec::new(), 0);
        for (at, batch) in self.batches {
            slices.extend([head.slice(from..at), batch]);
            from = at;
        }
        slices.extend((from < head.len()).then(|| head.slice(from..)));
        slices
    }
}

#[cfg(test)]
mod tests {
    use kacrab_protocol::generated::fetch_response::{
        FetchResponseData, FetchableTopicResponse, PartitionData,
    };

    use super::*;
    use crate::record::Record;
    use crate::{Api, text};

    #[test]
    fn every_version_is_written_as_the_crate_writes_it_and_no_large_batch_is_copied() {
        let of =
            |bytes| batch::build(&[Record { value: Some(vec![7; bytes].into()), ..Record::default() }], 0);
        let (small, large) = (of(1), of(5_000));
        let partition = |topic: &str, index, batches| Partition {
            topic: text(topic),
            index,
            error: Code::None,
            start: 3,
            end: 43,
            batches,
        };
        let partitions = [
            partition("a", 0, vec![(41, large.clone()), (42, small)]),
            Partition { error: Code::OffsetOutOfRange, ..partition("a", 2, Vec::new()) },
            partition("b", 1, vec![(42, large.clone())]),
        ];
        let data = |partition: &Partition| {
            let placed = partition
                .batches
                .iter()
                .flat_map(|(offset, batch)| [&offset.to_be_bytes(), &batch[8..]].concat());
            PartitionData {
                partition_index: partition.index,
                error_code: partition.error.code(),
                high_watermark: 43,
                last_stable_offset: 43,
                log_start_offset: 3,
                aborted_transactions: Some(Vec::new()),
                records: Some(placed.collect()),
                ..Default::default()
            }
        };
        let topic = |of: &[Partition]| FetchableTopicResponse {
            topic: of[0].topic.clone(),
            partitions: of.iter().map(data).collect(),
            ..Default::default()
        };
        let response = FetchResponseData {
            responses: vec![topic(&partitions[..2]), topic(&partitions[2..])],
            ..Default::default()
        };
        for version in 4..=12 {
            let header = Header { api: Api::Fetch, version, correlation_id: 7, client_id: Text::default() };
            let mut expected = BytesMut::new();
            header.answer(&mut expected, |out, version| response.write(out, version)).unwrap();
            let slices = answer(&header, Code::None, &partitions);
            assert!(slices.concat() == expected, "version {version}");
            assert_eq!(
                slices.iter().filter(|slice| large.as_ptr_range().contains(&slice.as_ptr())).count(),
                2
            );
        }
    }
}
