//! Computes a canonical form of an Avro schema. Tools differ in how they order members, abbreviate names and
//! indent.

use serde_json::{Map, Value};

use super::parse::{Primitive, full_name};

/// Returns the canonical form of a schema: without documentation, with full names, and with types in their
/// shortest notation. Equivalent schemas have equal canonical forms.
pub(in crate::schemas) fn normal(schema: &Value) -> Value {
    of_type(schema, "")
}

fn of_type(schema: &Value, namespace: &str) -> Value {
    match schema {
        Value::String(name) if Primitive::parse(name).is_none() => full_name(name, namespace).into(),
        Value::Array(branches) => branches.iter().map(|branch| of_type(branch, namespace)).collect(),
        Value::Object(object) => of_object(object, namespace),
        other => other.clone(),
    }
}

fn of_object(object: &Map<String, Value>, namespace: &str) -> Value {
    let mut normal = object.clone();
    normal.remove("doc");
    let mut inner = namespace.to_owned();
    if let Some(name) = object.get("name").and_then(Value::as_str) {
        let declared = normal.remove("namespace");
        let full = full_name(name, declared.as_ref().and_then(Value::as_str).unwrap_or(namespace));
        inner = full.rsplit_once('.').map_or("", |(namespace, _)| namespace).to_owned();
        normal.insert("name".into(), full.into());
    }
    for member in ["items", "values"] {
        if let Some(of) = normal.get_mut(member) {
            *of = of_type(of, namespace);
        }
    }
    if let Some(Value::Array(fields)) = normal.get_mut("fields") {
        for field in fields.iter_mut().filter_map(Value::as_object_mut) {
            field.remove("doc");
            if let Some(of) = field.get_mut("type") {
                *of = of_type(of, &inner);
            }
        }
    }
    match normal.get("type") {
        // An object with only a `type` member is equivalent to that type.
        Some(of) if normal.len() == 1 => of_type(of, namespace),
        _ => Value::Object(normal),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn equivalent_schemas_have_the_same_canonical_form() {
        let long = json!({
            "type": "record", "name": "R", "namespace": "n", "doc": "Of orders.",
            "fields": [
                {"name": "a", "type": {"type": "string"}, "doc": "Its name."},
                {"name": "b", "type": ["null", "R"], "default": null},
                {"name": "c", "type": {"type": "array", "items": {"type": "E2", "doc": ""}}},
            ],
        });
        let short = json!({
            "name": "n.R", "type": "record",
            "fields": [
                {"type": "string", "name": "a"},
                {"name": "b", "type": ["null", "n.R"], "default": null},
                {"name": "c", "type": {"items": "n.E2", "type": "array"}},
            ],
        });
        assert_eq!(normal(&long), normal(&short));
    }

    #[test]
    fn differences_that_affect_values_are_preserved() {
        let field = |more: Value| json!({"type": "record", "name": "R", "fields": [more]});
        let plain = field(json!({"name": "a", "type": "int"}));
        let others = [
            field(json!({"name": "a", "type": "int", "default": 1})),
            field(json!({"name": "a", "type": {"type": "int", "logicalType": "date"}})),
            field(json!({"name": "b", "type": "int"})),
            json!({"type": "record", "name": "S", "fields": [{"name": "a", "type": "int"}]}),
        ];
        for other in others {
            assert_ne!(normal(&plain), normal(&other), "{other}");
        }
    }
}
