//! Serves HTTP lookups, which return the broker that serves a topic and the bundle that contains it.

use axum::Json;
use axum::extract::OriginalUri;
use axum::http::HeaderMap;
use magnetar_broker_cluster::lookup::{Located, LookupOptions};
use schemars::JsonSchema;
use serde::Serialize;

use crate::http::error::AdminResult;
use crate::http::extract::{Params, Topic};
use crate::http::redirect::redirect;
use crate::http::responses::Served;
use crate::http::routes::Requirement::{List, Lookup};
use crate::http::routes::get;
use crate::http::targets;
use crate::{Routes, Service};

pub(crate) fn routes() -> Routes {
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

/// The addresses of the broker that serves a topic. Those with TLS are empty if it has no TLS.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct TopicOwner {
    broker_url: String,
    broker_url_tls: String,
    http_url: String,
    http_url_tls: String,
    native_url: String,
}

async fn owner(
    service: Service,
    Topic(topic): Topic,
    params: Params,
    headers: HeaderMap,
    OriginalUri(uri): OriginalUri,
) -> AdminResult<Served<Json<TopicOwner>>> {
    targets::policies(&service, topic.namespace()).await?;
    let named = headers.get("X-Pulsar-ListenerName").and_then(|name| name.to_str().ok());
    let listener = params.get("listenerName").or(named);
    let asked = LookupOptions { authoritative: params.flag("authoritative"), listener };
    let owner = match service.locate(&topic, asked).await? {
        Located::Serves(owner) => owner,
        Located::Ask { broker, authoritative } => {
            return Ok(Served::Elsewhere(redirect(&broker, &uri, authoritative)));
        }
    };
    // The C++ client fails if brokerUrlTls is absent, so an empty string is sent when there is no TLS.
    Ok(Served::Here(Json(TopicOwner {
        broker_url: owner.broker_url.clone(),
        broker_url_tls: owner.broker_url_tls.unwrap_or_default(),
        http_url: owner.http_url,
        http_url_tls: owner.http_url_tls.unwrap_or_default(),
        native_url: owner.broker_url,
    })))
}

async fn bundle(service: Service, Topic(topic): Topic) -> AdminResult<String> {
    let bundles = targets::bundles(&service, topic.namespace()).await?;
    Ok(bundles.find(topic.bundle_hash()))
}
