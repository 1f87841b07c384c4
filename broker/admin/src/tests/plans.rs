//! Tests that a plan changes nothing, and that no changing route is taken for harmless by mistake.

use std::collections::BTreeSet;

use super::Admin;
use crate::http::routes::Requirement;
use crate::plan::Planner;

const NAMESPACE: &str = "/admin/v2/namespaces/public/default";

/// The handlers that delete no unread message and do not keep the cluster from writing.
const HARMLESS: &str = "
    access::rules::add access::rules::remove access::sign_on::redeem access::users::create access::users::remove
    access::users::remove_key access::users::set_key access::users::update anti_affinity::remove
    anti_affinity::write backlog::analyze backups::create backups::detach backups::import backups::restore
    backups::set_schedule backups::verify bookie_affinity::remove bookies::place bookies::remove bundles::split
    bundles::unload bundles::unload_all clusters::create clusters::migrate clusters::remove clusters::set_peers
    clusters::update connections::close dead_letters::remove dead_letters::write entries::size_from
    failure_domains::remove failure_domains::write isolation::remove messages::copy::copy namespaces::create
    offload::start partitions::create partitions::create_missed permissions::grant_keyword_role
    permissions::grant_namespace permissions::grant_subscription permissions::grant_topic
    permissions::revoke_keyword_role permissions::revoke_keyword_subscription permissions::revoke_namespace
    permissions::revoke_subscription permissions::revoke_topic policies::remove_property policies::set_property
    publishing::to_partition publishing::to_topic readers::changing::pause readers::changing::resume replay::replay
    replicas::resume resource_groups::join resource_groups::leave resource_groups::remove resource_quotas::remove
    resource_quotas::write resource_quotas::write_default scalable::create scalable::merge
    scalable::rebucket scalable::split scalable::subscribe schemas::add schemas::compatibility schemas::version_of
    storage_quotas::remove subscriptions::create subscriptions::set_properties subscriptions::set_replicated
    tenants::create tenants::update topics::compact topics::create topics::remove_property topics::set_properties
    topics::trim topics::unload transactions::scale unsupported::routes::{{closure}}::{{closure}}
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
