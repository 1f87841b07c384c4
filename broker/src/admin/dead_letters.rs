//! Dead letters: the policy of one subscription, replaying, and storing entries for other brokers. Pulsar does not have these paths.

use std::sync::Arc;

use axum::body::{Body as RawBody, to_bytes};
use axum::http::StatusCode;
use axum::response::{NoContent, Response};
use axum::{Extension, Json};
use magnetar_common::topic_name::TopicName;
use magnetar_proto::pulsar::entry;
use serde::Serialize;
use serde_json::{Map, Value};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, Params, Subscription, Topic};
use super::policies::{object_at, or_nothing};
use super::routes::Need::{Broker, TenantAdmin};
use super::routes::{get, post, put};
use super::{Routes, Service, targets};
use crate::access::{Caller, Denied, Permission, Scope};
use crate::broker::BrokerService;
use crate::policies::{DEAD_LETTER_POLICIES, DeadLetterPolicy};
use crate::topic::{PeekedEntry, returned};

/// An entry is a message with metadata in front.
const METADATA_BYTES_MAX: usize = 1 << 20;

pub(super) fn routes() -> Routes {
    let of_subscription = Routes::new()
        .route(
            "/deadLetterPolicy",
            get(TenantAdmin, read)
                .put(TenantAdmin, write)
                .post(TenantAdmin, write)
                .delete(TenantAdmin, remove),
        )
        .route("/replayDeadLetters", post(TenantAdmin, replay));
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

/// What [`replay`] did.
#[derive(Default, Serialize)]
struct Replayed {
    /// Entries stored in their topics again, durable there before they were acknowledged here.
    entries: u64,
    /// Entries that name no topic that the caller may produce to; they stay.
    left: u64,
}

/// Moves what the subscription of a dead-letter topic has not acknowledged back to the topics it came from, where every
/// subscription gets it, as new messages. What arrives meanwhile is not moved. 412 with consumers connected: they would
/// get the same messages. It may be repeated after an error; an entry may then be twice in its topic.
async fn replay(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<Json<Replayed>> {
    let mut replayed = Replayed::default();
    for topic in targets::used(&service, &topic).await? {
        replay_topic(&service, &caller, &topic, &name, &mut replayed).await?;
    }
    Ok(Json(replayed))
}

async fn replay_topic(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    subscription: &str,
    replayed: &mut Replayed,
) -> AdminResult<()> {
    let handle = targets::load(service, topic).await?;
    let stats = handle.stats().await?;
    let found = stats.subscriptions.get(subscription);
    let found = found.ok_or_else(|| AdminError::not_found(format!("subscription {subscription}")))?;
    if !found.consumers.is_empty() {
        let reason = format!("subscription {subscription} has consumers; close them first");
        return Err(AdminError::precondition(reason));
    }
    let Some(last) = handle.last_position().await? else { return Ok(()) };
    let mut left = 0;
    while let Some(entry) = handle.peek(subscription, left + 1).await? {
        if entry.position > last {
            break;
        }
        match send_back(service, caller, &entry).await? {
            true => {
                handle.skip_ids(subscription, vec![entry.position]).await?;
                replayed.entries += 1;
            }
            false => left += 1,
        }
    }
    replayed.left += left;
    Ok(())
}

/// False: the entry names no topic that the caller may produce to.
async fn send_back(service: &Arc<BrokerService>, caller: &Caller, dead: &PeekedEntry) -> AdminResult<bool> {
    let now_ms = service.clock.unix_ms();
    let Ok(Some(back)) = returned(&dead.headers_and_payload, now_ms) else { return Ok(false) };
    // Any producer can write a message that names any topic.
    for (topic, _) in &back {
        match service.access.check(caller, &Permission::Produce(Scope::Topic(topic.clone()))).await {
            Err(Denied::Forbidden { .. }) => return Ok(false),
            checked => checked?,
        }
    }
    for (topic, entry) in back {
        service.store_entry(&topic, entry, None).await.map_err(|error| {
            let reason = format!("entry {} could not be stored in {topic}: {error}", dead.position);
            AdminError::new(StatusCode::SERVICE_UNAVAILABLE, reason)
        })?;
    }
    Ok(true)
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
