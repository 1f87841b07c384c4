//! Renders a payload as text that a person can read and edit, and encodes such text as a payload.

use std::borrow::Cow;
use std::io::{self, Write};

use magnetar_common::text::{from_hex, hex};
use magnetar_proto_pulsar::api::schema::Type;
use magnetar_proto_pulsar::api::{self};
use prost_reflect::MessageDescriptor;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::EncodeError;
use super::registered::{self, Framed, HEADER_BYTES};
use super::{avro, key_value, protobuf_json};

/// Maximum size of the JSON for one payload. A few bytes of input can declare a practically endless list.
const JSON_BYTES_MAX: usize = 7 << 20;
/// Maximum size of a payload with terminal escape characters that is shown as text. Each escape character
/// takes six bytes in JSON.
const COLOURED_BYTES_MAX: usize = 1 << 20;

/// The way in which a payload is represented as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "PayloadFormat")]
pub enum Format {
    /// The payload itself, which is valid UTF-8.
    Text,
    /// JSON that was decoded from the payload with its schema.
    Decoded,
    Hex,
    /// The message has no value, which is not the same as an empty one.
    Null,
}

/// A converter between text and the payloads of one schema. The default codec handles payloads without a
/// schema.
#[derive(Default)]
pub struct Codec(pub(super) Kind);

#[derive(Default)]
pub(super) enum Kind {
    #[default]
    Bytes,
    Json,
    Bool,
    /// A big-endian integer of this many bytes.
    Integer(usize),
    Float,
    Double,
    Avro(avro::Schema),
    Protobuf(MessageDescriptor),
    /// A key and a value, each prefixed with its length.
    Pair(Box<[Codec; 2]>),
    /// A payload that begins with this id of a registry's schema.
    Registered(u32, Framed),
}

impl Codec {
    /// Creates the codec for a schema. A schema that cannot be parsed is treated as no schema.
    pub fn new(schema: &api::Schema) -> Self {
        Codec(Self::kind(schema).unwrap_or_default())
    }

