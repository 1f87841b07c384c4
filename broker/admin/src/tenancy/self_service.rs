//! Serves the administrators of a tenant: which tenants they have, and the definitions and metrics of each. Pulsar does not
//! have these paths.

use axum::{Extension, Json};
use magnetar_broker_backup::{self as backup, Definitions};
use magnetar_broker_maintenance::storage_quotas::namespace_quota_key;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::SYSTEM_TENANT;
use magnetar_common::layout;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::AdminResult;
use crate::http::extract::Tenant;
use crate::http::routes::Requirement::{AnyAdmin, TenantAdmin};
use crate::http::routes::get;
use crate::http::targets;
use crate::{Routes, Service, metrics};

/// The part of the cluster that a caller administers.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Administration {
    /// The caller's tenants. It is null for a superuser, who administers the whole cluster.
    pub tenants: Option<Vec<String>>,
    /// The maximum number of partitions of a topic.
    pub partitions_max: u32,
}

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/administration", get(AnyAdmin, administration))
        .route("/tenants/{tenant}/definitions", get(TenantAdmin, definitions))
        .route("/tenants/{tenant}/metrics", get(TenantAdmin, metrics::tenant::scrape))
}

async fn administration(
    service: Service,
    Extension(caller): Extension<Caller>,
) -> AdminResult<Json<Administration>> {
    let partitions_max = service.config.max_partitions;
    let mut administered = service.access.administered_by(&caller);
    if administered.includes(None).await? {
        return Ok(Json(Administration { tenants: None, partitions_max }));
    }
    let mut tenants = targets::administered_tenants(&service, &caller).await?;
    tenants.retain(|tenant| tenant != SYSTEM_TENANT);
    Ok(Json(Administration { tenants: Some(tenants), partitions_max }))
}

async fn definitions(service: Service, Tenant(tenant): Tenant) -> AdminResult<Json<Definitions>> {
    let namespaces = service.store.namespaces(&tenant).await?;
    let mut limits = Vec::from_iter(namespaces.iter().map(namespace_quota_key));
    limits.push(layout::resource_group(&format!("tenant:{tenant}")));
    Ok(Json(backup::export_tenant(&service, &tenant, namespaces, limits).await?))
}
