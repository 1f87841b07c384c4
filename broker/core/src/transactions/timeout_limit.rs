//! Keeps transactions with a long timeout out of the namespaces whose readers must not wait that long.

use magnetar_broker_topic::transactions::{Participant, TransactionError, TransactionInfo};
use magnetar_common::topic_name::TopicName;

use super::routing::unavailable;
use crate::service::BrokerService;

/// The namespace property that holds the longest permitted timeout, in seconds.
const PROPERTY: &str = "magnetar.transaction-timeout-max-seconds";

/// Fails if the namespace of a topic or a subscription does not permit the transaction's timeout.
pub(super) async fn check(
    service: &BrokerService,
    participant: &Participant,
    info: &TransactionInfo,
) -> Result<(), TransactionError> {
    let (Participant::Topic(topic) | Participant::Subscription { topic, .. }) = participant else {
        return Ok(());
    };
    let topic: TopicName = topic.parse().map_err(unavailable)?;
    let namespace = topic.namespace();
    let Some(text) = service.policies.property(namespace, PROPERTY).await.map_err(unavailable)? else {
        return Ok(());
    };
    let reason = match text.parse::<u64>() {
        Ok(seconds) if info.timeout_ms <= seconds.saturating_mul(1_000) => return Ok(()),
        Ok(seconds) => format!("namespace {namespace} permits transaction timeouts of at most {seconds} s"),
        Err(_) => format!("the property {PROPERTY} of namespace {namespace} is not a whole number"),
    };
    Err(TransactionError::NotAllowed(reason))
}
