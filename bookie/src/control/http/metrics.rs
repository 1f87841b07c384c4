//! Serves `/metrics` in the Prometheus text format.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use super::Routes;
use crate::control::Control;

const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) fn routes() -> Routes {
    Routes::new().route("/metrics", get(scrape))
}

async fn scrape(State(control): State<Arc<Control>>) -> Response {
    match control.gauges().await {
        Some(gauges) => {
            let mut text = control.shards.metrics().render(&gauges);
            text.extend(control.extra_metrics.get().map(|more| more()));
            text.push_str(&magnetar_common::telemetry::process::render());
            ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response()
        }
        None => (StatusCode::SERVICE_UNAVAILABLE, "the bookie is shutting down\n").into_response(),
    }
}
