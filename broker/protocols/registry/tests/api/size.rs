//! Tests a registry with many subjects and many clients.

use axum::http::Request;
use magnetar_broker_metadata::access::Caller;
use serde_json::json;

use crate::client::{Registry, primitive};

const SUBJECTS: usize = 100;

fn with_shared_schema() -> Registry {
    let registry = Registry::start();
    for number in 0..SUBJECTS {
        assert_eq!(registry.register(&format!("t{number}-key"), primitive("string")), Ok(1));
    }
    registry
}

#[test]
fn a_further_subject_does_not_rewrite_a_shared_schema() {
    let registry = with_shared_schema();
    let stored = || {
        let service = registry.broker.service();
        let key = "/magnetar/routing/public/default/registry-schemas/1";
        let value = registry.broker.run(async move { service.metadata.get(key).await }).unwrap().unwrap();
        (value.version, value.bytes.len() < 500)
    };
    let (version, _) = stored();
    registry.register("one-more-key", primitive("string")).unwrap();
    assert_eq!(stored(), (version, true));
}

#[test]
fn a_shared_schema_is_found_until_its_last_subject_is_gone() {
    let registry = with_shared_schema();
    registry.broker.kill_and_restart();
    assert_eq!(registry.get("schemas/ids/1/subjects").unwrap().as_array().map(Vec::len), Some(SUBJECTS));
    for number in 0..SUBJECTS {
        assert_eq!(registry.get("schemas/ids/1").unwrap()["schema"], "\"string\"");
        registry.delete(&format!("subjects/t{number}-key")).unwrap();
        registry.delete(&format!("subjects/t{number}-key?permanent=true")).unwrap();
    }
    assert_eq!(registry.get("schemas/ids/1"), Err(40403));
    assert_eq!(registry.register("other", primitive("int")), Ok(2));
}

#[test]
fn simultaneous_lookups_wait_for_their_turns() {
    let registry = Registry::start();
    registry.register("orders", primitive("int")).unwrap();
    let look_up = || {
        let service = registry.broker.service();
        let request = Request::post("/schema-registry/public/default/subjects/orders");
        let request = request.body(json!(primitive("int")).to_string().into()).unwrap();
        async move { magnetar_broker_registry::serve(&service, &Caller::default(), request).await.status() }
    };
    let lookups = Vec::from_iter((0..64).map(|_| look_up()));
    let statuses = registry.broker.run(async { tokio::task::JoinSet::from_iter(lookups).join_all().await });
    assert_eq!(statuses, [200; 64]);
}
