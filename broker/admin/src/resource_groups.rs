//! `/resourcegroups`: rates that the topics of several namespaces share, and which namespaces do.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::{NoContent, Response};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::policies::RESOURCE_GROUP;
use magnetar_common::layout;
use magnetar_common::text::did_you_mean;
use magnetar_common::topic_name::check_part;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::error::{AdminError, AdminResult};
use super::extract::{Body, InPath, Last, Namespace};
use super::policies::{change, or_nothing, property_of};
use super::routes::Need::{Superuser, TenantAdmin};
use super::routes::{get, post};
use super::{Routes, Service};

/// Pulsar's record. −1 is no limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ResourceGroup {
    publish_rate_in_msgs: Option<i64>,
    publish_rate_in_bytes: Option<i64>,
    dispatch_rate_in_msgs: Option<i64>,
    dispatch_rate_in_bytes: Option<i64>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/resourcegroups", get(Superuser, list))
        .route(
            "/resourcegroups/{group}",
            get(Superuser, read).put(Superuser, write).post(Superuser, write).delete(Superuser, remove),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/resourcegroup",
            get(TenantAdmin, of_namespace).delete(Superuser, leave),
        )
        .route("/namespaces/{tenant}/{namespace}/resourcegroup/{group}", post(Superuser, join))
}

fn called(name: &str) -> String {
    format!("resource group {name}")
}

async fn list(service: Service) -> AdminResult<Json<Vec<String>>> {
    Ok(Json(service.store.settings(layout::RESOURCE_GROUPS).await?))
}

async fn find(service: &BrokerService, name: &str) -> AdminResult<ResourceGroup> {
    let found = service.store.setting(&layout::resource_group(name)).await?;
    found.ok_or_else(|| AdminError::not_found(called(name)))
}

async fn read(service: Service, InPath(name): InPath<String>) -> AdminResult<Json<ResourceGroup>> {
    Ok(Json(find(&service, &name).await?))
}

/// Refuses the limits of a tenant or a cluster that does not exist: they would look set, and limit nothing.
async fn check_owner(service: &BrokerService, group: &str) -> AdminResult<()> {
    let (kind, name, known) = match group.split_once(':') {
        Some((kind @ "tenant", name)) => (kind, name, service.store.tenants().await?),
        Some((kind @ "cluster", name)) => (kind, name, service.store.clusters().await?),
        _ => return Ok(()),
    };
    if known.iter().any(|known| known == name) {
        return Ok(());
    }
    let hint = did_you_mean(name, known.iter().map(String::as_str))
        .unwrap_or_else(|| format!("create the {kind} before you set its limits"));
    Err(AdminError::not_found(format!("{kind} {name}")).with_hint(hint))
}

/// What the body does not name stays as it is, or is no limit.
async fn write(service: Service, InPath(name): InPath<String>, body: Body) -> AdminResult<NoContent> {
    check_part(&name, "resource group")?;
    check_owner(&service, &name).await?;
    let wanted: ResourceGroup = body.json()?;
    let change = |group: &mut ResourceGroup| {
        let rate = |wanted: Option<i64>, known: Option<i64>| wanted.or(known).or(Some(-1));
        group.publish_rate_in_msgs = rate(wanted.publish_rate_in_msgs, group.publish_rate_in_msgs);
        group.publish_rate_in_bytes = rate(wanted.publish_rate_in_bytes, group.publish_rate_in_bytes);
        group.dispatch_rate_in_msgs = rate(wanted.dispatch_rate_in_msgs, group.dispatch_rate_in_msgs);
        group.dispatch_rate_in_bytes = rate(wanted.dispatch_rate_in_bytes, group.dispatch_rate_in_bytes);
        group.others.extend(wanted.others.clone());
        Ok(())
    };
    service.store.change_setting(&layout::resource_group(&name), &called(&name), change).await?;
    Ok(NoContent)
}

async fn remove(service: Service, InPath(name): InPath<String>) -> AdminResult<NoContent> {
    service.store.delete_resource_group(&name).await?;
    Ok(NoContent)
}

async fn of_namespace(service: Service, Namespace(name): Namespace) -> AdminResult<Response> {
    Ok(or_nothing(property_of(&service, &name, RESOURCE_GROUP).await?))
}

async fn join(
    service: Service,
    Namespace(name): Namespace,
    Last(group): Last<String>,
) -> AdminResult<NoContent> {
    service.store.join_resource_group(&name, &group).await?;
    Ok(NoContent)
}

async fn leave(service: Service, Namespace(name): Namespace) -> AdminResult<NoContent> {
    change(&service, &name, |record| drop(record.remove(RESOURCE_GROUP))).await
}
