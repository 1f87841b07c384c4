//! Kafka's batches and Pulsar's entries, each as the other. An entry is stored as it came, and converted for who reads it. No IO.
//!
//! ```text
//! stamp | metaLen u32 | MessageMetadata with entry.format=kafka | the batch
//! ```
//! A conversion gives the same bytes each time. What cannot be converted is one message with a note: nothing is hidden.

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto::kafka::batch::{self, BatchError, Codec, HEADER_BYTES, Header};
use magnetar_proto::kafka::record::{self, Record};
use magnetar_proto::pulsar::api::{CompressionType, KeyValue, MessageMetadata, SingleMessageMetadata};
use magnetar_proto::pulsar::entry::{self, Parts};
use magnetar_proto::pulsar::message::{Summary, decode_base64};
use prost::Message;

use super::compression::{INFLATED_BYTES_MAX, deflate, deflate_records, inflate, inflate_records};
use super::contents;
use crate::{Entry, Format};

/// The property `entry.format=kafka`, encoded.
const FORMAT: &[u8] = b"\x22\x15\x0a\x0centry.format\x12\x05kafka";

/// Of every converted entry.
pub const PRODUCER: &str = "magnetar.kafka";

/// Properties with a JSON array of names: headers whose values stand as base64, and those whose empty value is null.
const BASE64_HEADERS: &str = "magnetar.kafka.base64";
const NULL_HEADERS: &str = "magnetar.kafka.null";

/// Says why the payload is not the message.
const NOTE: &str = "magnetar.note";

/// A larger converted batch is compressed: clients take no frame above 5 MiB.
const PLAIN_BYTES_MAX: usize = 1 << 20;

/// Of a batch that is appended now. Every batch has the same key, so that Key_Shared keeps the order of the keys in them.
pub fn summary(header: &Header, now_ms: u64) -> Summary {
    Summary { publish_time: now_ms, num_messages: header.count, is_batch: true, ..Summary::default() }
}

/// Appends what stands between the stamp and a batch.
pub fn write_metadata(summary: &Summary, out: &mut BytesMut) {
    write_batch_metadata(summary.publish_time, summary.num_messages, &[], out);
}

/// `kept` lists the records that compaction has left, and is empty for a whole batch.
fn write_batch_metadata(publish_time: u64, offsets: u32, kept: &[u32], out: &mut BytesMut) {
    let metadata = MessageMetadata {
        publish_time,
        num_messages_in_batch: Some(offsets.cast_signed()),
        compacted_batch_indexes: kept.iter().map(|index| index.cast_signed()).collect(),
        ..MessageMetadata::default()
    };
    out.put_u32((metadata.encoded_len() + FORMAT.len()) as u32);
    metadata.encode_raw(out);
    out.put_slice(FORMAT);
}

/// Whether the payload is a batch of Kafka's. What a producer of Pulsar sends is stored with a checksum or without a stamp.
pub fn is_kafka(parts: &Parts) -> bool {
    parts.broker_metadata.is_some()
        && parts.checksum.is_none()
        && memchr::memmem::find(&parts.metadata, FORMAT).is_some()
        && Header::read_stored(&parts.payload).is_ok()
}

/// Checks the records of a producer's batch, and returns it with their latest timestamp in its header. A batch is copied only if
/// its header was wrong.
///
/// Decompression would dominate the cost of publishing. So a compressed batch is opened only if every record needs a key, or
/// if the header's latest timestamp is before the first record's, as when a client leaves it unset.
pub fn check_records(header: &Header, batch: Bytes, needs_keys: bool) -> Result<Bytes, BatchError> {
    if header.codec != Codec::None && !needs_keys && header.max_timestamp >= header.base_timestamp {
        return Ok(batch);
    }
    let max_timestamp = inflate_records(header.codec, batch.slice(HEADER_BYTES..))
        .ok_or(BatchError::Invalid("it cannot be decompressed within 64 MiB"))
        .and_then(|plain| record::verified_max_timestamp(header, &plain, needs_keys));
    match max_timestamp {
        Ok(max) if max != header.max_timestamp => Ok(batch::with_max_timestamp(&batch, max)),
        Err(error) if needs_keys || header.codec == Codec::None => Err(error),
        _ => Ok(batch),
    }
}

