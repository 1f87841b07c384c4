//! Indexes a partition on whichever broker serves it. Only an indexed partition keeps its messages for Kafka groups.

use std::time::Duration;

use axum::http::Method;
use magnetar_broker_log::managed_ledger::StoredLedgers;
use magnetar_common::layout;
use magnetar_common::topic_name::TopicName;

use super::BrokerService;
use crate::client::ClientError;
use crate::namespace::{Owner, StoreError};

/// The admin API path on which an owner indexes a partition. The request is the partition's name as a JSON string.
const PATH: &str = "/admin/v2/kafka/index";

/// Time for which a partition that moves or is being counted is retried.
const RETRY_TIME: Duration = Duration::from_secs(1);

/// Indexes a partition unless it has an index. It creates a partition that was never used.
#[magnetar_common::boxed]
pub async fn index_at_owner(service: &BrokerService, partition: &TopicName) -> Result<(), ClientError> {
    let attempt = |owner: Option<Owner>| index_at(service, owner, partition);
    service.at_owner(partition, RETRY_TIME, ClientError::is_retriable, attempt).await
}

async fn index_at(
    service: &BrokerService,
    owner: Option<Owner>,
    partition: &TopicName,
) -> Result<(), ClientError> {
    let Some(owner) = owner else {
        service.topics.get_or_load(partition, false).await?.index().await?;
        return Ok(());
    };
    let body = serde_json::Value::from(partition.as_str()).to_string();
    let reason = match service.call_broker(&owner, Method::POST, PATH, body).await {
        Ok(answer) if answer.is_success() => return Ok(()),
        // An owner of an earlier release does not have the path, but indexes a partition when a client uses it.
        Ok(answer) if matches!(answer.status, 404 | 405) => {
            if is_indexed(service, partition).await? {
                return Ok(());
            }
            let reason = format!("the partition was deleted, or broker {} must be upgraded", owner.http_url);
            return Err(StoreError::Invalid(reason).into());
        }
        Ok(answer) => String::from_utf8_lossy(&answer.body).into_owned(),
        Err(error) => error.to_string(),
    };
    Err(ClientError::Unreachable { address: owner.http_url, reason })
}

/// Reads from a partition's record whether it has an index, without loading it.
pub(super) async fn is_indexed(service: &BrokerService, partition: &TopicName) -> Result<bool, StoreError> {
    let name = partition.managed_ledger_name();
    let key = layout::managed_ledger(&name);
    let Some(record) = service.metadata.get(&key).await? else { return Ok(false) };
    match StoredLedgers::read(&service.metadata, &name, &record.bytes).await {
        Ok(stored) => Ok(stored.list().next_index().is_some()),
        Err(error) => Err(StoreError::Metadata(error.to_string())),
    }
}
