//! `/resource-quotas`: the load that operators expect of bundles. It counts when a bundle is assigned to a broker,
//! before its load is known.

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_core::balance::ResourceQuota;
use magnetar_broker_core::namespace::StoreError;
use magnetar_broker_core::service::BrokerService;
use magnetar_common::bundles::BundleRange;
use magnetar_common::layout;
use magnetar_common::topic_name::NamespaceName;

use super::error::{AdminError, AdminResult};
use super::extract::{Body, Last, Namespace};
use super::routes::Need::Superuser;
use super::routes::get;
use super::{Routes, Service, targets};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/resource-quotas", get(Superuser, read_default).post(Superuser, write_default))
        .route(
            "/resource-quotas/{tenant}/{namespace}/{bundle}",
            get(Superuser, read).post(Superuser, write).delete(Superuser, remove),
        )
}

async fn stored(service: &BrokerService, key: &str) -> AdminResult<Option<ResourceQuota>> {
    Ok(service.store.setting(key).await?)
}

async fn set(service: &BrokerService, key: &str, body: &Body) -> AdminResult<NoContent> {
    let wanted: ResourceQuota = body.json()?;
    if !wanted.is_valid() {
        return Err(AdminError::precondition("a load has no negative parts"));
    }
    let change = |quota: &mut ResourceQuota| {
        *quota = wanted.clone();
        Ok(())
    };
    service.store.change_setting(key, "the expected load of a bundle", change).await?;
    Ok(NoContent)
}

/// The key of a bundle that exists.
async fn key(service: &BrokerService, name: &NamespaceName, bundle: &str) -> AdminResult<String> {
    let unknown = || AdminError::precondition(format!("{bundle} is no bundle of namespace {name}"));
    let range: BundleRange = bundle.parse().map_err(|_| unknown())?;
    match targets::bundles(service, name).await?.has(range) {
        true => Ok(layout::resource_quota(Some((name, range)))),
        false => Err(unknown()),
    }
}

async fn read_default(service: Service) -> AdminResult<Json<ResourceQuota>> {
    Ok(Json(stored(&service, &layout::resource_quota(None)).await?.unwrap_or_default()))
}

async fn write_default(service: Service, body: Body) -> AdminResult<NoContent> {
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
    body: Body,
) -> AdminResult<NoContent> {
    set(&service, &key(&service, &name, &bundle).await?, &body).await
}

/// One that was not set is as good as removed.
async fn remove(
    service: Service,
    Namespace(name): Namespace,
    Last(bundle): Last<String>,
) -> AdminResult<NoContent> {
    let key = key(&service, &name, &bundle).await?;
    match service.store.delete_setting(&key, "the expected load of a bundle").await {
        Ok(()) | Err(StoreError::NotFound(_)) => Ok(NoContent),
        Err(error) => Err(error.into()),
    }
}
