//! Decides whether one Protobuf schema can read the data of another.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The messages of all files by their full names, each with the package of its file and whether the schema itself defines it.
struct Messages<'a>(BTreeMap<String, Found<'a>>);

#[derive(Clone, Copy)]
struct Found<'a> {
    message: &'a DescriptorProto,
    package: &'a str,
    is_own: bool,
}

impl<'a> Messages<'a> {
    fn of(files: &'a FileDescriptorSet) -> Self {
        let mut all = BTreeMap::new();
        for (number, file) in (1..).zip(&files.file) {
            let scope =
                if file.package().is_empty() { String::new() } else { format!(".{}", file.package()) };
            let mut stack = Vec::from_iter(file.message_type.iter().map(|message| (scope.clone(), message)));
            while let Some((scope, message)) = stack.pop() {
                let name = format!("{scope}.{}", message.name());
                stack.extend(message.nested_type.iter().map(|nested| (name.clone(), nested)));
                all.insert(
                    name,
                    Found { message, package: file.package(), is_own: number == files.file.len() },
                );
            }
        }
        Messages(all)
    }
}

impl Found<'_> {
    fn is_map_entry(&self) -> bool {
        self.message.options.as_ref().is_some_and(|options| options.map_entry())
    }

    /// Returns the name of a message without its package. An imported message may move to another package.
    fn local<'n>(&self, full: &'n str) -> &'n str {
        full[1 + self.package.len()..].trim_start_matches('.')
    }

    fn oneof_of(&self, field: &FieldDescriptorProto) -> Option<&str> {
        let index = field.oneof_index.filter(|_| !field.proto3_optional())?;
        Some(self.message.oneof_decl.get(usize::try_from(index).ok()?)?.name())
    }
}

pub(super) fn can_read(reader: &FileDescriptorSet, writer: &FileDescriptorSet) -> Result<(), String> {
    let [read, written] = [reader, writer].map(|files| files.file.last().map_or("", |file| file.package()));
    if read != written {
        return Err(format!("the package {written:?} has become {read:?}"));
    }
    let readers = Messages::of(reader);
    let writers = Messages::of(writer);
    let mut pairs = Vec::new();
    for (name, _) in writers.0.iter().filter(|(_, found)| found.is_own && !found.is_map_entry()) {
        if !readers.0.get(name).is_some_and(|found| found.is_own) {
            return Err(format!("message {} is missing", &name[1..]));
        }
        pairs.push((name.as_str(), name.as_str()));
    }
    let mut seen = HashSet::new();
    while let Some((read, written)) = pairs.pop() {
        if let (Some(reader), Some(writer)) = (readers.0.get(read), writers.0.get(written))
            && seen.insert((read, written))
        {
            let nested = compare_messages(*reader, *writer)
                .map_err(|reason| format!("message {}: {reason}", &read[1..]))?;
            for (number, read, written) in nested {
                let Some((reader, writer)) = readers.0.get(read).zip(writers.0.get(written)) else {
                    continue;
                };
                let is_same = if reader.is_map_entry() || writer.is_map_entry() {
                    reader.is_map_entry() == writer.is_map_entry()
                } else {
                    reader.local(read) == writer.local(written)
                };
                if !is_same {
                    return Err(format!(
                        "field {number} has the type {} instead of {}",
                        &read[1..],
                        &written[1..]
                    ));
                }
                pairs.push((read, written));
            }
        }
    }
    Ok(())
}

/// Returns the class of a field's type. The types of one class can read each other's bytes.
fn class_of(field: &FieldDescriptorProto) -> Type {
    match field.r#type() {
        Type::Int32 | Type::Int64 | Type::Uint32 | Type::Uint64 | Type::Bool | Type::Enum => Type::Int64,
        Type::Sint32 | Type::Sint64 => Type::Sint64,
        Type::Fixed32 | Type::Sfixed32 => Type::Fixed32,
        Type::Fixed64 | Type::Sfixed64 => Type::Fixed64,
        Type::String | Type::Bytes => Type::Bytes,
        other => other,
    }
}

/// Compares the fields of two messages. Returns the number and both types of each field that is a message.
fn compare_messages<'a>(
    reader: Found<'a>,
    writer: Found<'a>,
) -> Result<Vec<(i32, &'a str, &'a str)>, String> {
    let by_number = |found: Found<'a>| {
        HashMap::<_, _>::from_iter(found.message.field.iter().map(|field| (field.number(), field)))
    };
    let read_fields = by_number(reader);
    let written_fields = by_number(writer);
    let mut nested = Vec::new();
    // The map has, for each of the reader's oneofs, the writer's oneofs and fields that its members come from.
    let mut origins = BTreeMap::<&str, BTreeSet<Result<&str, i32>>>::new();
    for read in &reader.message.field {
        let number = read.number();
        let Some(written) = written_fields.get(&number) else {
            if read.label() == Label::Required {
                return Err(format!("the required field {number} is new"));
            }
            continue;
        };
        let is_repeated = |field: &FieldDescriptorProto| field.label() == Label::Repeated;
        match class_of(read) {
            class if class != class_of(written) => {
                return Err(format!("field {number} has an incompatible type"));
            }
            Type::Message | Type::Group => nested.push((number, read.type_name(), written.type_name())),
            Type::Bytes => {}
            _ if is_repeated(read) != is_repeated(written) => {
                return Err(format!("field {number} is repeated in only one schema"));
            }
            _ => {}
        }
        if let Some(oneof) = reader.oneof_of(read) {
            origins.entry(oneof).or_default().insert(writer.oneof_of(written).ok_or(number));
        }
    }
    if let Some((oneof, _)) = origins.iter().find(|(_, origins)| origins.len() > 1) {
        return Err(format!("oneof {oneof} joins fields that could be set together"));
    }
    for written in writer.message.field.iter().filter(|field| !read_fields.contains_key(&field.number())) {
        let lives_on = |oneof: &str| {
            reader.message.oneof_decl.iter().any(|kept| kept.name() == oneof)
                || origins.values().any(|origins| origins.contains(&Ok(oneof)))
        };
        if written.label() == Label::Required || writer.oneof_of(written).is_some_and(lives_on) {
            return Err(format!(
                "field {} is missing, and was required or a member of a oneof",
                written.number()
            ));
        }
    }
    Ok(nested)
}
