//! Sanitizes a client's descriptors for `prost-reflect`, which expects the output of a compiler. Other input
//! can overflow its stack, which aborts the process, or make it allocate gigabytes. Only the parts that
//! decoding needs are passed on.

use prost_reflect::{Cardinality, DescriptorPool, MessageDescriptor, Value};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, EnumOptions, FieldOptions, FileDescriptorProto, FileDescriptorSet,
    MessageOptions,
};

use super::protobuf::names_fit_limit;

const FILES_MAX: usize = 256;

/// Builds a descriptor pool. Returns `None` if the files are too large, are invalid, or use Protobuf
/// editions.
pub(super) fn pool(files: FileDescriptorSet) -> Option<DescriptorPool> {
    let is_known =
        |file: &FileDescriptorProto| matches!(file.syntax.as_deref(), None | Some("proto2" | "proto3"));
    if files.file.len() > FILES_MAX || !files.file.iter().all(is_known) || !names_fit_limit(&files) {
        return None;
    }
    let names: Vec<_> = (0..files.file.len()).map(|number| number.to_string()).collect();
    let bare = files.file.into_iter().zip(&names).map(|(file, name)| FileDescriptorProto {
        name: Some(name.clone()),
        // Every file imports all files, and none publicly, because `prost-reflect` follows a cycle of public
        // imports forever.
        dependency: names.clone(),
        package: file.package,
        syntax: file.syntax,
        message_type: file.message_type.into_iter().map(bare_message).collect(),
        enum_type: file.enum_type.into_iter().map(bare_enum).collect(),
        ..Default::default()
    });
    let pool = DescriptorPool::from_file_descriptor_set(FileDescriptorSet { file: bare.collect() }).ok();
    pool.filter(|pool| pool.all_messages().filter(MessageDescriptor::is_map_entry).all(is_plain_entry))
}

fn bare_message(mut message: DescriptorProto) -> DescriptorProto {
    for field in &mut message.field {
        field.default_value = None;
        field.json_name = None;
        field.extendee = None;
        field.options =
            field.options.take().map(|options| FieldOptions { packed: options.packed, ..Default::default() });
    }
    for oneof in &mut message.oneof_decl {
        oneof.options = None;
    }
    DescriptorProto {
        name: message.name,
        field: message.field,
        oneof_decl: message.oneof_decl,
        nested_type: message.nested_type.into_iter().map(bare_message).collect(),
        enum_type: message.enum_type.into_iter().map(bare_enum).collect(),
        options: message
            .options
            .map(|options| MessageOptions { map_entry: options.map_entry, ..Default::default() }),
        ..Default::default()
    }
}

fn bare_enum(mut of: EnumDescriptorProto) -> EnumDescriptorProto {
    for value in &mut of.value {
        value.options = None;
    }
    let options =
        of.options.map(|options| EnumOptions { allow_alias: options.allow_alias, ..Default::default() });
    EnumDescriptorProto { name: of.name, value: of.value, options, ..Default::default() }
}

/// Returns whether a map entry type has a valid key and a non-repeated value. A map directly inside a map
/// would be decoded without a depth limit.
fn is_plain_entry(entry: MessageDescriptor) -> bool {
    let single =
        |number| entry.get_field(number).filter(|field| field.cardinality() != Cardinality::Repeated);
    single(2).and(single(1)).is_some_and(|key| Value::default_value(&key.kind()).into_map_key().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_would_multiply_are_refused() {
        for (package_bytes, messages, is_taken) in
            [(100, 100, true), (2_000, 1, false), (1_000, 10_000, false)]
        {
            let message = |number| DescriptorProto { name: Some(format!("M{number}")), ..Default::default() };
            let file = FileDescriptorProto {
                package: Some("p".repeat(package_bytes)),
                message_type: (0..messages).map(message).collect(),
                ..Default::default()
            };
            assert_eq!(pool(FileDescriptorSet { file: vec![file] }).is_some(), is_taken);
        }
    }
}
