//! Tests the compatibility levels and the modes of subjects and of the whole registry.

use serde_json::json;

use crate::client::{Registry, primitive};

#[test]
fn a_subject_inherits_the_level_until_it_has_its_own() {
    let registry = Registry::start();
    let level = |name: &str| Ok(json!({ "compatibilityLevel": name }));
    assert_eq!(registry.get("config"), level("BACKWARD"));
    // A request without a level gives the subject none.
    registry.call("PUT", "config/orders", json!({ "normalize": true })).unwrap();
    registry.call("PUT", "config", json!({ "compatibility": "full" })).unwrap();
    assert_eq!(registry.get("config/orders"), Err(40408));
    assert_eq!(registry.get("config/orders?defaultToGlobal=true"), level("FULL"));
    registry.set_level("orders", "NONE");
    assert_eq!(registry.get("config/orders"), level("NONE"));
    registry.delete("config/orders").unwrap();
    assert_eq!(registry.get("config/orders?defaultToGlobal=true"), level("FULL"));
}

#[test]
fn an_unknown_level_mode_or_setting_is_refused() {
    let registry = Registry::start();
    assert_eq!(registry.call("PUT", "config", json!({ "compatibility": "SOME" })), Err(42203));
    assert_eq!(registry.call("PUT", "config", json!({ "compatibilityGroup": "major" })), Err(42203));
    assert_eq!(registry.call("PUT", "mode", json!({ "mode": "SOME" })), Err(42204));
}

#[test]
fn a_read_only_subject_serves_its_schemas_and_refuses_changes() {
    let registry = Registry::start();
    registry.register("orders", primitive("int")).unwrap();
    registry.call("PUT", "mode/orders", json!({ "mode": "READONLY" })).unwrap();
    assert_eq!(registry.register("orders", primitive("int")), Ok(1));
    assert_eq!(registry.register("orders", primitive("long")), Err(42205));
    assert_eq!(registry.delete("subjects/orders"), Err(42205));
    assert_eq!(registry.register("other", primitive("long")), Ok(2));
}

#[test]
fn only_an_import_chooses_ids_and_it_cannot_reuse_one() {
    let registry = Registry::start();
    let with_id =
        |name: &str, version: u32| json!({ "schema": format!("{name:?}"), "id": 40, "version": version });
    assert_eq!(registry.register("orders", with_id("int", 7)), Err(42205));
    registry.call("PUT", "mode", json!({ "mode": "IMPORT" })).unwrap();
    assert_eq!(registry.register("orders", primitive("int")), Err(42205));
    for _ in 0..2 {
        assert_eq!(registry.register("orders", with_id("int", 7)), Ok(40));
    }
    assert_eq!(registry.register("orders", with_id("string", 8)), Err(42205));

    registry.call("PUT", "mode", json!({ "mode": "READWRITE" })).unwrap();
    assert_eq!(registry.register("orders", primitive("long")), Ok(41));
    assert_eq!(registry.get("subjects/orders/versions"), Ok(json!([7, 8])));
    assert_eq!(registry.call("PUT", "mode", json!({ "mode": "IMPORT" })), Err(42205));
}
