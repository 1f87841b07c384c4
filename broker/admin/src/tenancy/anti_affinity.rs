//! Serves `/namespaces/…/antiAffinity`, which manages groups of namespaces that are placed on different
//! brokers.

use axum::Json;
use axum::response::NoContent;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, Namespace, Params, TextBody};
use crate::http::responses::OrNoContent;
use crate::http::routes::Requirement::{Superuser, TenantAdmin};
use crate::http::routes::get;
use crate::http::targets;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route(
            "/namespaces/{tenant}/{namespace}/antiAffinity",
            get(TenantAdmin, read).post(TenantAdmin, write).delete(TenantAdmin, remove),
        )
        .route(
            "/namespaces/{cluster}/antiAffinity/{group}",
            get(Superuser, members).query(&["tenant", "property"]),
        )
}

async fn read(service: Service, Namespace(name): Namespace) -> AdminResult<OrNoContent<String>> {
    targets::policies(&service, &name).await?;
    Ok(OrNoContent(service.store.anti_affinity(&name).await?))
}

/// Sets a namespace's anti-affinity group. The body is the group name, with or without quotation marks.
async fn write(service: Service, Namespace(name): Namespace, body: TextBody) -> AdminResult<NoContent> {
    targets::policies(&service, &name).await?;
    let group = body.text()?;
    if group.is_empty() {
        return Err(AdminError::precondition("the anti-affinity group name must not be empty"));
    }
    service.store.set_anti_affinity(&name, Some(&group)).await?;
    Ok(NoContent)
}

async fn remove(service: Service, Namespace(name): Namespace) -> AdminResult<NoContent> {
    targets::policies(&service, &name).await?;
    service.store.set_anti_affinity(&name, None).await?;
    Ok(NoContent)
}

/// Lists the namespaces in an anti-affinity group, optionally restricted to the tenant named in the query.
pub(crate) async fn members(
    service: Service,
    InPath((cluster, group)): InPath<(String, String)>,
    params: Params,
) -> AdminResult<Json<Vec<String>>> {
    service.store.check_clusters(&[cluster]).await?;
    let tenant = params.get("tenant").or_else(|| params.get("property")).filter(|tenant| !tenant.is_empty());
    let names = match tenant {
        Some(tenant) => service.store.namespaces(tenant).await?,
        None => service.store.all_namespaces().await?,
    };
    let mut found = Vec::new();
    for name in names {
        if service.store.anti_affinity(&name).await?.as_ref() == Some(&group) {
            found.push(name.to_string());
        }
    }
    Ok(Json(found))
}
