//! Protobuf messages as JSON and back, by the two kinds of schema that Pulsar has for them.

use std::io::{self, Write};

use magnetar_proto::pulsar::api;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
};
use serde_json::Value;

use super::protobuf::descriptors;

/// A decoded message can take a hundred times its bytes.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Of a full name. It is copied for each of its parts and members.
const NAME_BYTES_MAX: usize = 256;
const FILES_MAX: usize = 256;
const DEPTH_MAX: u32 = 64;

/// Of a PROTOBUF_NATIVE schema.
pub(super) fn native(schema: &api::Schema) -> Option<MessageDescriptor> {
    let (root, mut files) = descriptors(&schema.schema_data).ok().filter(|(_, files)| {
        files.file.len() <= FILES_MAX
            && files
                .file
                .iter()
                .all(|file| has_short_names(file.package().len(), &file.message_type, &file.enum_type))
    })?;
    let names: Vec<_> = (0..files.file.len()).map(|number| number.to_string()).collect();
    for (file, name) in files.file.iter_mut().zip(&names) {
        // Each imports all, and none publicly: a circle of public imports would overflow the stack.
        (file.name, file.dependency) = (Some(name.clone()), names.clone());
        (file.public_dependency, file.weak_dependency) = Default::default();
        (file.options, file.service, file.extension) = Default::default();
        without_options(&mut file.message_type, &mut file.enum_type);
    }
    DescriptorPool::from_file_descriptor_set(files).ok()?.get_message_by_name(&root)
}

fn has_short_names(scope_bytes: usize, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) -> bool {
    scope_bytes + enums.iter().map(|of| of.name().len()).max().unwrap_or(0) <= NAME_BYTES_MAX
        && messages
            .iter()
            .all(|of| has_short_names(scope_bytes + 1 + of.name().len(), &of.nested_type, &of.enum_type))
}

/// Options that no compiler has resolved would be built here, to any depth that a client asks for.
fn without_options(messages: &mut [DescriptorProto], enums: &mut [EnumDescriptorProto]) {
    for of in enums {
        of.options.iter_mut().for_each(|options| options.uninterpreted_option.clear());
        of.value.iter_mut().for_each(|value| value.options = None);
    }
    for message in messages {
        (message.extension, message.extension_range) = Default::default();
        message.options.iter_mut().for_each(|options| options.uninterpreted_option.clear());
        for field in &mut message.field {
            // It would be copied into each message.
            field.default_value = None;
            field.options.iter_mut().for_each(|options| options.uninterpreted_option.clear());
        }
        message.oneof_decl.iter_mut().for_each(|oneof| oneof.options = None);
        without_options(&mut message.nested_type, &mut message.enum_type);
    }
}

/// Of a PROTOBUF schema. It numbers the fields of the root only: messages within are bytes, and enums numbers.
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
    DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file }).ok()?.get_message_by_name("Root")
}

/// `None` also for a message with fields that the schema does not know: JSON would hide them.
pub(super) fn to_json(of: &MessageDescriptor, bytes: &[u8], out: &mut dyn Write) -> Option<()> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return None;
    }
    let message = DynamicMessage::decode(of.clone(), bytes).ok().filter(is_known)?;
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    message
        .serialize_with_options(&mut serde_json::Serializer::with_formatter(out, Shallow(0)), &options)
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

pub(super) fn from_json(of: &MessageDescriptor, value: &Value) -> Result<Vec<u8>, String> {
    DynamicMessage::deserialize(of.clone(), value)
        .map(|message| message.encode_to_vec())
        .map_err(|error| error.to_string())
}

/// Counts open objects. An `Any` is decoded while it is written, beyond the decoder's own limit of depth.
struct Shallow(u32);

impl serde_json::ser::Formatter for Shallow {
    fn begin_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.0 += 1;
        if self.0 > DEPTH_MAX { Err(io::ErrorKind::InvalidData.into()) } else { out.write_all(b"{") }
    }

    fn end_object<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.0 -= 1;
        out.write_all(b"}")
    }
}
