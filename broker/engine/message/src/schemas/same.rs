//! Finds the existing version that is equivalent to a given schema.

use std::hash::BuildHasher;

use magnetar_proto_pulsar::api;
use magnetar_proto_pulsar::api::schema::Type;
use serde_json::Value;

use super::avro;

/// Returns the known version that is equivalent to `schema`: it has the same type, and the same data or
/// another notation of the same definition.
pub fn version_of<'a>(
    known: impl Iterator<Item = (u64, &'a api::Schema)> + Clone,
    schema: &api::Schema,
) -> Option<u64> {
    let mut of_type = known.filter(|(_, known)| known.r#type == schema.r#type);
    let same_data = |(_, known): &(u64, &api::Schema)| known.schema_data == schema.schema_data;
    if let Some((version, _)) = of_type.clone().find(same_data) {
        return Some(version);
    }
    let wanted = normal(schema)?;
    of_type.find(|(_, known)| normal(known).as_ref() == Some(&wanted)).map(|(version, _)| version)
}

/// Returns two hashes for finding a schema among many. Schemas with the same data share the first hash, and
/// equivalent schemas share the second. [`version_of`] confirms a match.
pub fn fingerprints(hasher: &impl BuildHasher, schema: &api::Schema) -> [Option<u64>; 2] {
    let exact = hasher.hash_one((false, schema.r#type, &schema.schema_data));
    [Some(exact), normal(schema).map(|normal| hasher.hash_one((true, schema.r#type, normal)))]
}

/// Returns the canonical form of a schema, or `None` if its type does not use Avro's schema syntax.
fn normal(schema: &api::Schema) -> Option<Value> {
    let is_avro = matches!(schema.r#type(), Type::Avro | Type::Json | Type::Protobuf);
    if !is_avro {
        return None;
    }
    let json = serde_json::from_slice(&schema.schema_data).ok()?;
    Some(avro::normal(&json))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_is_known_by_its_meaning_and_type() {
        let schema = |of: Type, data: &str| api::Schema {
            name: "t".into(),
            schema_data: data.to_owned().into(),
            r#type: of.into(),
            properties: vec![],
        };
        let known = [schema(Type::String, ""), schema(Type::Avro, r#"{"type":"int"}"#)];
        let find = |of, data| version_of((4..).zip(&known), &schema(of, data));
        assert_eq!(find(Type::Avro, r#"{"type":"int"}"#), Some(5));
        assert_eq!(find(Type::Avro, r#" "int" "#), Some(5));
        assert_eq!(find(Type::Json, r#""int""#), None);
        assert_eq!(find(Type::Avro, "{"), None);
        assert_eq!(find(Type::String, ""), Some(4));
        assert_eq!(find(Type::String, " "), None);
    }
}
