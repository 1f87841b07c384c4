//! Parses and compares the schemas of the three formats, by the rules of Confluent's registry. No IO.

mod json;
mod proto_compare;
mod proto_compile;
mod proto_editions;
mod proto_options;
mod proto_print;

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_broker_message::schemas::Codec;
use magnetar_broker_message::schemas::registered::{self, Avro};
use magnetar_common::text::hex;
use prost::Message;
use prost_types::{FileDescriptorProto, FileDescriptorSet};
use serde_json::{Value, json};

pub(crate) use self::proto_options::Extras;
use crate::error::{Code, Error, Outcome};
use crate::records::{Definition, Format, Schema};

const TEXT_BYTES_MAX: usize = 512 << 10;

/// A definition with the schemas that it uses under their names. Each of those comes after the ones that it uses.
pub(crate) struct Closure {
    pub(crate) definition: Definition,
    pub(crate) used: Vec<(String, Arc<Schema>)>,
}

pub(crate) enum Parsed {
    /// The schema, and its canonical form with its documentation.
    Avro(Avro, Value),
    Json(json::Document),
    /// The files that the schema imports, followed by its own.
    Protobuf(FileDescriptorSet),
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Code::InvalidSchema.because(format_args!("Invalid schema: {reason}"))
}

/// Removes the white space between the tokens of JSON, and keeps the order of its members.
fn minified(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in text.chars() {
        if is_in_string || !character.is_ascii_whitespace() {
            out.push(character);
        }
        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
    }
    out
}

fn collect_docs(schema: &Value, docs: &mut Vec<Value>) {
    match schema {
        Value::Array(items) => {
            for item in items {
                collect_docs(item, docs);
            }
        }
        Value::Object(object) => {
            docs.extend(object.get("doc").cloned());
            for value in object.values() {
                collect_docs(value, docs);
            }
        }
        _ => {}
    }
}

/// The field of a file's descriptor that `prost_types` lacks.
#[derive(Message)]
struct EditionOfFile {
    #[prost(int32, tag = "14")]
    edition: i32,
}

/// Decodes a Protobuf descriptor in Base64, and returns it with the number of its edition.
fn descriptor_in(text: &str) -> Option<(FileDescriptorProto, i32)> {
    let bytes = BASE64_STANDARD.decode(text).ok()?;
    Some((FileDescriptorProto::decode(&bytes[..]).ok()?, EditionOfFile::decode(&bytes[..]).ok()?.edition))
}

impl Definition {
    pub(crate) fn is_descriptor(&self) -> bool {
        self.kind == Format::Protobuf && descriptor_in(&self.text).is_some()
    }

    /// Returns the definition as it is stored. Some clients send Protobuf as an encoded descriptor, and all can read text.
    pub(crate) fn into_stored(self) -> Outcome<Definition> {
        let sent = self.text.trim_start_matches('\u{feff}');
        let text = match self.kind {
            Format::Avro | Format::Json => {
                serde_json::from_str::<Value>(sent).map(|_| minified(sent)).map_err(invalid)?
            }
            Format::Protobuf => match descriptor_in(sent) {
                Some((file, edition)) => proto_print::print(&file, edition).map_err(invalid)?,
                None => sent.to_owned(),
            },
        };
        if text.trim().is_empty() || text.len() > TEXT_BYTES_MAX {
            return Err(invalid(format_args!("it must have 1 to {TEXT_BYTES_MAX} bytes")));
        }
        Ok(Definition { text, ..self })
    }
}

impl Parsed {
    pub(crate) fn new(closure: &Closure) -> Outcome<Parsed> {
        let Closure { definition, used } = closure;
        if let Some((name, _)) = used.iter().find(|(_, schema)| schema.definition.kind != definition.kind) {
            return Err(invalid(format_args!("reference {name:?} has another schema type")));
        }
        let texts = used.iter().map(|(name, schema)| (name.clone(), schema.definition.text.as_str()));
        if definition.kind == Format::Protobuf {
            return proto_compile::compile(&definition.text, texts).map(Parsed::Protobuf).map_err(invalid);
        }
        let root: Value = serde_json::from_str(&definition.text).map_err(invalid)?;
        let mut others = Vec::new();
        for (name, text) in texts {
            others.push((name, serde_json::from_str::<Value>(text).map_err(invalid)?));
        }
        if definition.kind == Format::Json {
            return json::Document::new(root, others).map(Parsed::Json).map_err(invalid);
        }
        let others = Vec::from_iter(others.into_iter().map(|(_, other)| other));
        let mut docs = Vec::new();
        collect_docs(&root, &mut docs);
        Ok(Parsed::Avro(Avro::parse(&root, &others).map_err(invalid)?, json!([Avro::normal(&root), docs])))
    }

    /// Returns a hash that ignores the layout of the text, and the order of the members of objects and of the references.
    pub(crate) fn fingerprint(&self, definition: &Definition) -> String {
        let content = match self {
            Parsed::Avro(_, canonical) => canonical.to_string(),
            Parsed::Json(document) => document.root().to_string(),
            Parsed::Protobuf(_) => self.serialized(),
        };
        let all = json!([definition.kind, content, definition.sorted_references()]).to_string();
        hex(ring::digest::digest(&ring::digest::SHA256, all.as_bytes()).as_ref()).replace(' ', "")
    }

    /// Returns the descriptor of a Protobuf schema in Base64.
    pub(crate) fn serialized(&self) -> String {
        let Parsed::Protobuf(files) = self else { return String::new() };
        BASE64_STANDARD.encode(files.file.last().map(Message::encode_to_vec).unwrap_or_default())
    }

    /// Returns the part of a Protobuf schema that is kept if it arrives as a descriptor.
    pub(crate) fn outline(&self) -> Option<String> {
        let Parsed::Protobuf(files) = self else { return None };
        let mut file = files.file.last()?.clone();
        // A text may use Confluent's options without this import, and a descriptor cannot.
        file.dependency.retain(|name| name != proto_compile::CONFLUENT_OPTIONS);
        proto_print::print(&file, 0).ok()
    }

    pub(crate) fn can_read(&self, writer: &Parsed) -> Result<(), String> {
        match (self, writer) {
            (Parsed::Avro(reader, _), Parsed::Avro(writer, _)) => reader.can_read(writer),
            (Parsed::Json(reader), Parsed::Json(writer)) => json::can_read(reader, writer),
            (Parsed::Protobuf(reader), Parsed::Protobuf(writer)) => proto_compare::can_read(reader, writer),
            _ => Err("the schema types differ".into()),
        }
    }

    pub(crate) fn into_codec(self, id: u32) -> Option<Codec> {
        match self {
            Parsed::Avro(schema, _) => Some(schema.into_codec(id)),
            Parsed::Json(_) => Some(registered::json_codec(id)),
            Parsed::Protobuf(files) => registered::protobuf_codec(id, files),
        }
    }
}
