//! Serves a subscription's dead-letter policy, and stores dead letters on behalf of other brokers. Pulsar
//! does not have these paths.

use axum::Extension;
use axum::body::{Body as RawBody, to_bytes};
use axum::http::{Method, StatusCode};
use axum::response::NoContent;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::access::{Caller, Permission, Scope};
use magnetar_broker_topic::policies::{DEAD_LETTER_POLICIES, DeadLetterPolicy};
use magnetar_common::topic_name::Domain;
use magnetar_proto_pulsar::entry;
use serde_json::{Map, Value};

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{JsonBody, Params, Subscription, Topic};
use crate::http::responses::{JsonOf, OrNoContent};
use crate::http::routes::Requirement::TenantAdmin;
use crate::http::routes::{for_brokers, get};
use crate::http::targets;
use crate::tenancy::policies::object_at;
use crate::{Routes, Service};

/// Allowance for an entry's metadata, on top of the maximum message size.
const METADATA_BYTES_MAX: usize = 1 << 20;

pub(crate) fn routes() -> Routes {
    let subscription_routes = Routes::new().route(
        "/deadLetterPolicy",
        get(TenantAdmin, read).put(TenantAdmin, write).post(TenantAdmin, write).delete(TenantAdmin, remove),
    );
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/entry", for_brokers(Method::PUT, store))
        .nest("/{tenant}/{namespace}/{topic}/subscription/{subscription}", subscription_routes)
}

/// Returns a subscription's own dead-letter policy, or 204 if it has none.
async fn read(
    service: Service,
    Topic(topic): Topic,
    Subscription(name): Subscription,
) -> AdminResult<OrNoContent<JsonOf<DeadLetterPolicy>>> {
    let own = service.store.topic_policies(&topic).await?;
    let policy =
        own.and_then(|mut record| record.get_mut(DEAD_LETTER_POLICIES)?.as_object_mut()?.remove(&name));
    Ok(OrNoContent(policy.map(JsonOf::new)))
}

/// Sets a subscription's dead-letter policy. The subscription does not need to exist yet.
async fn write(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    Subscription(name): Subscription,
    body: JsonBody<DeadLetterPolicy>,
) -> AdminResult<NoContent> {
    targets::policies(&service, topic.namespace()).await?;
    let policy = body.json()?;
    let policy = serde_json::to_value(policy).map_err(AdminError::internal)?;
    check_target(&service, &caller, &policy).await?;
    let set = |record: &mut Map<String, Value>| {
        object_at(record, DEAD_LETTER_POLICIES).insert(name.clone(), policy.clone());
    };
    service.store.update_topic_policies(&topic, set).await?;
    Ok(NoContent)
}

/// Checks that the dead-letter topic in `policy` is persistent. The caller must be allowed to produce to it,
/// because the broker later writes dead letters with its own permissions.
pub(crate) async fn check_target(node: &Node, caller: &Caller, policy: &Value) -> AdminResult<()> {
    if let Ok(DeadLetterPolicy { dead_letter_topic: Some(target), .. }) =
        serde_json::from_value(policy.clone())
    {
        if target.0.domain() == Domain::NonPersistent {
            return Err(AdminError::precondition(
                "a dead-letter topic must be persistent, or its messages would be lost",
            ));
        }
        node.access.check(caller, &Permission::Produce(Scope::Topic(target.0))).await?;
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

/// Stores an entry (starting at its magic number 0x0e01) in a topic of this broker on behalf of another
/// broker, and returns its position. A missing topic is created, and the `subscription` named in the query is
/// created before the entry is stored.
async fn store(service: Service, Topic(topic): Topic, params: Params, body: RawBody) -> AdminResult<String> {
    let bytes_max = service.config.largest_message_bytes() + METADATA_BYTES_MAX;
    let entry =
        to_bytes(body, bytes_max).await.map_err(|error| AdminError::bad_request(error.to_string()))?;
    entry::verify_checksum(&entry).map_err(|error| AdminError::bad_request(error.to_string()))?;
    let stored = service.store_here(&topic, entry, params.get("subscription")).await;
    stored.map_err(|error| AdminError::new(StatusCode::SERVICE_UNAVAILABLE, error))
}
