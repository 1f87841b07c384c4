//! Serves `/admin/v2/mirrors/TENANT/NAMESPACE/VERB`, with which a superuser plans, starts, watches and ends a mirror.

use std::sync::Arc;

use axum::Json;
use axum::http::{Request, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{self, BoxFuture};
use magnetar_broker_cluster::calls::routes::{MIRRORS_PATH, Route};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::{HttpApi, HttpServices};
use magnetar_broker_metadata::access::{Caller, Permission, audit};
use magnetar_broker_metadata::namespace::recording;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::net::{Link, Stream};
use magnetar_common::topic_name::{NamespaceName, decode};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::source::{LATEST, Settings, Source};
use super::{Stall, groups, record_key, status, topics};
use crate::state::Kafka;
use crate::{KafkaProtocol, offset_relay, share};

const SHARE_GROUPS_PATH: &str = Route::KafkaShareGroups.path();
const OFFSET_RELAY_PATH: &str = Route::KafkaOffsetRelay.path();
const AUDITED: [&str; 3] = ["start", "promote", "failover"];

struct Failure(StatusCode, String);

impl<E: Into<Stall>> From<E> for Failure {
    fn from(error: E) -> Self {
        Failure(StatusCode::SERVICE_UNAVAILABLE, error.into().0)
    }
}

impl HttpServices for KafkaProtocol {
    /// Kafka's brokers open no tunnels to each other.
    fn serve_tunnel(&self, _: &Arc<BrokerService>, _: Stream) -> BoxFuture<'static, ()> {
        future::ready(()).boxed()
    }

    fn api(&self) -> Option<&dyn HttpApi> {
        Some(self)
    }
}

impl HttpApi for KafkaProtocol {
    fn prefixes(&self) -> &'static [&'static str] {
        &[MIRRORS_PATH, OFFSET_RELAY_PATH, SHARE_GROUPS_PATH]
    }

    fn serve(
        &self,
        service: &Arc<BrokerService>,
        caller: Caller,
        request: Request<Bytes>,
    ) -> BoxFuture<'static, Response> {
        let kafka = self.on(service);
        let is_on = self.is_on();
        if request.uri().path().starts_with(OFFSET_RELAY_PATH) {
            return offset_relay::serve_peer(kafka, caller, request.into_body()).boxed();
        }
        if request.uri().path().starts_with(SHARE_GROUPS_PATH) {
            return share::serve_peer(kafka, caller, request.into_body()).boxed();
        }
        async move {
            match serve(&kafka, is_on, &caller, request).await {
                Ok(value) => Json(value).into_response(),
                Err(Failure(status, reason)) => (status, Json(json!({ "reason": reason }))).into_response(),
            }
        }
        .boxed()
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(body)
        .map_err(|error| Failure(StatusCode::BAD_REQUEST, format!("the body is invalid: {error}")))
}

fn parse_settings(body: &[u8]) -> Result<Settings, Failure> {
    let settings: Settings = parse(body)?;
    match settings.selector() {
        Ok(_) => Ok(settings),
        Err(Stall(reason)) => Err(Failure(StatusCode::BAD_REQUEST, reason)),
    }
}

async fn serve(
    kafka: &Kafka,
    is_on: bool,
    caller: &Caller,
    request: Request<Bytes>,
) -> Result<Value, Failure> {
    let service = &kafka.service;
    service
        .access
        .check(caller, &Permission::Superuser)
        .await
        .map_err(|denied| Failure(StatusCode::FORBIDDEN, denied.to_string()))?;
    if !is_on {
        return Err(Failure(
            StatusCode::PRECONDITION_FAILED,
            "a Kafka mirror needs --kafka-port on every broker".into(),
        ));
    }
    let (head, body) = request.into_parts();
    let unknown = || {
        Failure(
            StatusCode::NOT_FOUND,
            format!("the paths of a mirror are {MIRRORS_PATH}TENANT/NAMESPACE/VERB"),
        )
    };
    let (namespace, verb) = head.uri.path()[MIRRORS_PATH.len()..].rsplit_once('/').ok_or_else(unknown)?;
    let namespace: &NamespaceName =
        &decode(namespace).and_then(|name| name.parse().ok()).ok_or_else(unknown)?;
    if service.store.namespace(namespace).await?.is_none() {
        return Err(Failure(
            StatusCode::NOT_FOUND,
            format!("namespace {namespace} does not exist; create it first"),
        ));
    }
    let work = async {
        Ok(match (head.method.as_str(), verb) {
            ("POST", "plan") => json!(
                status::plan(
                    kafka,
                    namespace,
                    &Source::new(service.environment.clone(), parse_settings(&body)?)
                )
                .await?
            ),
            ("POST", "start") => start(kafka, namespace, parse_settings(&body)?).await?,
            ("GET", "status") => {
                let source = source_of(kafka, namespace).await?;
                json!(status::status(kafka, namespace, &source, &source.layout().await?).await?)
            }
            ("POST", "promote") => promote(kafka, namespace).await?,
            ("POST", "failover") => json!({ "promotedTopics": end(kafka, namespace).await? }),
            ("POST", "part") => json!(status::own_part(kafka, namespace)),
            ("POST", "offsets") => json!(groups::store(kafka, namespace, parse(&body)?).await?),
            _ => return Err(unknown()),
        })
    };
    let (outcome, written) = recording(Box::pin(work)).await;
    if AUDITED.contains(&verb) {
        let peer = head.extensions.get::<Link>().map_or("", |link| &link.peer);
        let status = outcome.as_ref().map_or_else(|Failure(status, _)| *status, |_| StatusCode::OK);
        audit::log(caller, peer, &format!("{} {}", head.method, head.uri.path()), status.as_str(), &written);
    }
    outcome
}

