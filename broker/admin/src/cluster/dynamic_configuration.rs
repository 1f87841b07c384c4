//! Serves `/brokers/configuration`, the cluster-wide broker settings that operators can change at run time.

use std::collections::BTreeMap;

use axum::Json;
use axum::response::NoContent;
use magnetar_broker_metadata::namespace::BrokerSettings;

use crate::http::error::AdminResult;
use crate::http::extract::InPath;
use crate::http::routes::Requirement::Superuser;
use crate::http::routes::{delete, get, post};
use crate::plan;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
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
