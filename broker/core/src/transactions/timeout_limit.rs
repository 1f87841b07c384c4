//! Applies a namespace's settings for transactions: their longest timeout, and the expiry of its transactional ids.

use magnetar_broker_cluster::node::Node;
use magnetar_broker_topic::transactions::{Participant, TransactionError, TransactionInfo};
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::producers::{Terms, namespace_of};
use super::routing::unavailable;
use super::table::TIMEOUT_MS_MAX;

/// The namespace property that holds the longest permitted timeout, in seconds.
const PROPERTY: &str = "magnetar.transaction-timeout-max-seconds";

/// The namespace property that holds the time after which an unused transactional id is forgotten, in seconds.
const EXPIRY_PROPERTY: &str = "magnetar.transactional-id-expiry-seconds";

/// The timeout that a named producer may always ask for. It is Flink's default, which Kafka's default limit rejects.
const PRODUCER_TIMEOUT_MS: u64 = 60 * 60 * 1_000;

async fn milliseconds(
    node: &Node,
    namespace: &NamespaceName,
    property: &str,
) -> Result<Option<u64>, TransactionError> {
    let Some(text) = node.policies.property(namespace, property).await.map_err(unavailable)? else {
        return Ok(None);
    };
    let seconds: u64 = text.parse().map_err(|_| {
        TransactionError::NotAllowed(format!(
            "the property {property} of namespace {namespace} is not a whole number"
        ))
    })?;
    Ok(Some(seconds.saturating_mul(1_000)))
}

/// Returns the terms of a named producer, or fails if its namespace does not permit the timeout.
pub(super) async fn terms_of(node: &Node, name: &str, timeout_ms: u64) -> Result<Terms, TransactionError> {
    let namespace: NamespaceName = namespace_of(name).parse().map_err(unavailable)?;
    let permitted_ms = milliseconds(node, &namespace, PROPERTY).await?.unwrap_or(0);
    let max_ms = permitted_ms.clamp(PRODUCER_TIMEOUT_MS, TIMEOUT_MS_MAX);
    if !(1..=max_ms).contains(&timeout_ms) {
        return Err(TransactionError::InvalidTimeout { max_ms });
    }
    Ok(Terms { timeout_ms, expiry_ms: milliseconds(node, &namespace, EXPIRY_PROPERTY).await? })
}

/// Fails if the namespace of a topic or a subscription does not permit the transaction's timeout.
pub(super) async fn check(
    node: &Node,
    participant: &Participant,
    info: &TransactionInfo,
) -> Result<(), TransactionError> {
    let (Participant::Topic(topic) | Participant::Subscription { topic, .. }) = participant else {
        return Ok(());
    };
    let topic: TopicName = topic.parse().map_err(unavailable)?;
    let namespace = topic.namespace();
    match milliseconds(node, namespace, PROPERTY).await? {
        Some(max_ms) if info.timeout_ms > max_ms => Err(TransactionError::NotAllowed(format!(
            "namespace {namespace} permits transaction timeouts of at most {} s",
            max_ms / 1_000
        ))),
        _ => Ok(()),
    }
}
