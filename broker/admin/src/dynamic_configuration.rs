//! Serves `/brokers/configuration`, the cluster-wide broker settings that operators can change at run time.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_core::namespace::BrokerSettings;

use super::error::AdminResult;
use super::extract::InPath;
use super::routes::Requirement::Superuser;
use super::routes::{delete, get, post};
use super::{Routes, Service};
use crate::plan;

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/brokers/configuration", get(Superuser, || async { Json(BrokerSettings::names()) }))
        .route("/brokers/configuration/values", get(Superuser, values))
        .route(
            "/brokers/configuration/{name}",
            delete(Superuser, remove).planned(plan::policies::remove_default),
        )
        .route(
            "/brokers/configuration/{name}/{value}",
            post(Superuser, write).planned(plan::policies::write_default),
        )
}

async fn values(service: Service) -> AdminResult<Json<BTreeMap<String, String>>> {
    Ok(Json(service.store.set_broker_settings().await?))
}

async fn write(service: Service, InPath((name, value)): InPath<(String, String)>) -> AdminResult<NoContent> {
    service.store.set_broker_setting(&name, Some(&value)).await?;
    service.confirm_policies().await?;
    Ok(NoContent)
}

async fn remove(service: Service, InPath(name): InPath<String>) -> AdminResult<NoContent> {
    service.store.set_broker_setting(&name, None).await?;
    service.confirm_policies().await?;
    Ok(NoContent)
}
