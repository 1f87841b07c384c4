//! Decodes Produce requests without copying their batches. A request can be 100 MB, so the decoder's memory
//! depends only on the number of partitions, which is limited.

use bytes::Bytes;
use kacrab_protocol as wire;

use super::frame::{RequestError, skip_tagged_fields};
use super::{ProtocolError, Text};

const FIRST_FLEXIBLE: i16 = 9;

/// A decoded Produce request, without its transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Produce {
    /// The `acks` setting of the producer. 0 means that the client expects no response.
    pub acks: i16,
    /// The time in milliseconds for which the client waits for the response.
    pub timeout_ms: i32,
    /// The data for each partition, in request order.
    pub partitions: Vec<Partition>,
}

/// The part of a Produce request for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// The topic name, exactly as the client sent it.
    pub topic: Text,
    /// The index of the partition within its topic.
    pub index: i32,
    /// The record batch, not yet verified. It shares the frame's memory.
    pub batch: Bytes,
}

/// Decodes the body of a Produce request. Fails if the request has more than `partitions_max` partitions.
pub fn read(mut body: Bytes, version: i16, partitions_max: usize) -> Result<Produce, RequestError> {
    let body = &mut body;
    let is_flexible = version >= FIRST_FLEXIBLE;
    let end = |body: &mut Bytes| if is_flexible { skip_tagged_fields(body) } else { Ok(()) };
    let mut produce = head(body, is_flexible)?;
    for _ in 0..length(body, is_flexible)? {
        let topic = name(body, is_flexible)?;
        for _ in 0..length(body, is_flexible)? {
            if produce.partitions.len() == partitions_max {
                return Err(RequestError::TooMany(partitions_max));
            }
            produce.partitions.push(partition(&topic, body, is_flexible)?);
            end(body)?;
        }
        end(body)?;
    }
    end(body)?;
    Ok(produce)
}

/// Reads the name of the first topic from the beginning of a request's body. The rest of the body may be missing.
pub fn first_topic(mut body: Bytes, version: i16) -> Option<Text> {
    let is_flexible = version >= FIRST_FLEXIBLE;
    head(&mut body, is_flexible).ok()?;
    length(&mut body, is_flexible).ok().filter(|topics| *topics > 0)?;
    name(&mut body, is_flexible).ok()
}

/// Reads the transactional id from the body of a Produce request, if it has one.
pub fn transactional_id(body: &Bytes, version: i16) -> Option<Text> {
    nullable_name(&mut body.clone(), version >= FIRST_FLEXIBLE).ok()?
}

fn nullable_name(body: &mut Bytes, is_flexible: bool) -> Result<Option<Text>, ProtocolError> {
    Ok(if is_flexible {
        wire::read_compact_nullable_string(body)?
    } else {
        wire::read_nullable_string(body)?
    })
}

fn head(body: &mut Bytes, is_flexible: bool) -> Result<Produce, ProtocolError> {
    let _transactional_id = nullable_name(body, is_flexible)?;
    Ok(Produce { acks: wire::read_i16(body)?, timeout_ms: wire::read_i32(body)?, partitions: Vec::new() })
}

pub(super) fn length(body: &mut Bytes, is_flexible: bool) -> Result<i32, ProtocolError> {
    Ok(if is_flexible { wire::read_compact_array_length(body)? } else { wire::read_array_length(body)? })
}

pub(super) fn name(body: &mut Bytes, is_flexible: bool) -> Result<Text, ProtocolError> {
    Ok(if is_flexible { wire::read_compact_string(body)? } else { wire::read_string(body)? })
}

fn partition(topic: &Text, body: &mut Bytes, is_flexible: bool) -> Result<Partition, ProtocolError> {
    let index = wire::read_i32(body)?;
    let batch =
        if is_flexible { wire::read_compact_nullable_bytes(body)? } else { wire::read_nullable_bytes(body)? };
    Ok(Partition { topic: topic.clone(), index, batch: batch.unwrap_or_default() })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;
    use wire::generated::produce_request::{PartitionProduceData, ProduceRequestData, TopicProduceData};

    use super::*;
    use crate::text;

    #[test]
    fn every_version_is_read_as_the_crate_writes_it_up_to_the_limit() {
        let batch = Bytes::from_static(b"batch");
        let partition =
            |index| PartitionProduceData { index, records: Some(batch.clone()), ..Default::default() };
        let topic = |name: &str, partition_data| TopicProduceData {
            name: text(name),
            partition_data,
            ..Default::default()
        };
        let topic_data = vec![topic("a", vec![partition(3), partition(1)]), topic("b", vec![partition(0)])];
        let request = ProduceRequestData { acks: -1, timeout_ms: 9, topic_data, ..Default::default() };
        let partitions = [("a", 3), ("a", 1), ("b", 0)].map(|(name, index)| Partition {
            topic: text(name),
            index,
            batch: batch.clone(),
        });
        for version in 3..=12 {
            let mut body = BytesMut::new();
            request.write(&mut body, version).unwrap();
            let expected = Produce { acks: -1, timeout_ms: 9, partitions: partitions.to_vec() };
            assert_eq!(read(body.clone().freeze(), version, 3).unwrap(), expected);
            assert_eq!(first_topic(Bytes::copy_from_slice(&body[..20]), version), Some(text("a")));
            assert!(matches!(read(body.freeze(), version, 2), Err(RequestError::TooMany(2))));
        }
    }

    proptest! {
        #[test]
        fn any_bytes_give_a_request_or_an_error(bytes: Vec<u8>, version in 3_i16..=12) {
            let _ = read(bytes.into(), version, 10);
        }
    }
}