/// Returns the metadata and the batch of an entry that keeps only the records at these sorted offset deltas, byte for byte.
pub fn retain(batch: &Bytes, publish_time: u64, kept: &[u32]) -> Option<Bytes> {
    let header = Header::read_stored(batch).ok()?;
    let plain = inflate_records(header.codec, batch.slice(HEADER_BYTES..))?;
    let thinned = batch::retain(batch, &plain, kept, |records| deflate_records(header.codec, records))?;
    let mut out = BytesMut::new();
    write_batch_metadata(publish_time, header.count, kept, &mut out);
    out.put_slice(&thinned);
    Some(out.freeze())
}

/// Metadata and payload of a batch as Pulsar's.
pub(super) fn to_pulsar(batch: &Bytes, publish_time: u64) -> (MessageMetadata, Bytes) {
    let metadata = MessageMetadata { producer_name: PRODUCER.into(), publish_time, ..Default::default() };
    let converted = records_of_batch(batch).and_then(|records| {
        let mut plain = BytesMut::with_capacity(batch.len());
        let offsets = Header::read_stored(batch).ok()?.count;
        let mut left = records.iter().peekable();
        let messages = (0..offsets).map(|delta| match left.next_if(|record| record.offset_delta == delta) {
            Some(record) => (single(record), record.value.as_deref().unwrap_or_default()),
            None => (SingleMessageMetadata { compacted_out: Some(true), ..Default::default() }, &[][..]),
        });
        let is_compacted = records.len() < offsets as usize;
        let kept = records.iter().filter(|_| is_compacted).map(|record| record.offset_delta.cast_signed());
        magnetar_proto::pulsar::batch::encode(messages, &mut plain);
        let compression =
            if plain.len() > PLAIN_BYTES_MAX { CompressionType::Zstd } else { CompressionType::None };
        let metadata = MessageMetadata {
            num_messages_in_batch: Some(offsets.cast_signed()),
            compacted_batch_indexes: kept.collect(),
            compression: Some(compression as i32).filter(|_| compression != CompressionType::None),
            uncompressed_size: Some(u32::try_from(plain.len()).ok()?),
            ..metadata.clone()
        };
        let payload = deflate(compression, plain.freeze())?;
        (payload.len() <= magnetar_proto::pulsar::frame::MAX_MESSAGE_SIZE).then_some((metadata, payload))
    });
    converted.unwrap_or_else(|| {
        let note = KeyValue {
            key: NOTE.into(),
            value: "a batch of Kafka's that is damaged or too large to convert".into(),
        };
        (MessageMetadata { properties: vec![note], ..metadata }, batch.clone())
    })
}

/// `None`: damaged, or too large in memory.
fn records_of_batch(batch: &Bytes) -> Option<Vec<Record>> {
    let (header, mut room) = (Header::read_stored(batch).ok()?, 2 * INFLATED_BYTES_MAX);
    let within = |record: Result<Record, BatchError>| {
        let record = record.ok()?;
        room = room.checked_sub(size_of::<Record>() + size_of_val(&record.headers[..]))?;
        Some(record)
    };
    let plain = inflate_records(header.codec, batch.slice(HEADER_BYTES..))?;
    record::read_stored(&header, batch::record_count(batch), plain).map(within).collect()
}

fn single(record: &Record) -> SingleMessageMetadata {
    let key = record.key.as_deref().map(|key| std::str::from_utf8(key).map_err(|_| key));
    SingleMessageMetadata {
        partition_key: key.map(|key| key.map_or_else(|binary| BASE64_STANDARD.encode(binary), str::to_owned)),
        partition_key_b64_encoded: key.and_then(Result::err).map(|_| true),
        event_time: u64::try_from(record.timestamp).ok().filter(|time| *time > 0),
        // Said of an empty value too, which compaction would take for a deletion otherwise.
        null_value: record.value.as_ref().map_or(Some(true), |value| value.is_empty().then_some(false)),
        properties: properties(&record.headers),
        ..Default::default()
    }
}

