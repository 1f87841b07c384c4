//! What Pulsar's Java client still asks of the first version of this REST, in which namespaces were in clusters.

use axum::Json;

use super::error::AdminResult;
use super::extract::InPath;
use super::routes::Need::{Superuser, TenantAdmin};
use super::routes::get;
use super::{Routes, Service, anti_affinity};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/admin/namespaces/{cluster}/antiAffinity/{group}", get(Superuser, anti_affinity::members))
        .route("/admin/namespaces/{tenant}/{cluster}", get(TenantAdmin, of_cluster))
}

/// There are no such namespaces here.
async fn of_cluster(
    service: Service,
    InPath((tenant, cluster)): InPath<(String, String)>,
) -> AdminResult<Json<Vec<String>>> {
    service.store.check_clusters(&[cluster]).await?;
    service.store.namespaces(&tenant).await?;
    Ok(Json(Vec::new()))
}
