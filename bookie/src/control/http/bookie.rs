//! Implements the HTTP paths under `/api/v1/bookie`, which report and change the state of this bookie.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Value, json};

use super::Routes;
use crate::control::{Control, Phase};

pub(super) fn routes() -> Routes {
    Routes::new()
        .route("/gc", get(gc).put(trigger_gc))
        .route("/state", get(state))
        .route("/is_ready", get(is_ready))
        .route("/sanity", get(sanity))
        .route("/info", get(info))
        .route("/state/readonly", get(read_only).put(set_read_only))
}

/// Returns the bookie's state. Suitable for liveness probes, because it responds as long as the process runs.
async fn state(State(control): State<Arc<Control>>) -> Json<Value> {
    Json(json!({
        "running": control.phase() != Phase::Starting && !control.has_failed(),
        "readOnly": control.mode().is_read_only(),
        "shuttingDown": control.phase() == Phase::Stopping,
        "availableForHighPriorityWrites": control.is_ready() && !control.mode().is_exhausted(),
    }))
}

/// Reports whether the bookie can store entries. Unlike BookKeeper's sanity check, this writes no test
/// entries.
async fn sanity(State(control): State<Arc<Control>>) -> Json<Value> {
    let passed = control.why_not_storing().await.is_none();
    Json(json!({ "passed": passed, "readOnly": control.mode().is_read_only() }))
}

/// Reports whether the bookie can serve reads, even if it is read-only. Intended for readiness probes.
async fn is_ready(State(control): State<Arc<Control>>) -> (StatusCode, &'static str) {
    if control.is_ready() {
        (StatusCode::OK, "OK")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "the bookie is starting, stopping or has failed")
    }
}

async fn read_only(State(control): State<Arc<Control>>) -> Json<Value> {
    Json(json!({ "readOnly": control.mode().is_read_only() }))
}

/// Sets or clears the operator's read-only flag, which persists across restarts. Responds with the resulting
/// state, which may still be read-only for another reason.
async fn set_read_only(State(control): State<Arc<Control>>, body: String) -> Response {
    let requested =
        serde_json::from_str::<Value>(&body).ok().and_then(|body| body.get("readOnly")?.as_bool());
    let Some(requested) = requested else {
        let advice = "the request body must be {\"readOnly\":true} or {\"readOnly\":false}\n";
        return (StatusCode::BAD_REQUEST, advice).into_response();
    };
    match control.set_read_only(requested).await {
        Ok(mode) => Json(json!({ "readOnly": mode.is_read_only() })).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

/// Reports whether a requested garbage collection is pending. The boolean is sent as a string, as in
/// BookKeeper.
async fn gc(State(control): State<Arc<Control>>) -> Json<Value> {
    Json(json!({ "is_in_force_gc": control.gc.iter().any(|request| request.is_pending()).to_string() }))
}

/// Triggers garbage collection. The request body, with which BookKeeper selects the type of compaction, is
/// ignored.
async fn trigger_gc(State(control): State<Arc<Control>>) -> Json<Value> {
    control.trigger_gc();
    Json(json!(format!("Triggered GC on BookieServer: {}", control.info.bookie)))
}

async fn info(State(control): State<Arc<Control>>) -> Response {
    let spaces = control.gauges().await.map(|gauges| gauges.dirs.into_iter().map(|dir| dir.space).collect());
    match spaces {
        Some(spaces) => {
            let spaces: Vec<Option<(u64, u64)>> = spaces;
            let known = spaces.into_iter().flatten();
            let (free, total) = known.fold((0, 0), |sum, space| (sum.0 + space.0, sum.1 + space.1));
            Json(json!({ "freeSpace": free, "totalSpace": total })).into_response()
        }
        None => (StatusCode::SERVICE_UNAVAILABLE, "the bookie is shutting down").into_response(),
    }
}
