//! Offers the parts of this module that a registry with Confluent's rules and wire format needs.

use prost_reflect::MessageDescriptor;
use prost_types::FileDescriptorSet;
use serde_json::Value;

use super::codec::{Codec, Kind};
use super::{avro, protobuf, protobuf_pool};

/// Size of the zero byte and the schema id with which a serializer begins each payload.
pub(super) const HEADER_BYTES: usize = 5;

/// Returns the schema id that a payload seems to begin with.
pub fn id_in(payload: &[u8]) -> Option<u32> {
    let [0, id @ ..] = payload.first_chunk::<HEADER_BYTES>()? else { return None };
    Some(u32::from_be_bytes(*id)).filter(|id| *id > 0)
}

/// An Avro schema, with the named types of its references.
pub struct Avro(avro::Schema);

impl Avro {
    /// Parses a schema. Each reference comes after those that it uses.
    pub fn parse(schema: &Value, references: &[Value]) -> Result<Avro, String> {
        let parsed = avro::Schema::parse_with(schema, references).map_err(|error| error.to_string())?;
        parsed.check_strictly().map_err(|error| error.to_string())?;
        Ok(Avro(parsed))
    }

    /// Applies the rules of Avro's specification, which are stricter than Pulsar's.
    pub fn can_read(&self, writer: &Avro) -> Result<(), String> {
        avro::can_read_strictly(&self.0, &writer.0).map_err(|mismatch| mismatch.to_string())
    }

    /// Returns a form that equivalent schemas share. It has no documentation.
    pub fn normal(schema: &Value) -> Value {
        avro::normal(schema)
    }

    pub fn into_codec(self, id: u32) -> Codec {
        Codec(Kind::Registered(id, Framed::Avro(self.0)))
    }
}

/// Returns whether Protobuf files are small enough to be compiled.
pub fn may_compile(files: &FileDescriptorSet) -> bool {
    protobuf::names_fit_limit(files)
}

/// Returns the codec for the messages of the last of these Protobuf files.
pub fn protobuf_codec(id: u32, files: FileDescriptorSet) -> Option<Codec> {
    let last = (files.file.len().checked_sub(1)?).to_string();
    let messages = protobuf_pool::pool(files)?.get_file_by_name(&last)?.messages().collect();
    Some(Codec(Kind::Registered(id, Framed::Protobuf(messages))))
}

pub fn json_codec(id: u32) -> Codec {
    Codec(Kind::Registered(id, Framed::Json))
}

/// The format of a payload after its header.
pub(super) enum Framed {
    Avro(avro::Schema),
    /// The messages at the top of a file.
    Protobuf(Vec<MessageDescriptor>),
    Json,
}

/// Reads the path of indexes that selects a message of a file. Returns the message, and the rest of the payload.
pub(super) fn select<'a>(
    messages: &[MessageDescriptor],
    mut rest: &'a [u8],
) -> Option<(MessageDescriptor, &'a [u8])> {
    let mut number = || usize::try_from(prost::encoding::decode_varint(&mut rest).ok()? >> 1).ok();
    let depth = number()?;
    // The path to the first message is written as an empty one.
    let mut message = messages.get(if depth == 0 { 0 } else { number()? })?.clone();
    for _ in 1..depth {
        let index = number()?;
        let child = message.child_messages().nth(index)?;
        message = child;
    }
    Some((message, rest))
}
