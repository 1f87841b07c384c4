//! Tests how schemas are registered, found and deleted.

use serde_json::{Value, json};

use crate::client::{Registry, primitive, record};

#[test]
fn a_schema_is_found_by_its_id_its_version_and_its_text() {
    let registry = Registry::start();
    assert_eq!(registry.register("orders", primitive("int")), Ok(1));
    assert_eq!(registry.register("orders", primitive("long")), Ok(2));
    let version =
        json!({ "subject": "orders", "version": 2, "id": 2, "schema": "\"long\"", "schemaType": "AVRO" });
    assert_eq!(registry.get("subjects/orders/versions/2"), Ok(version.clone()));
    assert_eq!(registry.get("subjects/orders/versions/latest"), Ok(version.clone()));
    assert_eq!(registry.call("POST", "subjects/orders", primitive("long")), Ok(version));
    assert_eq!(registry.get("schemas/ids/1"), Ok(json!({ "schema": "\"int\"", "schemaType": "AVRO" })));
    assert_eq!(registry.get("schemas/ids/1/versions"), Ok(json!([{ "subject": "orders", "version": 1 }])));
}

#[test]
fn a_schema_in_another_layout_gets_no_new_version() {
    let registry = Registry::start();
    let first = r#"{"type":"record","name":"R","fields":[{"name":"a","type":"int"}]}"#;
    let second = "\u{feff}{ \"name\": \"R\",\r\n \"fields\": [{ \"type\": \"int\", \"name\": \"a\" }], \"type\": \"record\" }";
    for text in [first, second] {
        assert_eq!(registry.register("orders", json!({ "schema": text })), Ok(1));
    }
    assert_eq!(registry.get("subjects/orders/versions"), Ok(json!([1])));
}

#[test]
fn ids_are_shared_by_subjects_and_never_given_to_another_schema() {
    let registry = Registry::start();
    for subject in ["one", "other"] {
        assert_eq!(registry.register(subject, primitive("int")), Ok(1));
    }
    for subject in ["one", "other"] {
        assert_eq!(registry.delete(&format!("subjects/{subject}")), Ok(json!([1])));
        assert_eq!(registry.get("schemas/ids/1").unwrap()["schema"], "\"int\"");
        assert_eq!(registry.delete(&format!("subjects/{subject}?permanent=true")), Ok(json!([1])));
    }
    registry.broker.kill_and_restart();
    assert_eq!(registry.get("schemas/ids/1"), Err(40403));
    assert_eq!(registry.register("one", primitive("string")), Ok(2));
}

#[test]
fn a_deletion_is_soft_before_it_can_be_permanent() {
    let registry = Registry::start();
    for name in ["int", "long"] {
        registry.register("orders", primitive(name)).unwrap();
    }
    assert_eq!(registry.delete("subjects/orders/versions/1?permanent=true"), Err(40407));
    assert_eq!(registry.delete("subjects/orders?permanent=true"), Err(40405));
    assert_eq!(registry.delete("subjects/orders/versions/1"), Ok(json!(1)));
    assert_eq!(registry.delete("subjects/orders/versions/1"), Err(40406));
    assert_eq!(registry.get("subjects/orders/versions"), Ok(json!([2])));
    assert_eq!(registry.get("subjects/orders/versions?deleted=true"), Ok(json!([1, 2])));
    assert_eq!(registry.delete("subjects/orders"), Ok(json!([2])));
    assert_eq!(registry.delete("subjects/orders"), Err(40404));
    assert_eq!(registry.get("subjects"), Ok(json!([])));
    assert_eq!(registry.get("subjects?deleted=true"), Ok(json!(["orders"])));
}

#[test]
fn a_version_stays_while_another_schema_refers_to_it() {
    let registry = Registry::start();
    let item = json!({ "type": "record", "name": "Item", "fields": [] });
    registry.register("item", json!({ "schema": item.to_string() })).unwrap();
    let mut order = record(json!([{ "name": "item", "type": "Item" }]));
    assert_eq!(registry.register("order", order.clone()), Err(42201));
    order["references"] = json!([{ "name": "Item", "subject": "item", "version": 1 }]);
    assert_eq!(registry.register("order", order), Ok(2));
    assert_eq!(registry.get("subjects/item/versions/1/referencedby"), Ok(json!([2])));
    assert_eq!(registry.delete("subjects/item"), Err(42206));

    // A softly deleted schema can still be read, and so it still needs its references.
    registry.delete("subjects/order").unwrap();
    registry.delete("subjects/item").unwrap();
    assert_eq!(registry.delete("subjects/item?permanent=true"), Err(42206));
    registry.delete("subjects/order?permanent=true").unwrap();
    assert_eq!(registry.delete("subjects/item?permanent=true"), Ok(json!([1])));
}

#[test]
fn lists_are_filtered_and_paged() {
    let registry = Registry::start();
    for subject in ["a-1", "a-2", "a-3", "b%2F1"] {
        registry.register(subject, primitive("int")).unwrap();
    }
    assert_eq!(registry.get("subjects"), Ok(json!(["a-1", "a-2", "a-3", "b/1"])));
    assert_eq!(registry.get("subjects?subjectPrefix=a&offset=1&limit=1"), Ok(json!(["a-2"])));
    assert_eq!(registry.get("schemas/ids/1/subjects?offset=3"), Ok(json!(["b/1"])));
}

#[test]
fn a_bad_request_gets_the_code_that_confluents_clients_expect_and_stores_nothing() {
    let registry = Registry::start();
    registry.register("orders", primitive("int")).unwrap();
    for (path, code) in [
        ("subjects/absent/versions", 40401),
        ("subjects/orders/versions/2", 40402),
        ("subjects/orders/versions/0", 42202),
        ("schemas/ids/2", 40403),
        ("schemas/ids/x", 40403),
        ("unknown", 404),
    ] {
        assert_eq!(registry.get(path), Err(code), "{path}");
    }
    for schema in [
        Value::Null,
        json!({ "schema": "{" }),
        primitive("unknown"),
        json!({ "schema": "\"int\"", "schemaType": "XML" }),
        json!({ "schema": "message {", "schemaType": "PROTOBUF" }),
        json!({ "schema": r#"{"type":"unknown"}"#, "schemaType": "JSON" }),
        json!({ "schema": "\"int\"", "ruleSet": { "domainRules": [{ "name": "encrypt" }] } }),
    ] {
        assert_eq!(registry.register("new", schema.clone()), Err(42201), "{schema}");
    }
    assert_eq!(registry.get("subjects?deleted=true"), Ok(json!(["orders"])));
}
