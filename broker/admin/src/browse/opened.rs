//! A stored entry taken apart into its messages. One that cannot be is one message with a note: nothing is hidden.

use bytes::Bytes;
use magnetar_broker_message::compression::inflate;
use magnetar_broker_message::contents::{alone, as_single, open as open_entry};
use magnetar_broker_message::schemas::Codec;
use magnetar_broker_topic::dead_letter_notes as notes;
use magnetar_proto::pulsar::api::{CompressionType, KeyValue, MessageMetadata, SingleMessageMetadata};
use magnetar_proto::pulsar::{batch, entry};

use super::Change;

/// Of one message in a batch.
const METADATA_BYTES_MAX: u32 = 1 << 20;

pub(crate) struct Opened {
    pub(super) metadata: MessageMetadata,
    /// Uncompressed, unless there is a note.
    pub(super) payload: Bytes,
    note: Option<&'static str>,
}

/// One message of an entry.
pub(crate) struct Part {
    pub(super) metadata: SingleMessageMetadata,
    pub(super) payload: Bytes,
    /// Why the payload is not the message.
    pub(super) note: Option<&'static str>,
}

/// The schema that a message was written with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SchemaRef {
    /// Of a dead letter: the topic that it claims to come from.
    pub(crate) origin: Option<String>,
    pub(crate) version: u64,
}

impl Opened {
    pub(crate) fn new(stored: &Bytes) -> Opened {
        let Ok((metadata, payload)) = open_entry(stored) else {
            return Opened { metadata: Default::default(), payload: stored.clone(), note: Some("damaged") };
        };
        let plain = match CompressionType::try_from(metadata.compression.unwrap_or_default()) {
            _ if !metadata.encryption_keys.is_empty() => Err("encrypted"),
            _ if metadata.num_chunks_from_msg() > 1 => Err("a chunk of a larger message"),
            Ok(compression) => inflate(compression, &payload, metadata.uncompressed_size()).ok_or("damaged"),
            Err(_) => Err("compressed in an unknown way"),
        };
        Opened { metadata, note: plain.as_ref().err().copied(), payload: plain.unwrap_or(payload) }
    }

    /// How many parts it claims to have.
    pub(crate) fn count(&self) -> u32 {
        self.batch_size().unwrap_or(1)
    }

    fn batch_size(&self) -> Option<u32> {
        self.metadata
            .num_messages_in_batch
            .filter(|size| *size > 0 && self.note.is_none())
            .map(i32::unsigned_abs)
    }

    pub(crate) fn parts(&self) -> impl Iterator<Item = Part> {
        let (mut batch, mut is_given) =
            (self.batch_size().map(|size| batch::decode(self.payload.clone(), size)), false);
        std::iter::from_fn(move || match &mut batch {
            Some(batch) if batch.next_metadata_bytes() > Some(METADATA_BYTES_MAX) => {
                (!std::mem::replace(&mut is_given, true))
                    .then(|| Part { note: Some("a batch with too many properties"), ..self.whole() })
            }
            Some(batch) => Some(match batch.next()? {
                Ok((metadata, payload)) => Part { metadata, payload, note: None },
                Err(_) => Part { note: Some("damaged"), ..self.whole() },
            }),
            None => (!std::mem::replace(&mut is_given, true)).then(|| self.whole()),
        })
    }

    fn whole(&self) -> Part {
        Part { metadata: as_single(&self.metadata), payload: self.payload.clone(), note: self.note }
    }

    pub(crate) fn schema_of(&self, part: &Part) -> Option<SchemaRef> {
        match self.metadata.schema_version.as_ref().and_then(|version| version.first_chunk()) {
            _ if part.note.is_some() => None,
            Some(version) => Some(SchemaRef { origin: None, version: u64::from_be_bytes(*version) }),
            None => Some(SchemaRef {
                version: part.property(notes::SCHEMA_VERSION)?.parse().ok()?,
                origin: Some(part.property(notes::REAL_TOPIC)?.to_owned()),
            }),
        }
    }

    /// A new entry with this one message, changed. It keeps the schema, and is due at once.
    pub(crate) fn copy(
        &self,
        part: Part,
        change: Change,
        codec: &Codec,
        now_ms: u64,
    ) -> Result<Bytes, String> {
        let Part { mut metadata, mut payload, note } = part;
        if let Some(note) = note {
            return Err(format!("message {} is {note}; publish a new one with a client", change.id));
        }
        if let Some(text) = change.payload {
            let parsed = codec.parse(&text, codec.show(&payload, &mut 0).0);
            payload = parsed
                .map_err(|reason| format!("the new payload does not fit: {reason}; nothing was sent"))?
                .into();
            metadata.null_value = None;
        }
        if change.key.is_some() {
            (metadata.partition_key, metadata.partition_key_b64_encoded, metadata.null_partition_key) =
                (change.key, None, None);
        }
        metadata.properties.retain(|property| !change.properties.contains_key(&property.key));
        metadata.properties.extend(
            change.properties.into_iter().filter_map(|(key, value)| Some(KeyValue { key, value: value? })),
        );
        let schema_version = self.metadata.schema_version.clone();
        let fresh = MessageMetadata {
            producer_name: "edit".into(),
            publish_time: now_ms,
            schema_version,
            ..Default::default()
        };
        Ok(entry::build(&alone(&fresh, metadata, &payload), &payload))
    }
}

impl Part {
    pub(super) fn property(&self, key: &str) -> Option<&str> {
        self.metadata.properties.iter().find(|property| property.key == key).map(|found| found.value.as_str())
    }
}