fn properties(headers: &[(Bytes, Option<Bytes>)]) -> Vec<KeyValue> {
    let names = |wanted: fn(&Option<Bytes>) -> bool| -> BTreeSet<_> {
        headers
            .iter()
            .filter(|(_, value)| wanted(value))
            .map(|(name, _)| String::from_utf8_lossy(name))
            .collect()
    };
    let binary = names(|value| value.as_ref().is_some_and(|value| std::str::from_utf8(value).is_err()));
    let property = |(name, value): &(Bytes, Option<Bytes>)| {
        let (name, value) = (String::from_utf8_lossy(name), value.as_deref().unwrap_or_default());
        let value = if binary.contains(&name) {
            BASE64_STANDARD.encode(value)
        } else {
            String::from_utf8_lossy(value).into()
        };
        KeyValue { key: name.into(), value }
    };
    let null = names(Option::is_none);
    let lists =
        [(BASE64_HEADERS, &binary), (NULL_HEADERS, &null)].into_iter().filter(|(_, names)| !names.is_empty());
    let lists =
        lists.map(|(key, names)| KeyValue { key: key.into(), value: serde_json::json!(names).to_string() });
    headers.iter().map(property).chain(lists).collect()
}

/// An entry as a batch of Kafka's, which takes an offset for each of its messages.
pub fn to_kafka(entry: &Entry) -> Bytes {
    match entry.format {
        Format::Kafka => entry.bytes.clone(),
        Format::Pulsar => batch::build(&records_of_entry(entry), entry.summary.num_messages - 1),
    }
}

/// The records of an entry of either format. `None`: a damaged batch of Kafka's.
pub fn records(entry: &Entry) -> Option<Vec<Record>> {
    match entry.format {
        Format::Kafka => records_of_batch(&entry.bytes),
        Format::Pulsar => Some(records_of_entry(entry)),
    }
}

fn records_of_entry(entry: &Entry) -> Vec<Record> {
    let timestamp = entry.summary.publish_time.cast_signed().max(-1);
    let noted = |mut record: Record, note: String| {
        record.headers.push((NOTE.into(), Some(note.into())));
        // The last of the entry's offsets: a consumer that resumes within the entry still gets it.
        vec![Record { offset_delta: entry.summary.num_messages - 1, ..record }]
    };
    if entry.summary.marker_type.is_some() {
        return Vec::new();
    }
    let Ok((metadata, payload)) = contents::open(&entry.bytes) else {
        return noted(
            Record { timestamp, value: Some(entry.bytes.clone()), ..Record::default() },
            "damaged".into(),
        );
    };
    let whole = |payload| record(0, contents::as_single(&metadata), payload, timestamp);
    if entry.summary.is_encrypted {
        return noted(whole(payload), "encrypted".into());
    }
    if let Some(chunk) = entry.summary.chunk.as_ref().filter(|chunk| chunk.total > 1) {
        return noted(whole(payload), format!("chunk {} of {}", chunk.id.saturating_add(1), chunk.total));
    }
    let records = match entry.summary.is_batch {
        true => contents::messages(&metadata, &payload).map(|messages| {
            let left = (0..).zip(messages).filter(|(_, (single, _))| !single.compacted_out());
            left.map(|(delta, (single, payload))| record(delta, single, payload, timestamp)).collect()
        }),
        false => CompressionType::try_from(entry.summary.compression)
            .ok()
            .and_then(|compression| inflate(compression, &payload, metadata.uncompressed_size()))
            .map(|plain| vec![whole(plain)]),
    };
    records.unwrap_or_else(|| noted(whole(payload), "damaged".into()))
}

