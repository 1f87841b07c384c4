//! Checks that a new schema is a well-formed definition of its type. Stored schemas are not checked again.

use magnetar_proto_pulsar::api;
use magnetar_proto_pulsar::api::schema::Type;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::compatibility::Incompatible;
use super::error::DefinitionError;
use super::{avro, key_value, protobuf};

/// Maximum nesting depth of a schema's JSON. Java's JSON parser stops at this depth, so Java clients could
/// not read a deeper schema.
const DEPTH_MAX: usize = 1_000;

/// The nesting depth at which `serde_json` stops building values. For a schema this deep, only the JSON
/// syntax is checked.
const PARSER_DEPTH: usize = 128;

pub fn validate(schema: &api::Schema) -> Result<(), Incompatible> {
    check(schema).map_err(Incompatible::invalid)
}

fn check(schema: &api::Schema) -> Result<(), DefinitionError> {
    let data = &schema.schema_data[..];
    match schema.r#type() {
        Type::Avro | Type::Protobuf => check_json(data, avro::Schema::check),
        // Old clients describe JSON with a JSON Schema instead of Avro's schema syntax.
        Type::Json => {
            check_json(data, |data| if is_json_schema(data) { Ok(()) } else { avro::Schema::check(data) })
        }
        Type::ProtobufNative => check_json(data, protobuf::Schema::check),
        Type::KeyValue => {
            let [key, value] = key_value::halves(schema).ok_or(DefinitionError::NotAPair)?;
            check(&key).map_err(|error| DefinitionError::InPart { part: "key", error: Box::new(error) })?;
            check(&value).map_err(|error| DefinitionError::InPart { part: "value", error: Box::new(error) })
        }
        // The data of these types is never parsed as a definition.
        Type::None | Type::AutoConsume | Type::External => Ok(()),
        // The Python client sends a missing definition as JSON `null`.
        _ if matches!(data, b"" | b"null") => Ok(()),
        primitive => Err(DefinitionError::UnexpectedDefinition(primitive)),
    }
}

fn check_json(
    data: &[u8],
    parse: impl FnOnce(&[u8]) -> Result<(), DefinitionError>,
) -> Result<(), DefinitionError> {
    match depth(data) {
        ..PARSER_DEPTH => parse(data),
        PARSER_DEPTH..=DEPTH_MAX => {
            serde_json::from_slice::<IgnoredAny>(data).map(drop).map_err(DefinitionError::Json)
        }
        depth => Err(DefinitionError::TooDeep { depth, max: DEPTH_MAX }),
    }
}

fn is_json_schema(data: &[u8]) -> bool {
    serde_json::from_slice::<Value>(data).is_ok_and(|json| json["type"] == "object")
}

/// Returns how deeply the arrays and objects of a JSON text are nested.
fn depth(json: &[u8]) -> usize {
    let mut depth = 0_usize;
    let mut deepest = 0;
    let mut in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' if in_string => _ = bytes.next(),
            b'[' | b'{' if !in_string => depth += 1,
            b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_valid(of: Type, data: impl Into<Vec<u8>>) -> bool {
        let property = |key: &str, value: &str| api::KeyValue { key: key.into(), value: value.into() };
        let properties = vec![property("key.schema.type", "STRING"), property("value.schema.type", "AVRO")];
        validate(&api::Schema {
            name: "t".into(),
            schema_data: data.into().into(),
            r#type: of.into(),
            properties,
        })
        .is_ok()
    }

    fn record(types: &[&str]) -> String {
        let fields = types.iter().enumerate().map(|(n, of)| format!(r#"{{"name":"f{n}","type":{of}}}"#));
        format!(
            r#"{{"type":"record","name":"R","namespace":"n","fields":[{}]}}"#,
            Vec::from_iter(fields).join(",")
        )
    }

    fn nested(depth: usize) -> String {
        format!(r#"{}"int"{}"#, r#"{"type":"array","items":"#.repeat(depth), "}".repeat(depth))
    }

    #[test]
    fn definitions_in_avros_form_must_parse() {
        let symbol = |symbol: &str| format!(r#"{{"type":"enum","name":"E","symbols":["{symbol}"]}}"#);
        let cases = [
            (record(&[r#""int""#, r#"["null","R"]"#]), true),
            (format!(r#"{{"type":"int","doc":"\"{}"}}"#, "[".repeat(2_000)), true),
            (record(&[&symbol("A"), &symbol("A")]), true),
            (record(&[r#""E""#, &symbol("A")]), true),
            (record(&[r#""int""#; 30_000]), true),
            (nested(127), true),
            (nested(128), true),
            (nested(1_000), true),
            (nested(1_001), false),
            (nested(100_000), false),
            (nested(500) + "}", false),
            (record(&[&symbol("A"), &symbol("B")]), false),
            (record(&[r#""Unknown""#]), false),
            (r#"{"type":"record","name":"R"}"#.into(), false),
            ("{}".into(), false),
            ("text".into(), false),
            (String::new(), false),
        ];
        for (data, expected) in cases {
            for of in [Type::Avro, Type::Json, Type::Protobuf] {
                assert_eq!(is_valid(of, data.as_str()), expected, "{of:?} {data:.100}");
            }
        }
    }

    #[test]
    fn other_types_are_checked_in_their_own_form() {
        let json_schema = r#"{"type":"object","properties":{"a":{"type":"integer"}}}"#;
        assert!(is_valid(Type::Json, json_schema) && !is_valid(Type::Avro, json_schema));
        assert!(is_valid(Type::String, "null"));
        assert!(is_valid(Type::String, "") && !is_valid(Type::String, "x") && is_valid(Type::External, "x"));
        // The descriptors hold one file with the empty message M.
        let native =
            |root: &str| format!(r#"{{"rootMessageTypeName":"{root}","fileDescriptorSet":"CgUiAwoBTQ=="}}"#);
        assert!(is_valid(Type::ProtobufNative, native("M")));
        assert!(!is_valid(Type::ProtobufNative, native("N")) && !is_valid(Type::ProtobufNative, "{}"));
        let pair = |value: &str| {
            [&(-1_i32).to_be_bytes(), &(value.len() as u32).to_be_bytes(), value.as_bytes()].concat()
        };
        assert!(is_valid(Type::KeyValue, pair(r#""int""#)));
        assert!(!is_valid(Type::KeyValue, pair("{")) && !is_valid(Type::KeyValue, "x"));
    }
}
