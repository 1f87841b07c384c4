//! Builds the entry for a dead-letter topic, and restores the original messages from it. This module does no
//! IO.
//!
//! Key, payload and metadata are preserved. The dead letter adds the origin properties that Pulsar's clients
//! use (Java's `RetryMessageUtil`) and the reason. Clients see only the properties of a batch's individual
//! messages, so each message gets them. A batch that cannot be opened, such as an encrypted one, carries them
//! in the entry's own metadata.

use bytes::Bytes;
use magnetar_broker_message::Expansion;
use magnetar_broker_message::contents::{closed_batch, messages_within, open_within, unbatched_metadata};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::api::{KeyValue, MessageMetadata};
use magnetar_proto_pulsar::entry;
use prost::Message;

use super::notes::{self, ORIGIN_MESSAGE_ID, REAL_SUBSCRIPTION, REAL_TOPIC, REASON, SCHEMA_VERSION};

/// Maximum total size of the data that is repeated in every message of one batch: the origin properties in a
/// dead letter, or the batch's metadata in a replay. Without the limit, a small batch of many messages could
/// grow to gigabytes.
const REPEATED_BYTES_MAX: usize = 16 << 20;

/// The reason why a dead letter cannot be built, or its original messages cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeadLetterError {
    /// Copying the entry would exceed the caller's memory limit.
    #[error("the entry is too large")]
    TooLarge,
    /// The entry's metadata cannot be decoded, or not within the caller's memory limit.
    #[error("{0}")]
    Unreadable(String),
    /// Repeating the metadata in every message of the batch would make the result too large.
    #[error("{bytes} bytes of metadata for each of {messages} messages exceed {REPEATED_BYTES_MAX} bytes")]
    RepeatedMetadata { bytes: usize, messages: usize },
    /// The batch cannot be encoded or compressed again.
    #[error("could not re-encode the entry's batch")]
    Encoding,
}

/// The topic, subscription and position that a dead letter comes from, and the reason for it.
pub(super) struct Origin<'a> {
    pub(super) topic: &'a str,
    pub(super) subscription: &'a str,
    pub(super) position: Position,
    pub(super) partition: Option<i32>,
    pub(super) reason: &'a str,
}

/// Builds the entry for the dead-letter topic. For a batch it contains the messages whose bit is set in
/// `ack_set`, or all messages if that is empty. Its publish time is `now_ms`, so that it does not expire at
/// once. Its schema version moves into a property, because schema versions are per topic.
pub(super) fn letter(
    stored: &Bytes,
    ack_set: &[u64],
    origin: &Origin<'_>,
    now_ms: u64,
    expansion: &mut Expansion,
) -> Result<Bytes, DeadLetterError> {
    let (mut metadata, payload) = open(stored, expansion)?;
    let position = origin.position;
    let id = format!("{}:{}:{}", position.ledger_id, position.entry_id, origin.partition.unwrap_or(-1));
    let version = metadata.schema_version.as_ref().and_then(|version| version.first_chunk());
    let version = version.map(|version| u64::from_be_bytes(*version).to_string());
    let mut notes = vec![
        (REAL_TOPIC, origin.topic),
        (REAL_SUBSCRIPTION, origin.subscription),
        (ORIGIN_MESSAGE_ID, id.as_str()),
        (REASON, origin.reason),
    ];
    notes.extend(version.as_deref().map(|version| (SCHEMA_VERSION, version)));
    fresh(&mut metadata, now_ms);
    // Each message gets a copy of the properties, which uses memory twice: decoded and encoded.
    let notes_bytes: usize =
        notes.iter().map(|(key, value)| size_of::<KeyValue>() + 2 * (key.len() + value.len())).sum();
    let messages = messages_within(&metadata, &payload, expansion);
    if let Some(messages) = messages.filter(|messages| expansion.take(messages.len() * notes_bytes).is_some())
    {
        let left = |index: usize| {
            ack_set.is_empty() || ack_set.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
        };
        let left =
            messages.into_iter().enumerate().filter(|(index, _)| left(*index)).map(|(_, message)| message);
        let mut left: Vec<_> = left.filter(|(single, _)| !single.compacted_out()).collect();
        check_repeated(notes.iter().map(|(key, value)| key.len() + value.len()).sum(), left.len())?;
        for (single, _) in &mut left {
            note(&mut single.properties, &notes);
        }
        return closed_batch(metadata, &left).ok_or(DeadLetterError::Encoding);
    }
    note(&mut metadata.properties, &notes);
    Ok(entry::build(&metadata, &payload))
}

/// The restored messages of a dead letter.
pub type Returned = Vec<(LetterSource, Bytes)>;

/// The topic to which a dead letter is republished, and the subscription that gave it up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LetterSource {
    pub topic: TopicName,
    pub subscription: Option<String>,
}

