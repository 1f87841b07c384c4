//! Shows whether the stored secrets are encrypted. Pulsar does not have this path.

use axum::Json;
use magnetar_broker_maintenance::secrets::{self, SecretsStatus};

use crate::http::error::AdminResult;
use crate::http::routes::Requirement::Metrics;
use crate::http::routes::get;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
    Routes::new().route("/secrets", get(Metrics, show))
}

async fn show(service: Service) -> AdminResult<Json<SecretsStatus>> {
    Ok(Json(secrets::status(&service).await?))
}
