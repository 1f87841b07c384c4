//! Parses PROTOBUF_NATIVE schemas and checks their compatibility: a field number must not change its meaning.

use std::collections::BTreeMap;

use magnetar_proto_pulsar::message::decode_base64;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use serde_json::Value;

use super::error::{DefinitionError, Mismatch};

const NAME_BYTES_MAX: usize = 1 << 10;
/// Maximum memory for the full names in one schema. Allows about 40,000 messages, fields and enum values.
const NAMES_BYTES_MAX: u64 = 8 << 20;
/// The approximate memory of one message, field or enum value, excluding its name.
const MEMBER_BYTES: u64 = 128;

/// A parsed PROTOBUF_NATIVE schema: the root message's name, and all messages by full name.
pub(super) struct Schema {
    root: String,
    messages: BTreeMap<String, DescriptorProto>,
}

impl Schema {
    /// Parses Pulsar's JSON wrapper and the base64 `FileDescriptorSet` in it.
    pub(super) fn parse(data: &[u8]) -> Result<Schema, DefinitionError> {
        let (root, set) = descriptors(data)?;
        let mut messages = BTreeMap::new();
        for file in set.file {
            collect(file.package.as_deref().unwrap_or_default(), file.message_type, &mut messages);
        }
        if messages.contains_key(&root) {
            Ok(Schema { root, messages })
        } else {
            Err(DefinitionError::UndefinedRoot(root))
        }
    }

