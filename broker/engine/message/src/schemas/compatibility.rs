//! Checks schemas of every type against the compatibility strategy of their namespace.

use magnetar_proto_pulsar::api;
use magnetar_proto_pulsar::api::schema::Type;

use super::error::{DefinitionError, Mismatch};
use super::strategy::Strategy;
use super::{avro, key_value, protobuf};

/// The reason why a schema is incompatible with an earlier version, or is invalid in itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Incompatible {
    /// The earlier version that the schema is incompatible with.
    pub version: u64,
    /// Pulsar's name for the strategy that was applied. Empty if the schema is invalid, in which case
    /// `version` is meaningless.
    pub strategy: &'static str,
    /// A description of the part of the schema that is at fault, and why.
    pub reason: String,
}

impl Incompatible {
    pub(super) fn invalid(error: DefinitionError) -> Self {
        Incompatible { version: 0, strategy: "", reason: error.to_string() }
    }

    /// Returns whether the schema is invalid in itself, regardless of the topic's other schemas.
    pub fn is_invalid(&self) -> bool {
        self.strategy.is_empty()
    }
}

impl std::fmt::Display for Incompatible {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Incompatible { version, strategy, reason } = self;
        if self.is_invalid() {
            write!(f, "the schema definition is not valid: {reason}")
        } else {
            write!(f, "the schema is incompatible with version {version} ({strategy}): {reason}")
        }
    }
}

/// Returns whether the schema has type NONE, which clients use for raw bytes. Such a schema is compatible
/// with every other schema, in both directions.
pub fn is_of_bytes(schema: &api::Schema) -> bool {
    schema.r#type == Type::None as i32
}

/// Checks that `new` is compatible with the existing `versions`, which are ordered oldest first.
pub fn check(
    strategy: Strategy,
    versions: &[(u64, &api::Schema)],
    new: &api::Schema,
) -> Result<(), Incompatible> {
    if is_of_bytes(new) {
        return Ok(());
    }
    let against = versions.iter().rev().filter(|(_, old)| !is_of_bytes(old));
    for (version, old) in against.take(if strategy.is_transitive() { usize::MAX } else { 1 }) {
        let verdict = match strategy {
            Strategy::AlwaysCompatible => Ok(()),
            Strategy::AlwaysIncompatible => Err(Mismatch::ChangeForbidden),
            _ => pairwise(strategy, old, new),
        };
        let incompatible = |mismatch: Mismatch| Incompatible {
            version: *version,
            strategy: strategy.name(),
            reason: mismatch.to_string(),
        };
        verdict.map_err(incompatible)?;
    }
    Ok(())
}

/// Checks that a consumer with the schema `reader` can read the data written with the topic's `versions`.
pub fn check_consumer(
    strategy: Strategy,
    versions: &[(u64, &api::Schema)],
    reader: &api::Schema,
) -> Result<(), Incompatible> {
    let strategy = match strategy {
        Strategy::Backward | Strategy::Forward | Strategy::ForwardTransitive | Strategy::Full => {
            Strategy::Backward
        }
        Strategy::FullTransitive => Strategy::BackwardTransitive,
        other => other,
    };
    check(strategy, versions, reader)
}

fn pairwise(strategy: Strategy, old: &api::Schema, new: &api::Schema) -> Result<(), Mismatch> {
    if strategy.reads_backward() {
        can_read(new, old)?;
    }
    if strategy.reads_forward() {
        can_read(old, new).map_err(|mismatch| Mismatch::Forward(Box::new(mismatch)))?;
    }
    Ok(())
}

/// Checks that data written with `writer` can be read with `reader`.
fn can_read(reader: &api::Schema, writer: &api::Schema) -> Result<(), Mismatch> {
    if reader.r#type != writer.r#type {
        return Err(Mismatch::SchemaType { reader: reader.r#type(), writer: writer.r#type() });
    }
    match reader.r#type() {
        Type::Json => json(reader, writer),
        Type::Avro | Type::Protobuf => avro::can_read(&parse(reader)?, &parse(writer)?),
        Type::ProtobufNative => protobuf::can_read(&native(reader)?, &native(writer)?),
        Type::KeyValue => {
            let reader = pair(reader)?;
            let writer = pair(writer)?;
            for (part, (reader, writer)) in ["key", "value"].iter().zip(reader.iter().zip(&writer)) {
                can_read(reader, writer).map_err(|mismatch| mismatch.within(*part))?;
            }
            Ok(())
        }
        // Primitive types and externally managed schemas have no definition to compare.
        _ => Ok(()),
    }
}