async fn source_of(kafka: &Kafka, namespace: &NamespaceName) -> Result<Source, Failure> {
    let missing = || {
        Failure(
            StatusCode::NOT_FOUND,
            format!(
                "namespace {namespace} mirrors no Kafka cluster now; use `start` to mirror one, `failover` to open restored topics, or --from for a Pulsar cluster"
            ),
        )
    };
    let record = kafka.service.metadata.get(&record_key(namespace)).await?.ok_or_else(missing)?;
    let source = Source::new(kafka.service.environment.clone(), serde_json::from_slice(&record.bytes)?);
    let running = kafka.state.mirrors.running.lock().get(namespace).cloned();
    if let Some(mirror) = running.filter(|mirror| mirror.source.settings == source.settings) {
        *source.brokers.lock() = mirror.source.brokers.lock().clone();
    }
    Ok(source)
}

/// Writes the mirror's record, or replaces it. Returns the plan.
async fn start(kafka: &Kafka, namespace: &NamespaceName, settings: Settings) -> Result<Value, Failure> {
    let value = Bytes::from(serde_json::to_vec(&settings)?);
    let plan =
        status::plan(kafka, namespace, &Source::new(kafka.service.environment.clone(), settings)).await?;
    let put =
        || Op::Put { key: record_key(namespace), value: value.clone(), expect: Expect::Any, lease: None };
    while !kafka.service.store.write_routing(namespace, put()).await? {}
    kafka.state.mirrors.changed.notify_one();
    Ok(json!(plan))
}

/// Ends the mirror if both sides are equal, after a last copy of the group offsets.
async fn promote(kafka: &Kafka, namespace: &NamespaceName) -> Result<Value, Failure> {
    let source = source_of(kafka, namespace).await?;
    let layout = source.layout().await?;
    let offsets = groups::read(&source, &layout).await?;
    let before = status::status(kafka, namespace, &source, &layout).await?;
    if before.topics.iter().any(|topic| topic.lag > 0 || topic.problem.is_some()) {
        return Err(Failure(
            StatusCode::CONFLICT,
            "the mirror does not have every record of its source yet".into(),
        ));
    }
    let different_groups = groups::send(kafka, namespace, offsets).await?;
    let promoted = end(kafka, namespace).await?;
    // A producer that is still connected to the source may have written meanwhile, also to a new topic or partition.
    let after = match source.layout().await {
        Ok(layout) => source.all_offsets(&layout, LATEST).await,
        Err(error) => Err(error),
    };
    let is_unchanged = after.ok().map(|ends| ends == before.source_ends);
    Ok(json!({
        "promotedTopics": promoted,
        "uncomparedTopics": before.uncompared,
        "differentGroups": different_groups,
        "isSourceUnchanged": is_unchanged,
    }))
}

/// Stops the mirror, and makes its topics accept messages. It needs neither the source nor the record, and can be repeated.
async fn end(kafka: &Kafka, namespace: &NamespaceName) -> Result<usize, Failure> {
    let key = record_key(namespace);
    let promoted = topics::promote_all(kafka, namespace).await?;
    while kafka.service.metadata.get(&key).await?.is_some() {
        kafka
            .service
            .store
            .write_routing(namespace, Op::Delete { key: key.clone(), expect: Expect::Any })
            .await?;
    }
    kafka.state.mirrors.changed.notify_one();
    Ok(promoted)
}
