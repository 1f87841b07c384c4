//! Encodes a Fetch response as slices for a vectored write, so that large stored batches are not copied.

mod request;

use bytes::{BufMut, Bytes, BytesMut};
use kacrab_protocol::primitives::write_unsigned_varint;

pub use self::request::{Request, RequestedPartition, Topic, read};
use super::frame::{Header, LENGTH_BYTES, set_length};
use super::{Code, Text, batch};

const FIRST_FLEXIBLE: i16 = 12;

/// Maximum size of a batch that is copied into the response buffer. Copying a small batch is cheaper than
/// writing it as a separate slice.
const COPIED_BYTES_MAX: usize = 512;

/// Maximum size of a partition's part of a response, without its batches.
const PARTITION_BYTES_MAX: usize = 48;

/// The part of a Fetch response for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The topic name, exactly as the client sent it.
    pub topic: Text,
    /// The index of the partition within its topic.
    pub index: i32,
    /// The partition's error code, which is `Code::None` on success.
    pub error: Code,
    /// The log start offset, or -1 if there is an error.
    pub start: i64,
    /// The high watermark, which is the next offset to be assigned, or -1 if there is an error.
    pub end: i64,
    /// The complete record batches, each with its base offset.
    pub batches: Vec<(i64, Bytes)>,
}

/// Encodes a complete Fetch response frame. The partitions of each topic must be adjacent in `partitions`.
/// The response belongs to no fetch session.
pub fn answer(header: &Header, error: Code, partitions: &[Partition]) -> Vec<Bytes> {
    answer_in_session(header, error, 0, partitions, partitions.iter().map(|partition| partition.end))
}

/// Encodes a response like [`answer`], in a fetch session unless `session_id` is 0. `stable` yields the last stable offset
/// of each partition.
pub fn answer_in_session(
    header: &Header,
    error: Code,
    session_id: i32,
    partitions: &[Partition],
    mut stable: impl Iterator<Item = i64>,
) -> Vec<Bytes> {
    let version = header.version;
    // The further space is for the header, a name and the offsets of some batches.
    let head = BytesMut::with_capacity(partitions.len() * PARTITION_BYTES_MAX + 256);
    let mut writer = Writer { head, batches: Vec::new(), is_flexible: version >= FIRST_FLEXIBLE };
    header.begin_response(&mut writer.head);
    // The throttle time is always 0.
    writer.head.put_i32(0);
    if version >= 7 {
        writer.head.put_i16(error.code());
        writer.head.put_i32(session_id);
    }
    let topics = || partitions.chunk_by(|one, next| one.topic == next.topic);
    writer.length(topics().count());
    for topic in topics() {
        writer.name(&topic[0].topic);
        writer.length(topic.len());
        for (partition, stable) in topic.iter().zip(&mut stable) {
            writer.partition(partition, stable, version);
        }
        writer.end();
    }
    writer.end();
    writer.finish()
}

/// Joins batches, each with its base offset, into the records of a ShareFetch response.
pub fn joined(batches: &[(i64, Bytes)]) -> Bytes {
    let mut out = BytesMut::with_capacity(batches.iter().map(|(_, batch)| batch.len()).sum());
    for (offset, batch) in batches {
        let rest = batch::place(*offset, batch, &mut out);
        out.put_slice(&rest);
    }
    out.freeze()
}

struct Writer {
    /// The encoded response, excluding the large batches.
    head: BytesMut,
    /// The large batches, each with the position in `head` at which it is inserted.
    batches: Vec<(usize, Bytes)>,
    is_flexible: bool,
}

impl Writer {
    fn partition(&mut self, partition: &Partition, stable: i64, version: i16) {
        // A response can have thousands of partitions, and each write to `head` is a call that checks its capacity.
        let mut fields = [0; PARTITION_BYTES_MAX];
        let mut rest = &mut fields[..];
        rest.put_i32(partition.index);
        rest.put_i16(partition.error.code());
        rest.put_i64(partition.end);
        rest.put_i64(stable);
        if version >= 5 {
            rest.put_i64(partition.start);
        }
        // The list of aborted transactions is empty, because the broker leaves their records out.
        if self.is_flexible {
            rest.put_u8(1)
        } else {
            rest.put_u32(0)
        }
        if version >= 11 {
            // The value -1 means that there is no preferred read replica.
            rest.put_i32(-1);
        }
        let length = PARTITION_BYTES_MAX - rest.len();
        self.head.extend_from_slice(&fields[..length]);
        self.length(partition.batches.iter().map(|(_, batch)| batch.len()).sum());
        for (offset, batch) in &partition.batches {
            let rest = batch::place(*offset, batch, &mut self.head);
            if rest.len() <= COPIED_BYTES_MAX {
                self.head.put_slice(&rest)
            } else {
                self.batches.push((self.head.len(), rest))
            }
        }
        self.end();
    }

    fn length(&mut self, length: usize) {
        if self.is_flexible {
            write_unsigned_varint(&mut self.head, length as u32 + 1)
        } else {
            self.head.put_u32(length as u32)
        }
    }

    fn name(&mut self, name: &Text) {
        if self.is_flexible {
            self.length(name.as_bytes().len())
        } else {
            self.head.put_u16(name.as_bytes().len() as u16)
        }
        self.head.put_slice(name.as_bytes());
    }

    /// Ends a structure by writing an empty list of tagged fields, if the version has them.
    fn end(&mut self) {
        if self.is_flexible {
            self.head.put_u8(0);
        }
    }

    fn finish(mut self) -> Vec<Bytes> {
        let batch_bytes: usize = self.batches.iter().map(|(_, batch)| batch.len()).sum();
        let length = self.head.len() - LENGTH_BYTES + batch_bytes;
        set_length(&mut self.head, length);
        let head = self.head.freeze();
        let mut slices = Vec::with_capacity(2 * self.batches.len() + 1);
        let mut from = 0;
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
        let small = of(1);
        let large = of(5_000);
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
