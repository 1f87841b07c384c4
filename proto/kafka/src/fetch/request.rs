//! Decodes Fetch requests. A client without a fetch session lists all its partitions in each one, hundreds of times a
//! second, so a partition's fields are read after one check of their length.

use bytes::{Buf, Bytes};
use kacrab_protocol as wire;

use super::FIRST_FLEXIBLE;
use crate::frame::{RequestError, skip_tagged_fields};
use crate::produce::{length, name};
use crate::{ProtocolError, Text};

/// The first version with fetch sessions.
const FIRST_WITH_SESSIONS: i16 = 7;
const FIRST_WITH_RACK: i16 = 11;

/// A decoded Fetch request, without the fields that only Kafka's own replicas use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The time in milliseconds for which the broker may wait for `min_bytes`.
    pub max_wait_ms: i32,
    /// The size of the batches from which the broker responds without waiting.
    pub min_bytes: i32,
    /// The limit on the size of all batches in the response.
    pub max_bytes: i32,
    /// 0 for `read_uncommitted`, and 1 for `read_committed`.
    pub isolation_level: i8,
    /// The id of the fetch session, or 0 if there is none.
    pub session_id: i32,
    /// The number of the request in its session. It is 0 to begin a session, and negative without one.
    pub session_epoch: i32,
    /// The partitions to read, in request order.
    pub topics: Vec<Topic>,
    /// The topics and partition numbers that leave the session.
    pub forgotten: Vec<(Text, Vec<i32>)>,
    /// The client's rack, which may be empty.
    pub rack_id: Text,
}

/// The part of a Fetch request for one topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topic {
    /// The topic name, exactly as the client sent it.
    pub name: Text,
    /// The partitions to read, in request order.
    pub partitions: Vec<RequestedPartition>,
}

/// The part of a Fetch request for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestedPartition {
    /// The index of the partition within its topic.
    pub index: i32,
    /// The offset from which to read.
    pub offset: i64,
    /// The limit on the size of this partition's batches.
    pub bytes_max: i32,
}

/// Decodes the body of a Fetch request. Fails if it asks to read more than `partitions_max` partitions.
pub fn read(mut body: Bytes, version: i16, partitions_max: usize) -> Result<Request, RequestError> {
    let body = &mut body;
    let is_flexible = version >= FIRST_FLEXIBLE;
    let end = |body: &mut Bytes| if is_flexible { skip_tagged_fields(body) } else { Ok(()) };
    let mut request = head(body, version)?;
    let mut partitions_left = partitions_max;
    for _ in 0..length(body, is_flexible)? {
        let topic = name(body, is_flexible)?;
        let count = usize::try_from(length(body, is_flexible)?).unwrap_or(0);
        partitions_left = partitions_left.checked_sub(count).ok_or(RequestError::TooMany(partitions_max))?;
        request.topics.push(Topic { name: topic, partitions: partitions(body, version, count)? });
        end(body)?;
    }
    if version >= FIRST_WITH_SESSIONS {
        for _ in 0..length(body, is_flexible)? {
            request.forgotten.push(forgotten(body, is_flexible)?);
            end(body)?;
        }
    }
    if version >= FIRST_WITH_RACK {
        request.rack_id = name(body, is_flexible)?;
    }
    end(body)?;
    Ok(request)
}

fn head(body: &mut Bytes, version: i16) -> Result<Request, ProtocolError> {
    let _replica_id = wire::read_i32(body)?;
    let mut request = Request {
        max_wait_ms: wire::read_i32(body)?,
        min_bytes: wire::read_i32(body)?,
        max_bytes: wire::read_i32(body)?,
        isolation_level: wire::read_i8(body)?,
        session_epoch: -1,
        ..Request::default()
    };
    if version >= FIRST_WITH_SESSIONS {
        request.session_id = wire::read_i32(body)?;
        request.session_epoch = wire::read_i32(body)?;
    }
    Ok(request)
}

