//! Prints the descriptor of a Protobuf file as its text. Custom options, features and services are left out, because no payload depends on them.

use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto};

/// The end of a range that reaches the highest field number.
const NUMBER_END: i32 = 1 << 29;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Proto2,
    Proto3,
    Edition,
}

struct Printer {
    out: String,
    depth: usize,
    syntax: Syntax,
}

/// `edition` is the number that the descriptor has for its edition, if it has one.
pub(super) fn print(file: &FileDescriptorProto, edition: i32) -> Result<String, String> {
    let (syntax, first_line) = match (file.syntax(), edition) {
        ("" | "proto2", _) => (Syntax::Proto2, r#"syntax = "proto2";"#),
        ("proto3", _) => (Syntax::Proto3, r#"syntax = "proto3";"#),
        (_, 1_000) => (Syntax::Edition, r#"edition = "2023";"#),
        (_, 1_001) => (Syntax::Edition, r#"edition = "2024";"#),
        _ => return Err("its edition is not supported; use 2023 or 2024".into()),
    };
    let mut printer = Printer { out: String::new(), depth: 0, syntax };
    printer.line(first_line.into());
    if !file.package().is_empty() {
        printer.line(format!("package {};", file.package()));
    }
    for (index, name) in (0..).zip(&file.dependency) {
        printer.line(format!(
            "import {}{name:?};",
            if file.public_dependency.contains(&index) { "public " } else { "" }
        ));
    }
    let options = file.options.clone().unwrap_or_default();
    let texts = [
        ("java_package", options.java_package),
        ("java_outer_classname", options.java_outer_classname),
        ("go_package", options.go_package),
        ("csharp_namespace", options.csharp_namespace),
    ];
    for (name, value) in texts {
        if let Some(value) = value {
            printer.line(format!("option {name} = {value:?};"));
        }
    }
    if let Some(value) = options.java_multiple_files {
        printer.line(format!("option java_multiple_files = {value};"));
    }
    printer.types(&file.message_type, &file.enum_type)?;
    Ok(printer.out)
}

fn is_map_entry(message: &DescriptorProto) -> bool {
    message.options.as_ref().is_some_and(|options| options.map_entry())
}

fn type_of(field: &FieldDescriptorProto) -> String {
    match &field.type_name {
        Some(name) => name.clone(),
        None => field.r#type().as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    }
}

/// Formats a range whose `last` number is included.
fn range(first: i32, last: i32, max: i32) -> String {
    if last == first {
        first.to_string()
    } else if last >= max {
        format!("{first} to max")
    } else {
        format!("{first} to {last}")
    }
}

impl Printer {
    fn line(&mut self, line: String) {
        self.depth -= usize::from(line == "}");
        self.out += &format!("{}{line}\n", "  ".repeat(self.depth));
        self.depth += usize::from(line.ends_with('{'));
    }

    fn types(&mut self, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) -> Result<(), String> {
        for message in messages.iter().filter(|message| !is_map_entry(message)) {
            self.message(message)?;
        }
        for of in enums {
            self.line(format!("enum {} {{", of.name()));
            if of.options.as_ref().is_some_and(|options| options.allow_alias()) {
                self.line("option allow_alias = true;".into());
            }
            for value in &of.value {
                self.line(format!("{} = {};", value.name(), value.number()));
            }
            self.reserved(
                of.reserved_range.iter().map(|one| range(one.start(), one.end(), i32::MAX)),
                &of.reserved_name,
            );
            self.line("}".into());
        }
        Ok(())
    }

    fn reserved(&mut self, ranges: impl Iterator<Item = String>, names: &[String]) {
        let is_edition = self.syntax == Syntax::Edition;
        let names = names.iter().map(|name| if is_edition { name.clone() } else { format!("{name:?}") });
        for reserved in ranges.chain(names) {
            self.line(format!("reserved {reserved};"));
        }
    }

    fn message(&mut self, message: &DescriptorProto) -> Result<(), String> {
        self.line(format!("message {} {{", message.name()));
        let oneof = |field: &FieldDescriptorProto| field.oneof_index.filter(|_| !field.proto3_optional());
        for fields in message.field.chunk_by(|one, next| oneof(one) == oneof(next)) {
            let group =
                oneof(&fields[0]).and_then(|index| message.oneof_decl.get(usize::try_from(index).ok()?));
            if let Some(group) = group {
                self.line(format!("oneof {} {{", group.name()));
            }
            for field in fields {
                self.field(message, field, group.is_some())?;
            }
            if group.is_some() {
                self.line("}".into());
            }
        }
        let ranges = message
            .reserved_range
            .iter()
            .map(|one| range(one.start(), one.end().saturating_sub(1), NUMBER_END - 1));
        self.reserved(ranges, &message.reserved_name);
        for one in &message.extension_range {
            self.line(format!(
                "extensions {};",
                range(one.start(), one.end().saturating_sub(1), NUMBER_END - 1)
            ));
        }
        self.types(&message.nested_type, &message.enum_type)?;
        self.line("}".into());
        Ok(())
    }

    fn field(
        &mut self,
        message: &DescriptorProto,
        field: &FieldDescriptorProto,
        is_in_oneof: bool,
    ) -> Result<(), String> {
        if field.r#type() == Type::Group {
            return Err("a schema with groups must be sent as text".into());
        }
        let local = field.type_name().rsplit('.').next().unwrap_or_default();
        let entry = (field.label() == Label::Repeated && !local.is_empty()).then(|| {
            message.nested_type.iter().find(|nested| nested.name() == local && is_map_entry(nested))
        });
        let label = match field.label() {
            Label::Repeated => "repeated ",
            Label::Required => "required ",
            Label::Optional if is_in_oneof || (self.syntax != Syntax::Proto2 && !field.proto3_optional()) => {
                ""
            }
            Label::Optional => "optional ",
        };
        let declared = match entry.flatten().map(|entry| &entry.field[..]) {
            Some([key, value]) => format!("map<{}, {}>", type_of(key), type_of(value)),
            _ => format!("{label}{}", type_of(field)),
        };
        let mut options = Vec::new();
        if let Some(value) = &field.default_value {
            options.push(match field.r#type() {
                Type::String => format!("default = \"{}\"", value.as_bytes().escape_ascii()),
                Type::Bytes => format!("default = \"{value}\""),
                _ => format!("default = {value}"),
            });
        }
        if let Some(name) = field
            .json_name
            .as_ref()
            .filter(|name| name.to_lowercase() != field.name().replace('_', "").to_lowercase())
        {
            options.push(format!("json_name = {name:?}"));
        }
        let set = field.options.clone().unwrap_or_default();
        options.extend(set.packed.map(|value| format!("packed = {value}")));
        options.extend(set.deprecated.map(|value| format!("deprecated = {value}")));
        let options = if options.is_empty() { String::new() } else { format!(" [{}]", options.join(", ")) };
        self.line(format!("{declared} {} = {}{options};", field.name(), field.number()));
        Ok(())
    }
}