/// Restores the original messages from a dead letter that the broker or a client wrote, as one entry per
/// message. Returns `None` if a message does not name its original topic.
pub fn returned(stored: &Bytes, now_ms: u64) -> Result<Option<Returned>, String> {
    returned_within(stored, now_ms, &mut Expansion::largest()).map_err(|error| error.to_string())
}

/// Restores the original messages like [`returned`], within the given decompression limit.
pub fn returned_within(
    stored: &Bytes,
    now_ms: u64,
    expansion: &mut Expansion,
) -> Result<Option<Returned>, DeadLetterError> {
    let (mut metadata, payload) = open(stored, expansion)?;
    fresh(&mut metadata, now_ms);
    let Some(messages) = messages_within(&metadata, &payload, expansion) else {
        let source = take_origin(&mut metadata);
        return Ok(source.map(|source| vec![(source, entry::build(&metadata, &payload))]));
    };
    check_repeated(metadata.encoded_len(), messages.len())?;
    Ok(messages
        .into_iter()
        .map(|(single, payload)| {
            let mut metadata = unbatched_metadata(&metadata, single, &payload);
            Some((take_origin(&mut metadata)?, entry::build(&metadata, &payload)))
        })
        .collect())
}

/// Parses an entry, and charges its size to the decompression limit, because the entry will be copied.
fn open(stored: &Bytes, expansion: &mut Expansion) -> Result<(MessageMetadata, Bytes), DeadLetterError> {
    expansion.take(stored.len()).ok_or(DeadLetterError::TooLarge)?;
    open_within(stored, expansion).map_err(|error| DeadLetterError::Unreadable(error.to_string()))
}

fn check_repeated(bytes: usize, messages: usize) -> Result<(), DeadLetterError> {
    if bytes.saturating_mul(messages) > REPEATED_BYTES_MAX {
        return Err(DeadLetterError::RepeatedMetadata { bytes, messages });
    }
    Ok(())
}

fn fresh(metadata: &mut MessageMetadata, now_ms: u64) {
    metadata.publish_time = now_ms;
    metadata.schema_version = None;
    metadata.replicated_from = None;
    metadata.txnid_most_bits = None;
    metadata.txnid_least_bits = None;
    metadata.deliver_at_time = None;
}

/// Adds the dead-letter properties to a message. If the message was a dead letter before, its origin
/// properties are kept and only the reason is replaced.
fn note(properties: &mut Vec<KeyValue>, notes: &[(&str, &str)]) {
    let has_origin = properties.iter().any(|property| property.key == REAL_TOPIC);
    for (key, value) in notes {
        match properties.iter_mut().find(|property| property.key == *key) {
            Some(property) if *key == REASON => property.value = (*value).to_owned(),
            Some(_) => {}
            None if has_origin && *key == SCHEMA_VERSION => {}
            None => properties.push(KeyValue { key: (*key).to_owned(), value: (*value).to_owned() }),
        }
    }
}

/// Removes the dead-letter properties, restores the schema version and returns where the message came from.
fn take_origin(metadata: &mut MessageMetadata) -> Option<LetterSource> {
    let noted =
        |key| metadata.properties.iter().find(|property| property.key == key).map(|found| &found.value);
    let topic = noted(REAL_TOPIC)?.parse().ok()?;
    let subscription = noted(REAL_SUBSCRIPTION).cloned();
    let version = noted(SCHEMA_VERSION).and_then(|version| version.parse::<u64>().ok());
    metadata.schema_version = version.map(|version| version.to_be_bytes().to_vec().into());
    metadata.properties.retain(|property| !notes::ALL.contains(&property.key.as_str()));
    Some(LetterSource { topic, subscription })
}

#[cfg(test)]
mod tests {
    use magnetar_broker_message::contents::open;
    use magnetar_proto_base::ids::{EntryId, LedgerId};
    use magnetar_proto_pulsar::api::{CompressionType, SingleMessageMetadata};

    use super::*;

    fn letter(
        stored: &Bytes,
        ack_set: &[u64],
        origin: &Origin<'_>,
        now_ms: u64,
    ) -> Result<Bytes, DeadLetterError> {
        super::letter(stored, ack_set, origin, now_ms, &mut Expansion::largest())
    }

    fn messages(metadata: &MessageMetadata, payload: &Bytes) -> Option<Vec<(SingleMessageMetadata, Bytes)>> {
        messages_within(metadata, payload, &mut Expansion::largest())
    }

    const TOPIC: &str = "persistent://public/default/t";