/// Reads `count` partitions, each of which has this layout. The numbers are the versions that have added a field.
///
/// ```text
/// index i32 | leaderEpoch i32 (9) | offset i64 | lastEpoch i32 (12) | logStart i64 (5) | maxBytes i32 | tags (12)
/// ```
fn partitions(body: &mut Bytes, version: i16, count: usize) -> Result<Vec<RequestedPartition>, RequestError> {
    let since = |first: i16, bytes: usize| if version >= first { bytes } else { 0 };
    let offset_at = 4 + since(9, 4);
    let bytes_max_at = offset_at + 8 + since(FIRST_FLEXIBLE, 4) + since(5, 8);
    let fields_bytes = bytes_max_at + 4;
    let mut partitions = Vec::with_capacity(count.min(body.len() / fields_bytes));
    for _ in 0..count {
        let fields = body.get(..fields_bytes).ok_or(RequestError::Truncated)?;
        partitions.push(RequestedPartition {
            index: (&fields[..4]).get_i32(),
            offset: (&fields[offset_at..]).get_i64(),
            bytes_max: (&fields[bytes_max_at..]).get_i32(),
        });
        body.advance(fields_bytes);
        if version >= FIRST_FLEXIBLE {
            skip_tagged_fields(body)?;
        }
    }
    Ok(partitions)
}

fn forgotten(body: &mut Bytes, is_flexible: bool) -> Result<(Text, Vec<i32>), ProtocolError> {
    let topic = name(body, is_flexible)?;
    let mut numbers = Vec::new();
    for _ in 0..length(body, is_flexible)? {
        numbers.push(wire::read_i32(body)?);
    }
    Ok((topic, numbers))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::messages::fetch_request::{FetchPartition, FetchRequestData, FetchTopic, ForgottenTopic};
    use crate::text;

    fn sample(version: i16) -> Request {
        let partition =
            |index: i32| RequestedPartition { index, offset: (1 << 40) + 5, bytes_max: 900 + index };
        let topics = vec![
            Topic { name: text("a"), partitions: vec![partition(2), partition(0)] },
            Topic { name: text("b"), partitions: vec![partition(7)] },
        ];
        let has_session = version >= FIRST_WITH_SESSIONS;
        Request {
            max_wait_ms: 500,
            min_bytes: 3,
            max_bytes: 4_000,
            isolation_level: 1,
            session_id: if has_session { 77 } else { 0 },
            session_epoch: if has_session { 6 } else { -1 },
            topics,
            forgotten: if has_session { vec![(text("c"), vec![1, 4])] } else { Vec::new() },
            rack_id: text(if version >= FIRST_WITH_RACK { "rack" } else { "" }),
        }
    }

    fn encoded(request: &Request, version: i16) -> Bytes {
        let partition = |partition: &RequestedPartition| FetchPartition {
            partition: partition.index,
            fetch_offset: partition.offset,
            partition_max_bytes: partition.bytes_max,
            ..Default::default()
        };
        let topic = |topic: &Topic| FetchTopic {
            topic: topic.name.clone(),
            partitions: topic.partitions.iter().map(partition).collect(),
            ..Default::default()
        };
        let left = |(topic, partitions): (Text, Vec<i32>)| ForgottenTopic {
            topic,
            partitions,
            ..Default::default()
        };
        let data = FetchRequestData {
            max_wait_ms: request.max_wait_ms,
            min_bytes: request.min_bytes,
            max_bytes: request.max_bytes,
            isolation_level: request.isolation_level,
            session_id: request.session_id,
            session_epoch: request.session_epoch,
            topics: request.topics.iter().map(topic).collect(),
            forgotten_topics_data: request.forgotten.iter().cloned().map(left).collect(),
            rack_id: request.rack_id.clone(),
            ..Default::default()
        };
        let mut out = BytesMut::new();
        data.write(&mut out, version).unwrap();
        out.freeze()
    }

    #[test]
    fn every_version_is_read_as_the_crate_writes_it() {
        for version in 4..=12 {
            let request = sample(version);
            assert_eq!(read(encoded(&request, version), version, 3).unwrap(), request, "version {version}");
        }
    }

    #[test]
    fn a_request_that_is_cut_off_or_has_too_many_partitions_is_refused() {
        for version in 4..=12 {
            let body = encoded(&sample(version), version);
            assert!(matches!(read(body.clone(), version, 2), Err(RequestError::TooMany(2))));
            for bytes in 0..body.len() {
                assert!(read(body.slice(..bytes), version, 3).is_err(), "{bytes} bytes of version {version}");
            }
        }
    }
}
