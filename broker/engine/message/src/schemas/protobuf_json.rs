//! Converts Protobuf messages to and from JSON, using either of Pulsar's schema types PROTOBUF and
//! PROTOBUF_NATIVE.

use std::io::{self, Write};

use magnetar_proto_pulsar::api;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};
use serde_json::Value;

use super::error::EncodeError;
use super::protobuf::descriptors;
use super::protobuf_pool::pool;

/// Maximum size of a message that is decoded. A decoded message can take a hundred times its encoded size.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
const DEPTH_MAX: u32 = 64;

/// Returns the root message descriptor of a PROTOBUF_NATIVE schema.
pub(super) fn native(schema: &api::Schema) -> Option<MessageDescriptor> {
    let (root, files) = descriptors(&schema.schema_data).ok()?;
    pool(files)?.get_message_by_name(&root)
}

/// Builds a message descriptor from a PROTOBUF schema. That schema has field numbers only for the root
/// message, so nested messages are treated as bytes and enums as integers.
pub(super) fn flat(schema: &api::Schema) -> Option<MessageDescriptor> {
    let info = schema.properties.iter().find(|property| property.key == "__PARSING_INFO__")?;
    let field = |info: &Value| {
        let of = match Type::from_str_name(&format!("TYPE_{}", info["type"].as_str()?))? {
            Type::Message => Type::Bytes,
            Type::Enum => Type::Int32,
            of => of,
        };
        Some(FieldDescriptorProto {
            name: Some(info["name"].as_str()?.into()),
            number: Some(info["number"].as_i64()?.try_into().ok()?),
            label: Some(Label::from_str_name(info["label"].as_str()?)?.into()),
            r#type: Some(of.into()),
            ..Default::default()
        })
    };
    let field =
        serde_json::from_str::<Vec<Value>>(&info.value).ok()?.iter().map(field).collect::<Option<_>>()?;
    let message_type = vec![DescriptorProto { name: Some("Root".into()), field, ..Default::default() }];
    let file =
        vec![FileDescriptorProto { name: Some("root.proto".into()), message_type, ..Default::default() }];
    pool(FileDescriptorSet { file })?.get_message_by_name("Root")
}

/// Writes a message as JSON. Returns `None` if the message is invalid or too large, or has fields unknown to
/// the schema, which the JSON would hide.
pub(super) fn to_json(of: &MessageDescriptor, bytes: &[u8], out: &mut dyn Write) -> Option<()> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let message = DynamicMessage::decode(of.clone(), bytes).ok().filter(is_known)?;
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    message
        .serialize_with_options(&mut serde_json::Serializer::with_formatter(out, DepthLimiter(0)), &options)
        .ok()
}

fn is_known(message: &DynamicMessage) -> bool {
    let is_fine = |value: &prost_reflect::Value| value.as_message().is_none_or(is_known);
    message.unknown_fields().next().is_none()
        && message.fields().all(|(_, value)| match value {
            prost_reflect::Value::List(items) => items.iter().all(is_fine),
            prost_reflect::Value::Map(items) => items.values().all(is_fine),
            value => is_fine(value),
        })
}

pub(super) fn from_json(of: &MessageDescriptor, value: &Value) -> Result<Vec<u8>, EncodeError> {
    DynamicMessage::deserialize(of.clone(), value)
        .map(|message| message.encode_to_vec())
        .map_err(EncodeError::Protobuf)
}

/// A JSON formatter that limits the nesting depth. An `Any` is decoded while it is written, which bypasses
/// the decoder's own depth limit.
struct DepthLimiter(u32);

impl serde_json::ser::Formatter for DepthLimiter {
    fn begin_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.0 += 1;
        if self.0 > DEPTH_MAX { Err(io::ErrorKind::InvalidData.into()) } else { out.write_all(b"{") }
    }

    fn end_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.0 -= 1;
        out.write_all(b"}")
    }
}
