//! Serves HTTP lookups, which return the broker that serves a topic and the bundle that contains it.

use axum::Json;
use axum::extract::OriginalUri;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use magnetar_broker_core::namespace::{Located, LookupOptions};
use serde_json::json;

use super::error::AdminResult;
use super::extract::{Params, Topic};
use super::redirect::redirect;
use super::routes::Requirement::{List, Lookup};
use super::routes::get;
use super::{Routes, Service, targets};

pub(super) fn routes() -> Routes {
    let topics = || {
        Routes::new()
            .route(
                "/{tenant}/{namespace}/{topic}",
                get(Lookup, owner).query(&["listenerName", "authoritative"]),
            )
            .route("/{tenant}/{namespace}/{topic}/bundle", get(List, bundle))
    };
    let schemes = ["persistent", "non-persistent", "topic", "segment"].into_iter();
    schemes.fold(Routes::new(), |routes, scheme| routes.nest(&format!("/lookup/v2/topic/{scheme}"), topics()))
}

async fn owner(
    service: Service,
    Topic(topic): Topic,
    params: Params,
    headers: HeaderMap,
    OriginalUri(uri): OriginalUri,
) -> AdminResult<Response> {
    targets::policies(&service, topic.namespace()).await?;
    let named = headers.get("X-Pulsar-ListenerName").and_then(|name| name.to_str().ok());
    let listener = params.get("listenerName").or(named);
    let asked = LookupOptions { authoritative: params.flag("authoritative"), listener };
    let owner = match service.locate(&topic, asked).await? {
        Located::Serves(owner) => owner,
        Located::Ask { broker, authoritative } => return Ok(redirect(&broker, &uri, authoritative)),
    };
    // The C++ client fails if brokerUrlTls is absent, so an empty string is sent when there is no TLS.
    Ok(Json(json!({
        "brokerUrl": owner.broker_url,
        "brokerUrlTls": owner.broker_url_tls.unwrap_or_default(),
        "httpUrl": owner.http_url,
        "httpUrlTls": owner.http_url_tls.unwrap_or_default(),
        "nativeUrl": owner.broker_url,
    }))
    .into_response())
}

async fn bundle(service: Service, Topic(topic): Topic) -> AdminResult<String> {
    let bundles = targets::bundles(&service, topic.namespace()).await?;
    Ok(bundles.find(topic.bundle_hash()))
}