    /// Checks that the schema is well-formed. A schema whose only fault is being too large for
    /// [`Self::parse`] is accepted.
    pub(super) fn check(data: &[u8]) -> Result<(), DefinitionError> {
        match Schema::parse(data) {
            Ok(_) | Err(DefinitionError::DescriptorsTooLarge) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Decodes a PROTOBUF_NATIVE schema into the name of its root message and its file descriptors.
pub(super) fn descriptors(data: &[u8]) -> Result<(String, FileDescriptorSet), DefinitionError> {
    let json: Value = serde_json::from_slice(data)?;
    let text =
        |name: &'static str| json.get(name).and_then(Value::as_str).ok_or(DefinitionError::Missing(name));
    let root = text("rootMessageTypeName")?.to_owned();
    let set = decode_base64(text("fileDescriptorSet")?.as_bytes())
        .ok_or(DefinitionError::Malformed("\"fileDescriptorSet\" must be base64"))?;
    let set = FileDescriptorSet::decode(set)?;
    if names_fit_limit(&set) { Ok((root, set)) } else { Err(DefinitionError::DescriptorsTooLarge) }
}

/// Returns whether the full names of all types and fields fit the memory limit. Each full name repeats the
/// names of the enclosing scopes.
pub(super) fn names_fit_limit(set: &FileDescriptorSet) -> bool {
    let bytes =
        set.file.iter().map(|file| name_bytes(file.package().len(), &file.message_type, &file.enum_type));
    bytes.sum::<u64>() < NAMES_BYTES_MAX
}

fn name_bytes(scope: usize, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) -> u64 {
    let cost =
        |bytes: usize| if bytes > NAME_BYTES_MAX { NAMES_BYTES_MAX } else { bytes as u64 + MEMBER_BYTES };
    let of_enums = enums.iter().flat_map(|of| of.value.iter().map(|value| value.name()).chain([of.name()]));
    let of_messages = messages.iter().map(|of| {
        let scope = scope + 1 + of.name().len();
        let fields = of.field.iter().map(|field| field.name().len() + field.type_name().len());
        let members = fields.chain(of.oneof_decl.iter().map(|oneof| oneof.name().len()));
        members.map(|bytes| cost(scope + bytes)).sum::<u64>()
            + name_bytes(scope, &of.nested_type, &of.enum_type)
    });
    of_enums.map(|name| cost(scope + name.len())).chain(of_messages).sum::<u64>() + cost(scope)
}

fn collect(scope: &str, messages: Vec<DescriptorProto>, into: &mut BTreeMap<String, DescriptorProto>) {
    for mut message in messages {
        let name = message.name.clone().unwrap_or_default();
        let full = if scope.is_empty() { name } else { format!("{scope}.{name}") };
        collect(&full, std::mem::take(&mut message.nested_type), into);
        into.insert(full, message);
    }
}

/// Checks that messages written with `writer` can be read with `reader`.
pub(super) fn can_read(reader: &Schema, writer: &Schema) -> Result<(), Mismatch> {
    if reader.root != writer.root {
        return Err(Mismatch::RootMessage { reader: reader.root.clone(), writer: writer.root.clone() });
    }
    for (name, read) in &reader.messages {
        let Some(written) = writer.messages.get(name) else { continue };
        // The order is reversed, so that the first of several fields with one number counts.
        let by_number = BTreeMap::from_iter(written.field.iter().rev().map(|field| (field.number, field)));
        for field in &read.field {
            check_field(field, by_number.get(&field.number).copied())
                .map_err(|mismatch| mismatch.within(format!("{name}.{}", field.name())))?;
        }
    }
    Ok(())
}

fn check_field(read: &FieldDescriptorProto, written: Option<&FieldDescriptorProto>) -> Result<(), Mismatch> {
    let Some(written) = written else {
        return if read.label() == Label::Required { Err(Mismatch::RequiredMissing) } else { Ok(()) };
    };
    if encoding(read) != encoding(written) {
        return Err(Mismatch::FieldType(read.number()));
    }
    if read.label() == Label::Required && written.label() != Label::Required {
        return Err(Mismatch::RequiredOptional);
    }
    if (read.label() == Label::Repeated) != (written.label() == Label::Repeated) {
        return Err(Mismatch::Repeated);
    }
    Ok(())
}

/// Returns the wire-compatibility class of a field's type. Types of one class can read each other's bytes
/// without changing their meaning.
fn encoding(field: &FieldDescriptorProto) -> (Type, Option<&str>) {
    let class = match field.r#type() {
        Type::Int64 | Type::Uint64 | Type::Int32 | Type::Bool | Type::Uint32 | Type::Enum => Type::Int64,
        Type::Fixed64 | Type::Sfixed64 => Type::Fixed64,
        Type::Fixed32 | Type::Sfixed32 => Type::Fixed32,
        Type::String | Type::Bytes => Type::Bytes,
        Type::Sint32 | Type::Sint64 => Type::Sint64,
        kind @ (Type::Double | Type::Float) => kind,
        kind @ (Type::Group | Type::Message) => return (kind, field.type_name.as_deref()),
    };
    (class, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(name: &str, number: i32, kind: Type, label: Label) -> FieldDescriptorProto {
        FieldDescriptorProto {
            name: Some(name.into()),
            number: Some(number),
            label: Some(label as i32),
            r#type: Some(kind as i32),
            type_name: (kind == Type::Message).then(|| ".p.Other".into()),
            ..Default::default()
        }
    }

    fn schema(root: &str, field: Vec<FieldDescriptorProto>) -> Schema {
        let message = DescriptorProto { name: Some("M".into()), field, ..Default::default() };
        Schema { root: root.into(), messages: BTreeMap::from([("p.M".to_owned(), message)]) }
    }

    #[test]
    fn a_field_number_keeps_its_encoding() {
        use Label::{Optional, Repeated, Required};
        use Type::{Bytes, Int32, Int64, Message, Sint32, String};
        let base = || schema("p.M", vec![field("a", 1, Int32, Optional), field("b", 2, String, Optional)]);
        let reads = |fields| can_read(&schema("p.M", fields), &base());
        let renamed = field("renamed", 2, Bytes, Optional);
        reads(vec![field("a", 1, Int64, Optional), renamed, field("c", 3, Message, Repeated)]).unwrap();
        reads(vec![]).unwrap();
        let other = reads(vec![field("a", 1, Sint32, Optional)]);
        assert_eq!(
            other.unwrap_err().to_string(),
            "p.M.a: field number 1 has an incompatible type in the writer's schema"
        );
        assert!(reads(vec![field("a", 1, Int32, Repeated)]).unwrap_err().to_string().contains("repeated"));
        assert!(reads(vec![field("c", 3, Int32, Required)]).unwrap_err().to_string().contains("required"));
        assert!(can_read(&schema("p.N", vec![]), &base()).unwrap_err().to_string().contains("root"));
    }

    /// Parses a schema as clients send it: Pulsar's JSON wrapper around the file descriptors. The descriptors
    /// define the message `p.Out`, with one field and the nested message `In`.
    #[test]
    fn pulsars_json_is_read_with_messages_nested_in_others() {
        const DESCRIPTORS: &str = "ChsSAXAiFgoDT3V0EgkKAWEYASABKAUaBAoCSW4=";
        let parse = |root: &str| {
            let json = serde_json::json!({ "fileDescriptorSet": DESCRIPTORS, "rootMessageTypeName": root });
            Schema::parse(json.to_string().as_bytes())
        };
        let schema = parse("p.Out").expect("a schema");
        assert_eq!(schema.messages.keys().collect::<Vec<_>>(), ["p.Out", "p.Out.In"]);
        assert_eq!(schema.messages["p.Out"].field, [field("a", 1, Type::Int32, Label::Optional)]);
        can_read(&schema, &schema).unwrap();
        assert!(parse("p.Other").is_err());
    }
}
