//! Serves `/tenants`, which manages tenants with their admin roles and allowed clusters.

use axum::response::NoContent;
use axum::{Extension, Json};
use magnetar_broker_maintenance::deletion::DeletionStatus;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::{StoreError, Target, TenantInfo};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{InPath, JsonBody, OptionalBody, Params};
use crate::http::responses::DeletedOrAccepted;
use crate::http::routes::Requirement::{Superuser, TenantAdmin};
use crate::http::routes::get;
use crate::plan;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/tenants", get(Superuser, list))
        .route(
            "/tenants/{tenant}",
            get(TenantAdmin, read)
                .put(Superuser, create)
                .post(Superuser, update)
                .delete(Superuser, remove)
                .planned(plan::deletions::delete_tenant)
                .query(&["force"]),
        )
        .route("/tenants/{tenant}/deletion", get(TenantAdmin, deletion))
}

async fn list(service: Service) -> AdminResult<Json<Vec<String>>> {
    Ok(Json(service.store.tenants().await?))
}

async fn read(service: Service, InPath(name): InPath<String>) -> AdminResult<Json<TenantInfo>> {
    let found = service.store.tenant(&name).await?;
    found.map(Json).ok_or_else(|| AdminError::not_found(format!("tenant {name}")))
}

async fn create(
    service: Service,
    InPath(name): InPath<String>,
    body: OptionalBody<TenantInfo>,
) -> AdminResult<NoContent> {
    let info = body.json()?.unwrap_or_default();
    Box::pin(service.metering.free_name(&name)).await.map_err(StoreError::from)?;
    service.store.create_tenant(&name, &info).await?;
    Ok(NoContent)
}

async fn update(
    service: Service,
    InPath(name): InPath<String>,
    body: JsonBody<TenantInfo>,
) -> AdminResult<NoContent> {
    service.store.update_tenant(&name, body.json()?).await?;
    service.confirm_policies().await?;
    Ok(NoContent)
}

async fn remove(
    service: Service,
    Extension(caller): Extension<Caller>,
    InPath(name): InPath<String>,
    params: Params,
) -> AdminResult<DeletedOrAccepted> {
    let target = Target::Tenant(name);
    service.access.check_may_delete(&caller, &target).await?;
    Ok(DeletedOrAccepted(service.deletions.delete_or_begin(&target, params.flag("force")).await?))
}

async fn deletion(service: Service, InPath(name): InPath<String>) -> AdminResult<Json<DeletionStatus>> {
    let status = service.deletions.status(&Target::Tenant(name.clone())).await?;
    if !status.is_being_deleted && service.store.tenant(&name).await?.is_none() {
        return Err(AdminError::not_found(format!("tenant {name}")));
    }
    Ok(Json(status))
}
