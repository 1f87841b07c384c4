//! Lists what a Protobuf schema says beyond its compiled descriptor. No IO.
//!
//! A descriptor loses custom options and an edition's features. They can change the meaning of a value, as the scale of
//! Kafka Connect's decimals does, so two texts that differ in them are different schemas.

use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, UninterpretedOption};
use protox::file::File;

use super::proto_editions;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Extras {
    /// The custom options, each with the name of the element that has it.
    options: Vec<(String, UninterpretedOption)>,
    features: Vec<String>,
}

/// Returns the uninterpreted options of any element of a descriptor.
macro_rules! options {
    ($element:expr) => {
        $element.options.iter().flat_map(|options| &options.uninterpreted_option)
    };
}

impl Extras {
    /// Returns the extras of a text that has been compiled before.
    pub(crate) fn of(text: &str) -> Extras {
        let rewritten = proto_editions::rewrite(text).unwrap_or(None);
        let text = rewritten.as_ref().map_or(text, |rewritten| &rewritten.text);
        let Ok(parsed) = File::from_source("", text) else { return Extras::default() };
        let features = rewritten.map(|rewritten| rewritten.dropped).unwrap_or_default();
        Extras { features, ..Extras::of_file(parsed.file_descriptor_proto()) }
    }

    /// Returns the custom options of a file that has been parsed, and not compiled.
    pub(super) fn of_file(file: &FileDescriptorProto) -> Extras {
        let mut extras = Extras::default();
        extras.add("", options!(file));
        extras.add_types("", &file.message_type, &file.enum_type);
        for service in &file.service {
            extras.add(service.name(), options!(service));
            for method in &service.method {
                extras.add(method.name(), options!(method));
            }
        }
        extras
    }

    pub(super) fn uses_confluent_options(&self) -> bool {
        let mut names = self.options.iter().filter_map(|(_, option)| option.name.first());
        names.any(|name| name.name_part.trim_start_matches('.').starts_with("confluent."))
    }

    fn add<'a>(&mut self, element: &str, options: impl Iterator<Item = &'a UninterpretedOption>) {
        for option in options.filter(|option| option.name.iter().any(|part| part.is_extension)) {
            self.options.push((element.to_owned(), option.clone()));
        }
    }

    fn add_types(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, options!(message));
            for field in &message.field {
                self.add(&format!("{name}.{}", field.name()), options!(field));
            }
            self.add_types(&name, &message.nested_type, &message.enum_type);
        }
        for of in enums {
            self.add(&format!("{scope}.{}", of.name()), options!(of));
            for value in &of.value {
                self.add(&format!("{scope}.{}", value.name()), options!(value));
            }
        }
    }
}