fn parse(schema: &api::Schema) -> Result<avro::Schema, DefinitionError> {
    avro::Schema::parse(&schema.schema_data)
}

fn native(schema: &api::Schema) -> Result<protobuf::Schema, DefinitionError> {
    protobuf::Schema::parse(&schema.schema_data)
}

fn pair(schema: &api::Schema) -> Result<[api::Schema; 2], DefinitionError> {
    key_value::halves(schema).ok_or(DefinitionError::NotAPair)
}

/// Checks that two JSON schemas are compatible. Current clients use Avro's schema syntax. Very old clients
/// use JSON Schema, which has too little information for a comparison and is always accepted.
fn json(reader: &api::Schema, writer: &api::Schema) -> Result<(), Mismatch> {
    let is_json =
        |schema: &api::Schema| serde_json::from_slice::<serde_json::Value>(&schema.schema_data).is_ok();
    match (avro::Schema::parse(&reader.schema_data), avro::Schema::parse(&writer.schema_data)) {
        (Ok(reader), Ok(writer)) => avro::can_read(&reader, &writer),
        // A schema that is too large to compare is in Avro's syntax, and must not pass as a JSON Schema.
        (Err(error @ DefinitionError::TooManyTypes { .. }), _)
        | (_, Err(error @ DefinitionError::TooManyTypes { .. })) => Err(error.into()),
        (Err(_), Err(_)) if is_json(reader) && is_json(writer) => Ok(()),
        // A change between the old and the new syntax means that a client was upgraded or downgraded, and is
        // accepted.
        (Ok(_), Err(_)) if is_json(writer) => Ok(()),
        (Err(_), Ok(_)) if is_json(reader) => Ok(()),
        (Err(error), _) | (_, Err(error)) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema(of: Type, data: impl Into<Vec<u8>>) -> api::Schema {
        api::Schema {
            name: "t".into(),
            schema_data: data.into().into(),
            r#type: of.into(),
            properties: vec![],
        }
    }

    fn record(fields: &[(&str, bool)]) -> String {
        let field = |(name, default): &(&str, bool)| {
            let default = if *default { r#","default":0"# } else { "" };
            format!(r#"{{"name":"{name}","type":"int"{default}}}"#)
        };
        let fields: Vec<String> = fields.iter().map(field).collect();
        format!(r#"{{"type":"record","name":"R","fields":[{}]}}"#, fields.join(","))
    }

    fn verdict(strategy: Strategy, versions: &[String], new: &str, of: Type) -> Result<(), u64> {
        let versions: Vec<api::Schema> = versions.iter().map(|text| schema(of, text.as_str())).collect();
        let numbered: Vec<(u64, &api::Schema)> = (0..).zip(&versions).collect();
        check(strategy, &numbered, &schema(of, new)).map_err(|incompatible| incompatible.version)
    }

    #[test]
    fn each_strategy_checks_its_own_directions() {
        use Strategy::*;
        let one = [record(&[("a", false)])];
        let added = record(&[("a", false), ("b", false)]);
        let optional = record(&[("a", false), ("b", true)]);
        let removed = record(&[]);
        let cases = [
            (AlwaysCompatible, &added, true),
            (AlwaysIncompatible, &one[0], false),
            (Backward, &added, false),
            (Backward, &optional, true),
            (Backward, &removed, true),
            (Forward, &added, true),
            (Forward, &removed, false),
            (Full, &added, false),
            (Full, &optional, true),
            (Full, &removed, false),
        ];
        for of in [Type::Avro, Type::Json, Type::Protobuf] {
            for (strategy, new, expected) in &cases {
                assert_eq!(verdict(*strategy, &one, new, of).is_ok(), *expected, "{strategy:?} {new}");
            }
        }
        assert_eq!(verdict(Full, &[], &added, Type::Avro), Ok(()));
    }

    #[test]
    fn transitive_strategies_check_every_version() {
        let versions = [record(&[]), record(&[("a", true)])];
        let new = record(&[("a", false)]);
        assert_eq!(verdict(Strategy::Backward, &versions, &new, Type::Avro), Ok(()));
        assert_eq!(verdict(Strategy::BackwardTransitive, &versions, &new, Type::Avro), Err(0));
    }

    #[test]
    fn the_type_must_not_change_and_equal_primitives_are_compatible() {
        let text = schema(Type::String, "");
        assert_eq!(check(Strategy::Full, &[(3, &text)], &text), Ok(()));
        let other = check(Strategy::Full, &[(3, &text)], &schema(Type::Int32, ""));
        assert_eq!(
            other.unwrap_err().to_string(),
            "the schema is incompatible with version 3 (FULL): schema type Int32 cannot read schema type String"
        );
    }

    #[test]
    fn the_bytes_schema_is_compatible_with_every_schema() {
        let text = schema(Type::String, "");
        let bytes = schema(Type::None, "");
        for strategy in [Strategy::Full, Strategy::FullTransitive, Strategy::AlwaysIncompatible] {
            assert_eq!(check(strategy, &[(0, &text)], &bytes), Ok(()));
            assert_eq!(check(strategy, &[(0, &bytes)], &text), Ok(()));
            let refused = check(strategy, &[(0, &text), (1, &bytes)], &schema(Type::Int32, ""));
            assert_eq!(refused.map_err(|incompatible| incompatible.version), Err(0), "{strategy:?}");
        }
    }

    #[test]
    fn old_json_schemas_are_accepted_and_garbage_is_rejected() {
        let old = r#"{"type":"object","properties":{}}"#.to_owned();
        let new = record(&[("a", false)]);
        assert_eq!(verdict(Strategy::Full, std::slice::from_ref(&old), &new, Type::Json), Ok(()));
        assert_eq!(verdict(Strategy::Full, std::slice::from_ref(&old), &old, Type::Json), Ok(()));
        assert_eq!(verdict(Strategy::Full, &[old], "{", Type::Json), Err(0));
    }

    #[test]
    fn both_the_key_and_the_value_schema_are_checked() {
        let pair = |key: &str, value: &str| {
            let mut data = Vec::new();
            for part in [key, value] {
                data.extend_from_slice(&(part.len() as u32).to_be_bytes());
                data.extend_from_slice(part.as_bytes());
            }
            let property = |key: &str| api::KeyValue { key: key.into(), value: "AVRO".into() };
            let properties = vec![property("key.schema.type"), property("value.schema.type")];
            api::Schema { properties, ..schema(Type::KeyValue, data) }
        };
        let plain = record(&[("a", false)]);
        let added = record(&[("a", false), ("b", false)]);
        let before = pair(&plain, &plain);
        assert_eq!(check(Strategy::Full, &[(0, &before)], &before), Ok(()));
        for (new, part) in [(pair(&added, &plain), "key"), (pair(&plain, &added), "value")] {
            let refused = check(Strategy::Backward, &[(0, &before)], &new).unwrap_err();
            assert!(refused.reason.starts_with(part), "{refused}");
        }
    }

    #[test]
    fn a_consumer_schema_is_only_checked_for_backward_compatibility() {
        let written = schema(Type::Avro, record(&[("a", false)]));
        let fewer = schema(Type::Avro, record(&[]));
        let more = schema(Type::Avro, record(&[("a", false), ("b", false)]));
        for strategy in [Strategy::Full, Strategy::Forward, Strategy::FullTransitive] {
            assert_eq!(check_consumer(strategy, &[(0, &written)], &fewer), Ok(()));
            assert!(check_consumer(strategy, &[(0, &written)], &more).is_err());
        }
        assert_eq!(check_consumer(Strategy::AlwaysCompatible, &[(0, &written)], &more), Ok(()));
    }
}