    fn kind(schema: &api::Schema) -> Option<Kind> {
        Some(match schema.r#type() {
            Type::Json => Kind::Json,
            Type::Bool => Kind::Bool,
            Type::Int8 => Kind::Integer(1),
            Type::Int16 => Kind::Integer(2),
            Type::Int32 => Kind::Integer(4),
            Type::Int64 | Type::Date | Type::Time | Type::Timestamp => Kind::Integer(8),
            Type::Float => Kind::Float,
            Type::Double => Kind::Double,
            Type::Avro => Kind::Avro(avro::Schema::parse(&schema.schema_data).ok()?),
            Type::Protobuf => Kind::Protobuf(protobuf_json::flat(schema)?),
            Type::ProtobufNative => Kind::Protobuf(protobuf_json::native(schema)?),
            Type::KeyValue => {
                let [key, value] = key_value::halves(schema)?.each_ref().map(Codec::new);
                let is_apart = schema
                    .properties
                    .iter()
                    .any(|pair| pair.key == "kv.encoding.type" && pair.value == "SEPARATED");
                if is_apart { value.0 } else { Kind::Pair(Box::new([key, value])) }
            }
            _ => Kind::Bytes,
        })
    }

    /// Returns whether this codec decodes payloads, as opposed to showing their bytes unchanged.
    pub fn decodes(&self) -> bool {
        !matches!(self.0, Kind::Bytes | Kind::Json)
    }

    /// Renders a payload as text. A payload that does not match the schema is shown as plain text or hex.
    /// Adds the number of bytes processed to `work`.
    pub fn show<'a>(&self, payload: &'a [u8], work: &mut usize) -> (Format, Cow<'a, str>) {
        let mut json = Bounded(Vec::new());
        let fits = self.decode(payload, &mut json, work);
        *work += payload.len() + json.0.len();
        if let Some(json) = fits.and_then(|()| String::from_utf8(json.0).ok()) {
            return (Format::Decoded, json.into());
        }
        let is_binary = |byte: &u8| {
            byte.is_ascii_control()
                && !byte.is_ascii_whitespace()
                && (*byte != 0x1b || payload.len() > COLOURED_BYTES_MAX)
        };
        match str::from_utf8(payload) {
            Ok(text) if !payload.iter().any(is_binary) => (Format::Text, text.into()),
            _ => (Format::Hex, hex(payload).into()),
        }
    }

    fn decode(&self, payload: &[u8], out: &mut Bounded, work: &mut usize) -> Option<()> {
        match &self.0 {
            Kind::Bytes | Kind::Json => None,
            Kind::Bool => write!(out, "{}", <[u8; 1]>::try_from(payload).ok()? != [0]).ok(),
            Kind::Integer(bytes) => {
                let (sign, rest) = payload.split_first().filter(|_| payload.len() == *bytes)?;
                let number =
                    rest.iter().fold(i64::from(*sign as i8), |number, byte| number << 8 | i64::from(*byte));
                write!(out, "{number}").ok()
            }
            Kind::Float => write!(out, "{:?}", f32::from_be_bytes(payload.try_into().ok()?)).ok(),
            Kind::Double => write!(out, "{:?}", f64::from_be_bytes(payload.try_into().ok()?)).ok(),
            Kind::Avro(schema) => avro::to_json(schema, payload, out),
            Kind::Protobuf(of) => protobuf_json::to_json(of, payload, out),
            Kind::Registered(_, framed) => {
                let body = payload.get(HEADER_BYTES..)?;
                match framed {
                    Framed::Avro(schema) => avro::to_json(schema, body, out),
                    Framed::Json => serde_json::from_slice::<serde::de::IgnoredAny>(body)
                        .ok()
                        .and(out.write_all(body).ok()),
                    Framed::Protobuf(messages) => {
                        let (message, body) = registered::select(messages, body)?;
                        protobuf_json::to_json(&message, body, out)
                    }
                }
            }
            Kind::Pair(codecs) => {
                let (key, rest) = key_value::take(payload)?;
                let mut half = |codec: &Codec, bytes| match codec.show(bytes, work) {
                    (Format::Decoded, json) => json.into_owned(),
                    (_, text) => Value::from(text).to_string(),
                };
                let key = half(&codecs[0], key);
                let value = half(&codecs[1], key_value::take(rest)?.0);
                write!(out, r#"{{"key":{key},"value":{value}}}"#).ok()
            }
        }
    }

    /// Encodes edited text as a payload. `shown` is the format in which the original payload was shown.
    pub fn parse(&self, text: &str, shown: Format) -> Result<Vec<u8>, EncodeError> {
        let json = || serde_json::from_str::<Value>(text).map_err(EncodeError::Json);
        match &self.0 {
            _ if shown == Format::Hex => from_hex(text).ok_or(EncodeError::NotHex),
            Kind::Bytes => Ok(text.into()),
            Kind::Json => json().map(|_| text.into()),
            Kind::Bool => {
                Ok(vec![json()?.as_bool().ok_or_else(|| EncodeError::expected("true or false"))?.into()])
            }
            Kind::Integer(bytes) => {
                let number = json()?.as_i64().filter(|number| matches!(number >> (8 * bytes - 1), 0 | -1));
                let number = number
                    .ok_or_else(|| EncodeError::expected(format!("an integer of {} bits", 8 * bytes)))?;
                Ok(number.to_be_bytes()[8 - bytes..].into())
            }
            Kind::Float => Ok(text
                .trim()
                .parse::<f32>()
                .map_err(|_| EncodeError::expected("a number"))?
                .to_be_bytes()
                .into()),
            Kind::Double => Ok(text
                .trim()
                .parse::<f64>()
                .map_err(|_| EncodeError::expected("a number"))?
                .to_be_bytes()
                .into()),
            Kind::Avro(schema) => avro::from_json(schema, &json()?),
            Kind::Protobuf(of) => protobuf_json::from_json(of, &json()?),
            Kind::Pair(_) => Err(EncodeError::KeyValue),
            Kind::Registered(id, framed) => {
                let body = match framed {
                    Framed::Avro(schema) => avro::from_json(schema, &json()?)?,
                    Framed::Json => json().map(|_| text.into())?,
                    Framed::Protobuf(messages) => match &messages[..] {
                        [only] if only.child_messages().all(|child| child.is_map_entry()) => {
                            [vec![0], protobuf_json::from_json(only, &json()?)?].concat()
                        }
                        _ => return Err(EncodeError::expected("a Protobuf schema with only one message")),
                    },
                };
                Ok([&[0][..], &id.to_be_bytes(), &body].concat())
            }
        }
    }
}

