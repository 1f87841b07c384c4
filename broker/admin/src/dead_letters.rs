//! Dead letters: the policy of one subscription, and storing entries for other brokers. Pulsar does not have these paths.

use axum::Extension;
use axum::body::{Body as RawBody, to_bytes};
use axum::http::StatusCode;
use axum::response::{NoContent, Response};
use magnetar_broker_core::access::{Caller, Permission, Scope};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_topic::policies::{DEAD_LETTER_POLICIES, DeadLetterPolicy};
use magnetar_proto::pulsar::entry;
use serde_json::{Map, Value};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, Params, Subscription, Topic};
use super::policies::{object_at, or_nothing};
use super::routes::Need::{Broker, TenantAdmin};
use super::routes::{get, put};
use super::{Routes, Service, targets};

/// An entry is a message with metadata in front.
const METADATA_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> Routes {
    let of_subscription = Routes::new().route(
        "/deadLetterPolicy",
        get(TenantAdmin, read).put(TenantAdmin, write).post(TenantAdmin, write).delete(TenantAdmin, remove),
    );
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/entry", put(Broker, store))
        .nest("/{tenant}/{namespace}/{topic}/subscription/{subscription}", of_subscription)
}

/// 204 while it has none of its own.
async fn read(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<Response> {
    let own = service.store.topic_policies(&topic).await?;
    let policy =
        own.and_then(|mut record| record.get_mut(DEAD_LETTER_POLICIES)?.as_object_mut()?.remove(&name));
    Ok(or_nothing(policy))
}

/// The subscription need not exist yet.
async fn write(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: Body,
) -> AdminResult<NoContent> {
    targets::policies(&service, topic.namespace()).await?;
    let policy: DeadLetterPolicy = body.json()?;
    let policy = serde_json::to_value(policy).map_err(AdminError::internal)?;
    check_target(&service, &caller, &policy).await?;
    let set = |record: &mut Map<String, Value>| {
        object_at(record, DEAD_LETTER_POLICIES).insert(name.clone(), policy.clone());
    };
    service.store.update_topic_policies(&topic, set).await?;
    Ok(NoContent)
}

/// The broker stores dead letters with its own rights, so the caller who names their topic must be allowed to produce there.
pub(super) async fn check_target(
    service: &BrokerService,
    caller: &Caller,
    policy: &Value,
) -> AdminResult<()> {
    if let Ok(DeadLetterPolicy { dead_letter_topic: Some(target), .. }) =
        serde_json::from_value(policy.clone())
    {
        service.access.check(caller, &Permission::Produce(Scope::Topic(target.0))).await?;
    }
    Ok(())
}

async fn remove(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<NoContent> {
    let unset = |record: &mut Map<String, Value>| {
        if let Some(Value::Object(policies)) = record.get_mut(DEAD_LETTER_POLICIES) {
            policies.remove(&name);
            if policies.is_empty() {
                record.remove(DEAD_LETTER_POLICIES);
            }
        }
    };
    service.store.update_topic_policies(&topic, unset).await?;
    Ok(NoContent)
}

/// Stores an entry (from 0x0e01 on) in a topic of this broker, for another broker. A missing topic is created, and the
/// `subscription` first. Answers the entry's position.
async fn store(service: Service, Topic(topic): Topic, params: Params, body: RawBody) -> AdminResult<String> {
    let bytes_max = service.config.max_message_bytes + METADATA_BYTES_MAX;
    let entry =
        to_bytes(body, bytes_max).await.map_err(|error| AdminError::bad_request(error.to_string()))?;
    entry::verify_checksum(&entry).map_err(|error| AdminError::bad_request(error.to_string()))?;
    let stored = service.store_here(&topic, entry, params.get("subscription")).await;
    stored.map_err(|error| AdminError::new(StatusCode::SERVICE_UNAVAILABLE, error))
}
