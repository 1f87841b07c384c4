//! Serves `/namespaces`, which lists, creates and deletes namespaces.

use axum::response::NoContent;
use axum::{Extension, Json};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::deletion::DeletionStatus;
use magnetar_broker_metadata::access::{Caller, Permission};
use magnetar_broker_metadata::namespace::{Policies, Target};
use magnetar_broker_topic::policies::{GRANTS, RESOURCE_GROUP, SUBSCRIPTION_GRANTS, restricted_to};
use magnetar_common::bundles::{BUNDLES_MAX, Bundles};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, Namespace, OptionalBody, Params};
use crate::http::responses::DeletedOrAccepted;
use crate::http::routes::Requirement::TenantAdmin;
use crate::http::routes::get;
use crate::http::targets;
use crate::tenancy::policies::check_initial;
use crate::{Routes, Service, plan};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/namespaces/{tenant}", get(TenantAdmin, list))
        .route(
            "/namespaces/{tenant}/{namespace}",
            get(TenantAdmin, read)
                .put(TenantAdmin, create)
                .planned(plan_creation)
                .post(TenantAdmin, create)
                .planned(plan_creation)
                .delete(TenantAdmin, remove)
                .planned(plan::deletions::delete_namespace)
                .query(&["force"]),
        )
        .route("/namespaces/{tenant}/{namespace}/deletion", get(TenantAdmin, deletion))
}

async fn list(service: Service, InPath(tenant): InPath<String>) -> AdminResult<Json<Vec<String>>> {
    let names = service.store.namespaces(&tenant).await?;
    Ok(Json(names.iter().map(ToString::to_string).collect()))
}

async fn read(service: Service, Namespace(name): Namespace) -> AdminResult<Json<Policies>> {
    Ok(Json(targets::policies(&service, &name).await?))
}

// A body is not parsed as `Policies`, because any of its fields may be `null`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(transparent)]
struct WantedPolicies(#[schemars(with = "Policies")] Map<String, Value>);

async fn create(
    service: Service,
    Extension(caller): Extension<Caller>,
    Namespace(name): Namespace,
    body: OptionalBody<WantedPolicies>,
) -> AdminResult<NoContent> {
    let policies = initial_policies(&service, body.json()?.unwrap_or_default())?;
    check_initial(&service, &caller, &name, &policies).await?;
    if policies.others.contains_key(RESOURCE_GROUP) {
        service.access.check(&caller, &Permission::Superuser).await?;
    }
    service.deletions.remove_leftovers(&name).await?;
    service.store.create_namespace(&name, &policies).await?;
    Ok(NoContent)
}

async fn plan_creation(
    service: Service,
    Namespace(name): Namespace,
    params: Params,
    body: OptionalBody<WantedPolicies>,
) -> plan::Planned {
    let policies = initial_policies(&service, body.json()?.unwrap_or_default())?;
    plan::placement::new_namespace(&service, &name, policies, &plan::Assumed::of(&params)?).await.map(Json)
}

async fn remove(
    service: Service,
    Extension(caller): Extension<Caller>,
    Namespace(name): Namespace,
    params: Params,
) -> AdminResult<DeletedOrAccepted> {
    let is_forced = params.flag("force");
    if !is_forced {
        service.access.check_has_no_users(&name).await?;
    }
    let target = Target::Namespace(name);
    service.access.check_may_delete(&caller, &target).await?;
    Ok(DeletedOrAccepted(service.deletions.delete_or_begin(&target, is_forced).await?))
}

async fn deletion(service: Service, Namespace(name): Namespace) -> AdminResult<Json<DeletionStatus>> {
    let status = service.deletions.status(&Target::Namespace(name.clone())).await?;
    if !status.is_being_deleted {
        targets::policies(&service, &name).await?;
    }
    Ok(Json(status))
}

/// Builds the policies of a new namespace from the request body. Tools often send an empty body, `null` for
/// every unset policy, or only the number of bundles.
fn initial_policies(node: &Node, WantedPolicies(mut wanted): WantedPolicies) -> AdminResult<Policies> {
    wanted.retain(|_, value| !value.is_null());
    let bundles = match wanted.remove("bundles") {
        Some(value) => parse_bundles(node, value)?,
        None => Bundles::even(node.config.default_bundles),
    };
    let mut policies: Policies = serde_json::from_value(Value::Object(wanted))
        .map_err(|error| AdminError::bad_request(format!("invalid namespace policies: {error}")))?;
    policies.bundles = bundles;
    policies.deleted = false;
    let restrictions = policies.others.get_mut(GRANTS).and_then(|grants| grants.get_mut(SUBSCRIPTION_GRANTS));
    for listed in restrictions.and_then(Value::as_object_mut).into_iter().flat_map(Map::values_mut) {
        if let Value::Array(roles) = listed {
            *listed = restricted_to(std::mem::take(roles));
        }
    }
    if policies.replication_clusters.is_empty() {
        policies.replication_clusters = vec![node.config.cluster.clone()];
    }
    Ok(policies)
}

fn parse_bundles(node: &Node, value: Value) -> AdminResult<Bundles> {
    let has_boundaries = value["boundaries"].as_array().is_some_and(|boundaries| !boundaries.is_empty());
    if has_boundaries {
        return serde_json::from_value(value)
            .map_err(|error| AdminError::precondition(format!("invalid bundle boundaries: {error}")));
    }
    match value["numBundles"].as_u64() {
        None | Some(0) => Ok(Bundles::even(node.config.default_bundles)),
        Some(count) => match u32::try_from(count) {
            Ok(count) if count <= BUNDLES_MAX => Ok(Bundles::even(count)),
            _ => Err(AdminError::precondition(format!("a namespace may have 1 to {BUNDLES_MAX} bundles"))),
        },
    }
}