struct Bounded(Vec<u8>);

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(&bytes[..bytes.len().min(JSON_BYTES_MAX - self.0.len())])
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = r#"{"type":"record","name":"L","fields":[{"name":"next","type":["null","L"]}]}"#;

    fn codec(of: Type, data: &'static str) -> Codec {
        let properties = vec![api::KeyValue { key: "__PARSING_INFO__".into(), value: data.into() }];
        Codec::new(&api::Schema {
            r#type: of.into(),
            schema_data: data.into(),
            properties,
            ..Default::default()
        })
    }

    #[test]
    fn the_examples_of_the_specifications_become_text_and_the_same_bytes_again() {
        let record = r#"{"type":"record","name":"t","fields":[{"name":"a","type":"long"},{"name":"b","type":"string"}]}"#;
        let numbered = r#"[{"number":1,"name":"a","type":"INT32","label":"LABEL_OPTIONAL"}]"#;
        for (of, schema, bytes, text) in [
            (Type::Avro, record, "36 06 66 6f 6f", r#"{"a":27,"b":"foo"}"#),
            (Type::Avro, r#"{"type":"array","items":"long"}"#, "04 06 36 00", "[3,27]"),
            (Type::Avro, r#"["null","string"]"#, "02 02 61", r#""a""#),
            (Type::Avro, r#""long""#, "7f", "-64"),
            (Type::Avro, r#""float""#, "00 00 80 7f", r#""inf""#),
            (Type::Avro, r#"["string","bytes"]"#, "02 02 61", r#"{"bytes":"61"}"#),
            (Type::Protobuf, numbered, "08 96 01", r#"{"a":150}"#),
            (Type::Int16, "", "ff 7f", "-129"),
            (Type::None, "", "c3 a9 0a", "é\n"),
            (Type::None, "", "00 61", "0061"),
        ] {
            let codec = codec(of, schema);
            let bytes = from_hex(bytes).unwrap();
            let (format, shown) = codec.show(&bytes, &mut 0);
            assert_eq!((&*shown, codec.parse(text, format).unwrap()), (text, bytes.clone()));
        }
    }

    #[test]
    fn an_unbounded_or_mismatched_payload_is_shown_as_hex() {
        for (schema, bytes) in [
            (r#"{"type":"array","items":"null"}"#, from_hex("fe ff ff ff ff ff ff ff 7f 00").unwrap()),
            (LIST, vec![2; 1_000_000]),
            (LIST, vec![0, 0]),
            (r#""string""#, from_hex("fe ff ff ff 7f").unwrap()),
        ] {
            assert_eq!(codec(Type::Avro, schema).show(&bytes, &mut 0).0, Format::Hex, "{schema}");
        }
    }

    #[test]
    fn text_that_does_not_match_the_schema_is_rejected_with_the_field_path() {
        for (of, text, reason) in [
            (Type::Avro, r#"{"next":{"next":1}}"#, "field next: field next: an object is expected"),
            (Type::Avro, r#"{"nxt":null}"#, "field next is missing"),
            (Type::Int8, "128", "an integer of 8 bits is expected"),
        ] {
            assert_eq!(codec(of, LIST).parse(text, Format::Decoded).unwrap_err().to_string(), reason);
        }
    }
}
