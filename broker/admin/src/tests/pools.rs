//! Tests the choice of pools, the refusal of a pool that cannot serve a tenant, and the controller's report.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::namespace::topic_policies_key;
use magnetar_broker_metadata::sizing::Report;
use magnetar_common::bookies::{ServiceInfo, register};
use magnetar_common::format_version;
use magnetar_common::metadata::{Expect, MemoryStore, SharedMetadata};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_bookkeeper::BookieId;
use serde_json::json;

use super::Admin;

const TENANT: &str = "/admin/v2/tenants/public/pools";
const NAMESPACE: &str = "/admin/v2/namespaces/public/default";

#[tokio::test]
async fn a_pool_is_accepted_only_with_enough_servers() {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let admin = Admin::over(Arc::clone(&metadata)).await;
    format_version::finalize(&metadata).await.expect("the newest format");
    let bookies = format!("{TENANT}/bookies");
    assert_eq!(admin.status("POST", &format!("{TENANT}/brokers"), json!("gold")).await, 412);
    assert_eq!(admin.status("POST", &bookies, json!("gold")).await, 412);
    assert_eq!(admin.status("POST", &bookies, json!("Not a name")).await, 400);
    assert_eq!(admin.status("POST", &format!("{TENANT}/other"), json!("gold")).await, 400);

    let lease = metadata.grant_lease(Duration::from_secs(3600)).await.expect("a lease");
    for number in 0..3 {
        let pool = "gold".parse().expect("a pool name");
        let info = ServiceInfo { host: "127.0.0.1".into(), port: 1, tls: false, rack: None, pool };
        let id = BookieId::new(&format!("b{number}")).expect("an id");
        register(&metadata, &id, &info, lease.id()).await.expect("a registration");
    }
    let topic: TopicName = "persistent://public/default/wide".parse().expect("a name");
    let key = topic_policies_key(&topic);
    let wide = json!({"persistence": {"bookkeeperEnsemble": 4, "bookkeeperWriteQuorum": 2, "bookkeeperAckQuorum": 2}});
    metadata.put(&key, wide.to_string().into(), Expect::Missing).await.expect("a put");
    assert_eq!(admin.status("POST", &bookies, json!("gold")).await, 412);
    metadata.delete(&key, Expect::Any).await.expect("a deletion");
    assert_eq!(admin.status("POST", &bookies, json!("gold")).await, 204);

    let inherited =
        json!({"brokers": "default", "bookies": "gold", "own": {"brokers": null, "bookies": null}});
    assert_eq!(admin.get(&format!("{NAMESPACE}/pools")).await.json(), inherited);
    let list = admin.get("/admin/v2/pools").await.json();
    let gold = json!({
        "servers": ["b0", "b1", "b2"], "tenants": ["public"], "namespaces": ["public/default"], "elsewhere": 0
    });
    assert_eq!(list["pools"][1]["bookies"], gold);
    assert_eq!(admin.call("DELETE", &bookies, "").await.status, 412, "the default pool has no bookie");
}

#[tokio::test]
async fn every_change_that_outgrows_a_pool_needs_consent() {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let admin = Admin::over(Arc::clone(&metadata)).await;
    format_version::finalize(&metadata).await.expect("the newest format");
    let lease = metadata.grant_lease(Duration::from_secs(3600)).await.expect("a lease");
    for number in 0..2 {
        let pool = "two".parse().expect("a pool name");
        let info = ServiceInfo { host: "127.0.0.1".into(), port: 1, tls: false, rack: None, pool };
        let id = BookieId::new(&format!("b{number}")).expect("an id");
        register(&metadata, &id, &info, lease.id()).await.expect("a registration");
    }
    let stops = async |method: &'static str, path: &str, body: &str| {
        let plan = admin.call(method, &format!("/admin/plan{path}"), body).await.json();
        assert_eq!(plan["stopsWrites"], plan["needsConsent"], "{plan}");
        plan["stopsWrites"].as_bool().expect("a plan")
    };

    let of_new = "/admin/plan/admin/v2/tenants/new/pools/bookies?assumeNew=true";
    let with_cap = format!("{of_new}&assumeMaxReplicas=2");
    assert_eq!(admin.status("POST", of_new, json!("two")).await, 412);
    assert_eq!(admin.status("POST", &with_cap, json!("two")).await, 200);
    assert_eq!(admin.status("POST", &with_cap, json!("typo")).await, 412);

    let limits = "/admin/v2/resourcegroups/tenant:public";
    assert_eq!(admin.status("PUT", limits, json!({"maxReplicas": 2})).await, 204);
    assert_eq!(admin.status("POST", &format!("{TENANT}/bookies"), json!("two")).await, 204);
    assert!(stops("PUT", limits, r#"{"maxReplicas": 3}"#).await);
    assert!(stops("DELETE", limits, "").await);
    assert!(!stops("PUT", limits, "{}").await);
    assert!(!stops("PUT", "/admin/v2/namespaces/public/new", "").await);
    assert!(stops("PUT", "/admin/v2/namespaces/public/new?assumeMaxReplicas=0", "").await);

    let clusters = admin.get("/admin/v2/clusters").await.json();
    let path =
        format!("/admin/v2/clusters/{}/namespaceIsolationPolicies/p", clusters[0].as_str().expect("a name"));
    let policy = json!({"namespaces": ["public/.*"], "primary": ["later"]});
    assert!(stops("POST", &path, &policy.to_string()).await);
    assert_eq!(admin.status("POST", &path, policy).await, 204, "the broker may be started later");
}

#[tokio::test]
async fn the_controllers_report_is_served_with_its_staleness() {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let admin = Admin::over(Arc::clone(&metadata)).await;
    let path = "/admin/v2/pools/sizing";
    assert_eq!(admin.get(path).await.json(), json!({ "report": null, "isReportStale": false }));
    Report::default().write(&metadata).await.expect("a put");
    let report = json!({ "updatedMs": 0, "groups": [], "decisions": [] });
    assert_eq!(admin.get(path).await.json(), json!({ "report": report, "isReportStale": true }));
}