    fn origin() -> Origin<'static> {
        let position = Position { ledger_id: LedgerId(3), entry_id: EntryId(7) };
        Origin { topic: TOPIC, subscription: "s", position, partition: None, reason: "why" }
    }

    fn property(key: &str, value: &str) -> KeyValue {
        KeyValue { key: key.into(), value: value.into() }
    }

    fn notes() -> Vec<KeyValue> {
        let pairs =
            [(REAL_TOPIC, TOPIC), (REAL_SUBSCRIPTION, "s"), (ORIGIN_MESSAGE_ID, "3:7:-1"), (REASON, "why")];
        pairs.map(|(key, value)| property(key, value)).to_vec()
    }

    fn single(key: &str) -> (SingleMessageMetadata, Bytes) {
        let properties = vec![property("own", key)];
        let partition_key = Some(key.to_owned());
        let metadata = SingleMessageMetadata {
            properties,
            partition_key,
            payload_size: key.len() as i32,
            ..Default::default()
        };
        (metadata, Bytes::copy_from_slice(key.as_bytes()))
    }

    #[test]
    fn a_dead_letter_records_its_origin_and_restores_the_original_message() {
        let before = MessageMetadata {
            producer_name: "p".into(),
            sequence_id: 5,
            publish_time: 1,
            event_time: Some(9),
            partition_key: Some("k".into()),
            properties: vec![property("own", "x")],
            schema_version: Some(Bytes::from_static(&[0, 0, 0, 0, 0, 0, 1, 2])),
            ..Default::default()
        };
        let dead = letter(&entry::build(&before, b"payload"), &[], &origin(), 77)
            .expect("the dead letter should be built");
        let (metadata, payload) = open(&dead).expect("the entry should be valid");
        assert_eq!(&payload[..], b"payload");
        let properties =
            [vec![property("own", "x")], notes(), vec![property(SCHEMA_VERSION, "258")]].concat();
        let expected =
            MessageMetadata { publish_time: 77, properties, schema_version: None, ..before.clone() };
        assert_eq!(metadata, expected);

        let back = returned(&dead, 88)
            .expect("the entry should be valid")
            .expect("the dead letter should name its origin");
        let [(source, entry)] = &back[..] else { panic!("expected one message, got {back:?}") };
        let (metadata, _) = open(entry).expect("the entry should be valid");
        assert_eq!((source.topic.as_str(), source.subscription.as_deref()), (TOPIC, Some("s")));
        assert_eq!(metadata, MessageMetadata { publish_time: 88, ..before });
        assert_eq!(returned(entry, 99), Ok(None), "a restored message should have no origin properties");
    }

    #[test]
    fn unacknowledged_batch_messages_are_dead_lettered_with_any_compression() {
        for compression in [CompressionType::None, CompressionType::Lz4, CompressionType::Zstd] {
            let metadata =
                MessageMetadata { compression: Some(compression as i32), ..MessageMetadata::default() };
            let stored =
                closed_batch(metadata, &["a", "b", "c"].map(single)).expect("the batch should encode");
            let dead = letter(&stored, &[0b101], &origin(), 77).expect("the dead letter should be built");
            let (metadata, payload) = open(&dead).expect("the entry should be valid");
            assert_eq!((metadata.num_messages_in_batch, metadata.compression()), (Some(2), compression));
            let left = messages(&metadata, &payload).expect("the entry should be a batch");
            let texts: Vec<&[u8]> = left.iter().map(|(_, payload)| &payload[..]).collect();
            assert_eq!(texts, [b"a", b"c"]);
            assert_eq!(left[1].0.properties, [vec![property("own", "c")], notes()].concat());

            let back = returned(&dead, 88)
                .expect("the entry should be valid")
                .expect("the dead letter should name its origin");
            let keys =
                back.iter().map(|(_, entry)| open(entry).expect("the entry should be valid").0.partition_key);
            assert_eq!(keys.collect::<Vec<_>>(), [Some("a".to_owned()), Some("c".to_owned())]);
        }
    }

    #[test]
    fn a_batch_that_cannot_be_opened_is_dead_lettered_whole() {
        let metadata = MessageMetadata {
            num_messages_in_batch: Some(2),
            encryption_keys: vec![Default::default()],
            ..Default::default()
        };
        let dead = letter(&entry::build(&metadata, b"???"), &[0b01], &origin(), 77)
            .expect("the dead letter should be built");
        let (metadata, payload) = open(&dead).expect("the entry should be valid");
        assert_eq!((metadata.num_messages_in_batch, &payload[..]), (Some(2), b"???".as_slice()));
        assert_eq!(metadata.properties, notes());
    }

    #[test]
    fn a_long_name_is_not_repeated_for_each_message_without_bound() {
        let long = "n".repeat(100_000);
        let metadata = MessageMetadata { producer_name: long.clone(), ..MessageMetadata::default() };
        let stored = closed_batch(metadata, &vec![single("a"); 200]).expect("the batch should encode");
        assert!(letter(&stored, &[], &Origin { subscription: &long, ..origin() }, 1).is_err());
        let dead = letter(&stored, &[], &origin(), 1).expect("the dead letter should be built");
        assert!(returned(&dead, 1).is_err());
    }

    #[test]
    fn a_malformed_entry_is_an_error() {
        assert!(letter(&Bytes::from_static(b"no"), &[], &origin(), 1).is_err());
        assert!(returned(&Bytes::from_static(b"no"), 1).is_err());
    }
}
