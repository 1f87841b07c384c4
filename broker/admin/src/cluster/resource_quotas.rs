//! Serves `/resource-quotas`, the load that operators expect of each bundle. The load balancer uses it to
//! assign a bundle whose real load is not known yet.

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_cluster::balance::ResourceQuota;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::bundles::BundleRange;
use magnetar_common::layout;
use magnetar_common::topic_name::NamespaceName;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Last, Namespace};
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::get;
use crate::http::targets;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/resource-quotas", get(Superuser, read_default).post(Superuser, write_default))
        .route(
            "/resource-quotas/{tenant}/{namespace}/{bundle}",
            get(Superuser, read).post(Superuser, write).delete(Superuser, remove),
        )
}

async fn stored(node: &Node, key: &str) -> AdminResult<Option<ResourceQuota>> {
    Ok(node.store.setting(key).await?)
}

async fn set(node: &Node, key: &str, body: &JsonBody<ResourceQuota>) -> AdminResult<NoContent> {
    let wanted = body.json()?;
    if !wanted.is_valid() {
        return Err(AdminError::precondition("the values of a resource quota must not be negative"));
    }
    let change = |quota: &mut ResourceQuota| {
        *quota = wanted.clone();
        Ok(())
    };
    node.store.change_setting(key, "the resource quota", change).await?;
    Ok(NoContent)
}

/// Returns the metadata key of a bundle's resource quota, or 412 if the namespace has no such bundle.
async fn key(node: &Node, name: &NamespaceName, bundle: &str) -> AdminResult<String> {
    let unknown = || AdminError::precondition(format!("{bundle} is not a bundle of namespace {name}"));
    let range: BundleRange = bundle.parse().map_err(|_| unknown())?;
    if targets::bundles(node, name).await?.has(range) {
        Ok(layout::resource_quota(Some((name, range))))
    } else {
        Err(unknown())
    }
}

async fn read_default(service: Service) -> AdminResult<Json<ResourceQuota>> {
    Ok(Json(stored(&service, &layout::resource_quota(None)).await?.unwrap_or_default()))
}

async fn write_default(service: Service, body: JsonBody<ResourceQuota>) -> AdminResult<NoContent> {
    set(&service, &layout::resource_quota(None), &body).await
}

async fn read(
    service: Service,
    Namespace(name): Namespace,
    Last(bundle): Last<String>,
) -> AdminResult<Json<ResourceQuota>> {
    match stored(&service, &key(&service, &name, &bundle).await?).await? {
        Some(quota) => Ok(Json(quota)),
        None => read_default(service).await,
    }
}

async fn write(
    service: Service,
    Namespace(name): Namespace,
    Last(bundle): Last<String>,
    body: JsonBody<ResourceQuota>,
) -> AdminResult<NoContent> {
    set(&service, &key(&service, &name, &bundle).await?, &body).await
}

/// Removes a bundle's resource quota. Succeeds even if none was set.
async fn remove(
    service: Service,
    Namespace(name): Namespace,
    Last(bundle): Last<String>,
) -> AdminResult<NoContent> {
    let key = key(&service, &name, &bundle).await?;
    match service.store.delete_setting(&key, "the resource quota").await {
        Ok(()) | Err(StoreError::NotFound(_)) => Ok(NoContent),
        Err(error) => Err(error.into()),
    }
}
