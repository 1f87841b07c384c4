//! Serves the paths of admin API v1, in which namespaces belonged to a cluster, that Pulsar's Java client
//! still calls.

use axum::Json;

use crate::http::error::AdminResult;
use crate::http::extract::InPath;
use crate::http::routes::Requirement::{Superuser, TenantAdmin};
use crate::http::routes::get;
use crate::tenancy::anti_affinity;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/admin/namespaces/{cluster}/antiAffinity/{group}", get(Superuser, anti_affinity::members))
        .route("/admin/namespaces/{tenant}/{cluster}", get(TenantAdmin, list_v1_namespaces))
}

/// Lists a tenant's v1 namespaces in a cluster. The list is always empty, because Magnetar has no v1
/// namespaces.
async fn list_v1_namespaces(
    service: Service,
    InPath((tenant, cluster)): InPath<(String, String)>,
) -> AdminResult<Json<Vec<String>>> {
    service.store.check_clusters(&[cluster]).await?;
    service.store.namespaces(&tenant).await?;
    Ok(Json(Vec::new()))
}
