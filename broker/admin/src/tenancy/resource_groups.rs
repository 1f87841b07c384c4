//! Serves `/resourcegroups`, which manages rate limits that several namespaces share, and the namespaces'
//! membership.

use std::collections::BTreeMap;

use axum::response::NoContent;
use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::storage_quotas::QUOTA_FIELD;
use magnetar_broker_metadata::access::{Caller, Permission};
use magnetar_broker_metadata::namespace::SYSTEM_TENANT;
use magnetar_broker_topic::policies::{Ceilings, RESOURCE_GROUP};
use magnetar_common::layout;
use magnetar_common::text::did_you_mean;
use magnetar_common::topic_name::check_part;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody, Last, Namespace};
use crate::http::responses::{JsonOf, OrNoContent};
use crate::http::routes::Requirement::{AnyAdmin, Superuser, TenantAdmin};
use crate::http::routes::{get, post};
use crate::tenancy::policies::{change, property_of};
use crate::{Routes, Service, plan};

/// A resource group in Pulsar's JSON format. A rate of −1 means no limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
struct ResourceGroup {
    publish_rate_in_msgs: Option<i64>,
    publish_rate_in_bytes: Option<i64>,
    dispatch_rate_in_msgs: Option<i64>,
    dispatch_rate_in_bytes: Option<i64>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/resourcegroups", get(Superuser, list))
        .route(
            "/resourcegroups/{group}",
            get(AnyAdmin, read)
                .put(Superuser, write)
                .planned(plan::writes::set_limits)
                .post(Superuser, write)
                .planned(plan::writes::set_limits)
                .delete(Superuser, remove)
                .planned(plan::writes::remove_limits),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/resourcegroup",
            get(TenantAdmin, read_membership).delete(Superuser, leave),
        )
        .route("/namespaces/{tenant}/{namespace}/resourcegroup/{group}", post(Superuser, join))
}

fn description(name: &str) -> String {
    format!("resource group {name}")
}

async fn list(service: Service) -> AdminResult<Json<Vec<String>>> {
    Ok(Json(service.store.settings(layout::RESOURCE_GROUPS).await?))
}

async fn find(node: &Node, name: &str) -> AdminResult<ResourceGroup> {
    let found = node.store.setting(&layout::resource_group(name)).await?;
    found.ok_or_else(|| AdminError::not_found(description(name)))
}

/// Returns a resource group. The administrators of a tenant may read the one with their tenant's limits.
async fn read(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath<String>,
) -> AdminResult<Json<ResourceGroup>> {
    let tenant = name.strip_prefix("tenant:").filter(|tenant| check_part(tenant, "tenant name").is_ok());
    let permission = tenant.map_or(Permission::Superuser, |tenant| Permission::Administer(tenant.into()));
    service.access.check(&caller, &permission).await?;
    Ok(Json(find(&service, &name).await?))
}

/// Returns 404 for the limits of a tenant or cluster that does not exist, because they would appear to be set
/// but limit nothing.
async fn check_owner(node: &Node, group: &str) -> AdminResult<()> {
    let (kind, name, known) = match group.split_once(':') {
        Some((kind @ "tenant", name)) => (kind, name, node.store.tenants().await?),
        Some((kind @ "cluster", name)) => (kind, name, node.store.clusters().await?),
        _ => return Ok(()),
    };
    if known.iter().any(|known| known == name) {
        return Ok(());
    }
    let hint = did_you_mean(name, known.iter().map(String::as_str))
        .unwrap_or_else(|| format!("create the {kind} before you set its limits"));
    Err(AdminError::not_found(format!("{kind} {name}")).with_hint(hint))
}

/// Refuses a storage quota that would appear to be set but limit nothing.
fn check_storage_quota(group: &str, quota: &Value) -> AdminResult<()> {
    let Some(bytes) = quota.as_i64() else {
        return Err(AdminError::precondition(format!("{QUOTA_FIELD} must be a whole number of bytes")));
    };
    if bytes <= 0 {
        return Ok(());
    }
    match group.split_once(':') {
        Some(("tenant", SYSTEM_TENANT)) => {
            Err(AdminError::precondition("the system's tenant cannot have a storage quota"))
        }
        Some(("tenant" | "cluster", _)) => Ok(()),
        _ => Err(AdminError::precondition("only a tenant or a namespace can have a storage quota")),
    }
}

/// Refuses a cap on replicas that is no count, or not a tenant's. Only a tenant's plan states the loss of copies.
pub(crate) fn check_replicas(group: &str, cap: &Value) -> AdminResult<()> {
    if cap.is_null() || matches!(cap.as_i64(), Some(-1 | 0)) {
        return Ok(());
    }
    if cap.as_u64().is_none_or(|count| u32::try_from(count).is_err()) {
        let field = Ceilings::REPLICAS_FIELD;
        return Err(AdminError::precondition(format!(
            "{field} must be a number of bookies, or 0 or -1 for no limit"
        )));
    }
    match group.strip_prefix("tenant:") {
        Some(SYSTEM_TENANT) => {
            Err(AdminError::precondition("the system's tenant cannot have a cap on replicas"))
        }
        Some(_) => Ok(()),
        None => Err(AdminError::precondition(
            "only a tenant can have a cap on replicas; use `magnetar admin tenants set-limits`",
        )),
    }
}

/// Creates or updates a resource group. A rate that the body omits keeps its stored value, or is unlimited in
/// a new group.
async fn write(
    service: Service,
    InPath(name): InPath<String>,
    body: JsonBody<ResourceGroup>,
) -> AdminResult<NoContent> {
    check_part(&name, "resource group")?;
    check_owner(&service, &name).await?;
    let wanted = body.json()?;
    if let Some(quota) = wanted.others.get(QUOTA_FIELD) {
        check_storage_quota(&name, quota)?;
    }
    if let Some(cap) = wanted.others.get(Ceilings::REPLICAS_FIELD) {
        check_replicas(&name, cap)?;
    }
    let change = |group: &mut ResourceGroup| {
        let rate = |wanted: Option<i64>, known: Option<i64>| wanted.or(known).or(Some(-1));
        group.publish_rate_in_msgs = rate(wanted.publish_rate_in_msgs, group.publish_rate_in_msgs);
        group.publish_rate_in_bytes = rate(wanted.publish_rate_in_bytes, group.publish_rate_in_bytes);
        group.dispatch_rate_in_msgs = rate(wanted.dispatch_rate_in_msgs, group.dispatch_rate_in_msgs);
        group.dispatch_rate_in_bytes = rate(wanted.dispatch_rate_in_bytes, group.dispatch_rate_in_bytes);
        group.others.extend(wanted.others.clone());
        Ok(())
    };
    service.store.change_setting(&layout::resource_group(&name), &description(&name), change).await?;
    Ok(NoContent)
}

async fn remove(service: Service, InPath(name): InPath<String>) -> AdminResult<NoContent> {
    service.store.delete_resource_group(&name).await?;
    Ok(NoContent)
}

async fn read_membership(
    service: Service,
    Namespace(name): Namespace,
) -> AdminResult<OrNoContent<JsonOf<String>>> {
    Ok(OrNoContent(property_of(&service, &name, RESOURCE_GROUP).await?.map(JsonOf::new)))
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