fn record(offset_delta: u32, mut single: SingleMessageMetadata, payload: Bytes, published: i64) -> Record {
    let mut names = |list: &str| -> BTreeSet<String> {
        let found = single.properties.extract_if(.., |property| property.key == list).last();
        found.and_then(|found| serde_json::from_str(&found.value).ok()).unwrap_or_default()
    };
    let (binary, null) = (names(BASE64_HEADERS), names(NULL_HEADERS));
    let bytes = |text: String, is_base64: bool| {
        is_base64.then(|| decode_base64(text.as_bytes())).flatten().unwrap_or_else(|| text.into())
    };
    let header = |KeyValue { key, value }| {
        let is_null = value.is_empty() && null.contains(&key);
        let value = (!is_null).then(|| bytes(value, binary.contains(&key)));
        (key.into(), value)
    };
    let is_key_base64 = single.partition_key_b64_encoded();
    Record {
        offset_delta,
        timestamp: single.event_time.map(u64::cast_signed).filter(|time| *time > 0).unwrap_or(published),
        value: (!single.null_value()).then_some(payload),
        key: single.ordering_key.or(single.partition_key.map(|key| bytes(key, is_key_base64))),
        headers: single.properties.into_iter().map(header).collect(),
    }
}

impl Entry {
    /// As Pulsar's consumers get it.
    pub fn for_pulsar(&self) -> std::borrow::Cow<'_, Entry> {
        if self.format == Format::Pulsar {
            return std::borrow::Cow::Borrowed(self);
        }
        let (metadata, payload) = to_pulsar(&self.bytes, self.summary.publish_time);
        let (is_batch, num_messages) =
            (metadata.num_messages_in_batch.is_some(), metadata.num_messages_in_batch().unsigned_abs());
        let summary = Summary { is_batch, num_messages, ..Summary::clone(&self.summary) }.into();
        std::borrow::Cow::Owned(Entry {
            bytes: entry::build(&metadata, &payload),
            summary,
            format: Format::Pulsar,
            ..*self
        })
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto::ids::{EntryId, LedgerId, Position};
    use proptest::prelude::*;

    use super::*;
    use crate::entry::parse;

    const HERE: Position = Position::new(LedgerId(1), EntryId(0));

    fn of_kafka(batch: Bytes) -> Entry {
        let summary = summary(&Header::read(&batch).unwrap(), 5).into();
        Entry { format: Format::Kafka, ..Entry::new(HERE, batch, summary) }
    }

    /// Empty, text and binary.
    fn some_bytes() -> impl Strategy<Value = Option<Bytes>> {
        proptest::option::of(
            prop_oneof![Just(vec![]), Just(b"text".to_vec()), any::<Vec<u8>>()].prop_map(Bytes::from),
        )
    }

    proptest! {
        #[test]
        fn records_come_back_from_pulsars_form_as_they_were(
            fields in proptest::collection::vec((1..i64::MAX, some_bytes(), some_bytes(), some_bytes(), any::<Vec<u8>>()), 1..5),
        ) {
            let records = Vec::from_iter((0..).zip(fields).map(|(offset_delta, (timestamp, key, value, once, twice))| {
                let headers = vec![("twice".into(), Some(twice.into())), ("once".into(), once), ("twice".into(), Some("2".into()))];
                Record { offset_delta, timestamp, key, value, headers }
            }));
            let batch = batch::build(&records, records.len() as u32 - 1);
            let converted = parse(HERE, of_kafka(batch.clone()).for_pulsar().bytes.clone());
            prop_assert_eq!(to_kafka(&converted), batch);
        }
    }

    #[test]
    fn what_cannot_be_converted_is_one_message_with_a_note() {
        let mut damaged = BytesMut::from(batch::build(&[Record::default(), Record::default()], 1));
        damaged[22] = 1;
        let converted = of_kafka(damaged.clone().freeze()).for_pulsar().into_owned();
        let (metadata, payload) = contents::open(&converted.bytes).unwrap();
        assert_eq!(
            (converted.summary.num_messages, &*metadata.properties[0].key, &payload[..]),
            (1, NOTE, &damaged[..])
        );

        let metadata = MessageMetadata {
            num_messages_in_batch: Some(3),
            encryption_keys: vec![Default::default()],
            ..Default::default()
        };
        let headers = vec![(NOTE.into(), Some("encrypted".into()))];
        let expected = Record { offset_delta: 2, value: Some("secret".into()), headers, ..Record::default() };
        assert_eq!(records(&parse(HERE, entry::build(&metadata, b"secret"))), Some(vec![expected]));
    }
}
