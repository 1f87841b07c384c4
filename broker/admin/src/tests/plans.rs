//! Tests that a plan changes nothing, and that no changing route is taken for harmless by mistake.

use std::collections::BTreeSet;
use std::sync::Arc;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MemoryStore, SharedMetadata};

use super::Admin;
use crate::http::routes::Requirement;
use crate::plan::Planner;

const NAMESPACE: &str = "/admin/v2/namespaces/public/default";

/// The handlers that delete no unread message and do not keep the cluster from writing.
const HARMLESS: &str = "
    access::permissions::grant_keyword_role access::permissions::grant_namespace
    access::permissions::grant_subscription access::permissions::grant_topic
    access::permissions::revoke_keyword_role access::permissions::revoke_keyword_subscription
    access::permissions::revoke_namespace access::permissions::revoke_subscription
    access::permissions::revoke_topic access::rules::add access::rules::remove access::sign_on::redeem
    access::users::create access::users::remove access::users::remove_key access::users::set_key
    access::users::update cluster::backups::create cluster::backups::detach cluster::backups::import
    cluster::backups::restore cluster::backups::set_schedule cluster::backups::verify cluster::bookies::place
    cluster::bookies::remove cluster::clusters::create cluster::clusters::migrate cluster::clusters::remove
    cluster::clusters::set_peers cluster::clusters::update cluster::connections::close
    cluster::failure_domains::remove cluster::failure_domains::write cluster::isolation::remove
    cluster::replicas::resume cluster::resource_quotas::remove cluster::resource_quotas::write
    cluster::resource_quotas::write_default http::unsupported::routes::{{closure}}::{{closure}}
    messages::copy::copy messages::entries::size_from messages::publishing::to_partition
    messages::publishing::to_topic readers::backlog::analyze readers::changing::pause readers::changing::resume
    readers::dead_letters::remove readers::dead_letters::write readers::replay::replay
    readers::subscriptions::create readers::subscriptions::set_properties readers::subscriptions::set_replicated
    tenancy::anti_affinity::remove tenancy::anti_affinity::write tenancy::bookie_affinity::remove
    tenancy::bundles::split tenancy::bundles::unload tenancy::bundles::unload_all
    tenancy::policies::remove_property tenancy::policies::set_property tenancy::resource_groups::join
    tenancy::resource_groups::leave tenancy::storage_quotas::remove
    tenancy::tenants::create tenancy::tenants::update topics::compact topics::create topics::offload::start
    topics::partitions::create topics::partitions::create_missed topics::remove_property topics::scalable::create
    topics::scalable::merge topics::scalable::rebucket topics::scalable::split topics::scalable::subscribe
    topics::schemas::add topics::schemas::compatibility topics::schemas::version_of topics::set_properties
    topics::trim topics::unload
";

#[tokio::test]
async fn every_changing_route_has_a_planner_or_is_listed_as_harmless() {
    let (_, requirements) = crate::all_routes(&Admin::service().await).into_parts();
    let mut unplanned = BTreeSet::new();
    for operation in requirements.into_values().flatten() {
        let is_change = !operation.method.is_safe() && operation.requirement != Requirement::Broker;
        if is_change && matches!(operation.planner, Planner::Harmless) {
            unplanned.insert(operation.handler.trim_start_matches("magnetar_broker_admin::"));
        }
    }
    assert_eq!(unplanned, BTreeSet::from_iter(HARMLESS.split_whitespace()));
}

#[tokio::test]
async fn a_plan_has_the_checks_of_its_change_and_stores_nothing() {
    let admin = Admin::start().await;
    let before = admin.get(NAMESPACE).await.json();
    let plan = async |method, path: &str, body| admin.call(method, &format!("/admin/plan{path}"), body).await;

    let ttl = format!("{NAMESPACE}/messageTTL");
    let effects = plan("POST", &ttl, "7200").await.json()["effects"].take();
    assert_eq!(effects[0], "The message TTL of namespace public/default changes from none to 2 hours.");
    assert_eq!(plan("POST", &ttl, "\"soon\"").await.status, 412);
    assert_eq!(plan("POST", "/admin/v2/namespaces/public/missing/messageTTL", "5").await.status, 404);
    assert_eq!(plan("GET", &ttl, "").await.status, 400);
    assert_eq!(plan("DELETE", &format!("{NAMESPACE}?force=true"), "").await.status, 200);
    assert_eq!(plan("PUT", "/admin/v2/namespaces/public/new", "").await.status, 200);
    assert_eq!(plan("DELETE", &format!("/admin/plan{NAMESPACE}"), "").await.status, 404);
    assert_eq!(plan("DELETE", "/api/vhosts/%2F", "").await.status, 404);

    assert_eq!(admin.get(NAMESPACE).await.json(), before);
    assert_eq!(admin.get("/admin/v2/namespaces/public/new").await.status, 404);
}

#[tokio::test]
async fn a_cap_on_replicas_needs_consent_holds_the_default_and_refuses_wider_policies() {
    use serde_json::json;

    let admin = Admin::start().await;
    let limits = "/admin/v2/resourcegroups/tenant:public";
    let persistence = format!("{NAMESPACE}/persistence");
    let plan = async |cap: u32| {
        let body = json!({ "maxReplicas": cap }).to_string();
        admin.call("PUT", &format!("/admin/plan{limits}"), &body).await.json()
    };
    let applied = async || {
        let policy = admin.get("/admin/v2/persistent/public/default/t/persistence?applied=true").await.json();
        ["bookkeeperEnsemble", "bookkeeperWriteQuorum", "bookkeeperAckQuorum"]
            .map(|name| policy[name].as_u64())
    };
    assert_eq!(plan(3).await["needsConsent"], false);
    assert_eq!(plan(2).await["needsConsent"], true, "the brokers' default has three copies");

    assert_eq!(admin.status("PUT", limits, json!({"maxReplicas": 2})).await, 204);
    assert_eq!(applied().await, [Some(2); 3]);
    let wide = json!({"bookkeeperEnsemble": 5, "bookkeeperWriteQuorum": 3, "bookkeeperAckQuorum": 2});
    let refused = admin.call("POST", &persistence, &wide.to_string()).await;
    assert!(refused.status == 412 && refused.body.contains("cap of 2 replicas"), "{}", refused.body);
    assert_eq!(admin.status("PUT", "/admin/v2/resourcegroups/any", json!({"maxReplicas": 2})).await, 412);
}

#[tokio::test]
async fn the_plan_of_a_deletion_lists_a_bounded_number_of_topics_and_says_so() {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let admin = Admin::over(Arc::clone(&metadata)).await;
    for number in 0..6_000 {
        let key = layout::managed_ledger(&format!("public/default/persistent/t{number}"));
        metadata.put(&key, "".into(), Expect::Missing).await.unwrap();
    }
    let plan = admin.call("DELETE", &format!("/admin/plan{NAMESPACE}?force=true"), "").await.json();
    assert_eq!(plan["effects"][0], "The namespace public/default is deleted with at least 5,000 topics.");
    assert!(plan["warnings"].to_string().contains("beyond the first 5,000 were not checked"));
}
