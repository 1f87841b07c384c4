//! Parses an entry into the keys and tombstones that compaction needs.

use bytes::{Bytes, BytesMut};
use magnetar_broker_message::Expansion;
use magnetar_broker_message::compression::deflate;
use magnetar_broker_message::contents::{messages_within, open_within};
use magnetar_broker_message::conversion;
use magnetar_proto_pulsar::api::{CompressionType, MessageMetadata, SingleMessageMetadata};
use magnetar_proto_pulsar::{batch, entry};

/// The parsed content of an entry.
pub(super) enum Content {
    /// A marker that brokers write for each other. It is never delivered to clients.
    Marker,
    Single(Single),
    Batch(Batch),
    /// An entry that cannot be parsed: a batch that is encrypted, corrupt or too large.
    Opaque,
}

pub(super) struct Single {
    pub(super) key: Option<String>,
    /// Whether the message is a tombstone, which deletes its key.
    pub(super) is_tombstone: bool,
    pub(super) chunk: Option<Chunk>,
}

/// One chunk of a chunked message.
pub(super) struct Chunk {
    /// The id of the whole chunked message (producer name and uuid), unique across producers.
    pub(super) whole: Box<[u8]>,
    pub(super) is_last: bool,
}

pub(super) struct Batch {
    metadata: MessageMetadata,
    pub(super) messages: Vec<BatchMessage>,
    /// The original bytes if the entry is a Kafka batch. The fields above are converted from them, which
    /// loses details.
    kafka: Option<Bytes>,
}

pub(super) struct BatchMessage {
    metadata: SingleMessageMetadata,
    payload: Bytes,
    /// A binary Kafka key, encoded so that it cannot collide with a text key.
    binary_key: Option<String>,
}

impl BatchMessage {
    /// Returns whether an earlier compaction removed this message.
    pub(super) fn is_gone(&self) -> bool {
        self.metadata.compacted_out()
    }

    pub(super) fn key(&self) -> Option<&str> {
        self.binary_key.as_deref().or(self.metadata.partition_key.as_deref())
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.metadata.null_value.unwrap_or(self.payload.is_empty())
    }
}

/// Parses an entry's headers and payload, which follow the broker's entry metadata.
pub(super) fn parse_content(headers_and_payload: &Bytes, expansion: &mut Expansion) -> Content {
    let Ok((metadata, payload)) = open_within(headers_and_payload, expansion) else { return Content::Opaque };
    if metadata.marker_type.is_some() {
        return Content::Marker;
    }
    if metadata.num_messages_in_batch.is_none()
        && metadata.producer_name == conversion::PRODUCER
        && metadata.partition_key.is_none()
    {
        // The entry is a Kafka batch that cannot be converted.
        return Content::Opaque;
    }
    if metadata.num_messages_in_batch.is_none() {
        return Content::Single(single(&metadata, &payload));
    }
    let kafka =
        entry::split(headers_and_payload).ok().filter(conversion::is_kafka).map(|parts| parts.payload);
    opened(metadata, &payload, kafka, expansion).map_or(Content::Opaque, Content::Batch)
}

impl Content {
    pub(super) fn has_tombstone(&self) -> bool {
        match self {
            Content::Marker | Content::Opaque => false,
            Content::Single(single) => single.is_tombstone,
            Content::Batch(batch) => {
                batch.messages.iter().any(|message| !message.is_gone() && message.is_tombstone())
            }
        }
    }
}

fn single(metadata: &MessageMetadata, payload: &Bytes) -> Single {
    // An empty payload still has bytes after compression or encryption.
    let is_packed = metadata.compression() != CompressionType::None || !metadata.encryption_keys.is_empty();
    let is_nothing = payload.is_empty() || (is_packed && metadata.uncompressed_size == Some(0));
    let chunk = match (&metadata.uuid, metadata.chunk_id, metadata.num_chunks_from_msg) {
        (Some(uuid), Some(id), Some(total)) => Some(Chunk {
            whole: [metadata.producer_name.as_bytes(), b"\0", uuid.as_bytes()].concat().into(),
            is_last: id + 1 >= total,
        }),
        _ => None,
    };
    Single {
        key: metadata.partition_key.clone(),
        is_tombstone: chunk.is_none() && (is_nothing || metadata.null_value()),
        chunk,
    }
}

/// Splits a batch into its messages. Returns `None` if the batch cannot be parsed.
fn opened(
    metadata: MessageMetadata,
    payload: &Bytes,
    kafka: Option<Bytes>,
    expansion: &mut Expansion,
) -> Option<Batch> {
    let messages = messages_within(&metadata, payload, expansion)?;
    let is_kafka = metadata.producer_name == conversion::PRODUCER;
    let in_batch = |(mut metadata, payload): (SingleMessageMetadata, Bytes)| {
        let binary =
            metadata.partition_key.as_ref().filter(|_| is_kafka && metadata.partition_key_b64_encoded());
        let binary_key = binary.map(|key| format!("\0{key}"));
        // Only Kafka treats an empty payload as a value. For Pulsar it is a tombstone.
        metadata.null_value = metadata.null_value.filter(|is_null| *is_null || is_kafka);
        BatchMessage { metadata, payload, binary_key }
    };
    let messages = messages.into_iter().map(in_batch).collect();
    Some(Batch { metadata, messages, kafka })
}

impl Batch {
    /// Rebuilds the entry with only the messages at the `kept` indexes. The other messages keep their slots
    /// but lose their content.
    pub(super) fn with_only(mut self, kept: &[u32]) -> Option<Bytes> {
        if let Some(batch) = &self.kafka {
            return conversion::retain(batch, self.metadata.publish_time, kept);
        }
        let gone = || SingleMessageMetadata { compacted_out: Some(true), ..Default::default() };
        let messages = self.messages.iter().zip(0_u32..).map(|(message, index)| {
            if kept.binary_search(&index).is_ok() {
                (message.metadata.clone(), &message.payload[..])
            } else {
                (gone(), &[][..])
            }
        });
        let mut plain = BytesMut::new();
        batch::encode(messages, &mut plain);
        let compression = CompressionType::try_from(self.metadata.compression.unwrap_or_default()).ok()?;
        self.metadata.uncompressed_size = Some(u32::try_from(plain.len()).ok()?);
        self.metadata.compacted_batch_indexes = kept.iter().map(|index| *index as i32).collect();
        let payload = deflate(compression, plain.freeze())?;
        Some(entry::build(&self.metadata, &payload))
    }
}
