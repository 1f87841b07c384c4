//! Tests which changes of a schema each level and each format allow.

use serde_json::{Value, json};

use crate::client::{Registry, primitive, record};

/// Registers the versions in a new subject, and returns whether the level admits the last one. Asking and
/// registering must agree.
#[track_caller]
fn admits(registry: &Registry, level: &str, versions: &[Value]) -> bool {
    let subject = format!("s{}", registry.get("subjects").unwrap().as_array().unwrap().len());
    let (last, earlier) = versions.split_last().unwrap();
    registry.set_level(&subject, "NONE");
    for version in earlier {
        registry.register(&subject, version.clone()).unwrap();
    }
    registry.set_level(&subject, level);
    let verdict = registry.call("POST", &format!("compatibility/subjects/{subject}/versions"), last.clone());
    let is_compatible = verdict.unwrap()["is_compatible"] == true;
    let expected = if is_compatible { Ok(()) } else { Err(40901) };
    assert_eq!(registry.register(&subject, last.clone()).map(drop), expected);
    is_compatible
}

#[test]
fn each_level_checks_its_directions() {
    let registry = Registry::start();
    let widened = [primitive("int"), primitive("long")];
    let narrowed = [primitive("long"), primitive("int")];
    for (level, expected) in [
        ("NONE", [true, true]),
        ("BACKWARD", [true, false]),
        ("FORWARD", [false, true]),
        ("FULL", [false, false]),
    ] {
        assert_eq!(
            [admits(&registry, level, &widened), admits(&registry, level, &narrowed)],
            expected,
            "{level}"
        );
    }
}

#[test]
fn a_transitive_level_also_checks_the_earlier_versions() {
    let registry = Registry::start();
    let mut versions = [
        record(json!([])),
        record(json!([{ "name": "a", "type": "int", "default": 0 }])),
        record(json!([{ "name": "a", "type": "int" }])),
    ];
    for level in ["BACKWARD", "FULL"] {
        assert!(admits(&registry, level, &versions), "{level}");
        assert!(!admits(&registry, &format!("{level}_TRANSITIVE"), &versions), "{level}");
    }
    versions.reverse();
    assert!(admits(&registry, "FORWARD", &versions));
    assert!(!admits(&registry, "FORWARD_TRANSITIVE", &versions));
}

#[test]
fn a_json_schema_may_only_accept_more() {
    let registry = Registry::start();
    let closed = |properties: Value| json!({ "type": "object", "properties": properties, "additionalProperties": false });
    let text = json!({ "type": "string" });
    for (old, new, expected) in [
        (json!({ "type": "integer" }), json!({ "type": "number" }), true),
        (json!({ "type": "number" }), json!({ "type": "integer" }), false),
        (json!({ "type": "string", "maxLength": 5 }), json!({ "type": "string", "maxLength": 9 }), true),
        (json!({ "type": "string", "maxLength": 9 }), json!({ "type": "string", "maxLength": 5 }), false),
        (json!({ "enum": ["a"] }), json!({ "enum": ["a", "b"] }), true),
        (json!({ "enum": ["a", "b"] }), json!({ "enum": ["a"] }), false),
        (closed(json!({})), closed(json!({ "a": text })), true),
        (closed(json!({ "a": text })), closed(json!({})), false),
        // Older data of an open object may have the new property with another type.
        (json!({ "type": "object" }), json!({ "type": "object", "properties": { "a": text } }), false),
        (
            json!({ "properties": { "a": text } }),
            json!({ "properties": { "a": text }, "required": ["a"] }),
            false,
        ),
    ] {
        let versions =
            [&old, &new].map(|schema| json!({ "schemaType": "JSON", "schema": schema.to_string() }));
        assert_eq!(admits(&registry, "BACKWARD", &versions), expected, "{old} to {new}");
    }
}

#[test]
fn a_protobuf_schema_must_read_the_same_bytes() {
    let registry = Registry::start();
    for (old, new, expected) in [
        ("message M { int32 a = 1; }", "message M { int64 renamed = 1; string b = 2; }", true),
        ("message M { int32 a = 1; string b = 2; }", "message M { int32 a = 1; }", true),
        ("message M { string a = 1; }", "message M { bytes a = 1; }", true),
        ("message M { int32 a = 1; }", "message M { string a = 1; }", false),
        ("message M { int32 a = 1; }", "message M { sint32 a = 1; }", false),
        ("message M { int32 a = 1; }", "message M { repeated int32 a = 1; }", false),
        (
            "message M { int32 a = 1; int32 b = 2; }",
            "message M { oneof o { int32 a = 1; int32 b = 2; } }",
            false,
        ),
        ("message M {} message N {}", "message M {}", false),
        ("package a; message M {}", "package b; message M {}", false),
    ] {
        let versions = [old, new].map(
            |text| json!({ "schemaType": "PROTOBUF", "schema": format!("syntax = \"proto3\"; {text}") }),
        );
        assert_eq!(admits(&registry, "BACKWARD", &versions), expected, "{old} to {new}");
    }
}

#[test]
fn a_subject_cannot_change_its_format() {
    let registry = Registry::start();
    let json_schema = json!({ "schemaType": "JSON", "schema": r#"{"type":"string"}"# });
    assert!(!admits(&registry, "BACKWARD", &[primitive("string"), json_schema]));
}
