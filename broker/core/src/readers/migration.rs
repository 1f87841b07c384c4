//! Registers the queues and Kafka's groups that are older than the records of topics, after the migration to format version 5.
//!
//! RocketMQ's groups look like any subscription, so they are registered when they next consume. Until then each reader holds
//! its messages as it did before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{NamespaceName, SYSTEM_TENANT, TopicName};

use crate::jobs::{Job, Scope};
use crate::service::BrokerService;
use crate::service::indexing::{index_at_owner, is_indexed};

/// The key that exists once all older readers are registered.
const DONE_KEY: &str = "/magnetar/older-readers-registered";
const INTERVAL: Duration = Duration::from_secs(10);
const INTERVAL_WHEN_DONE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

static FAILURES: FailureLog = FailureLog::new("register the queues and groups of an earlier release");

#[derive(Default)]
pub struct RegisterOlderReaders {
    is_done: bool,
    /// The namespaces that a retry skips.
    finished: BTreeSet<NamespaceName>,
}

impl Job for RegisterOlderReaders {
    const SCOPE: Scope = Scope::Leader;

    fn interval(&mut self, _: &BrokerService) -> Duration {
        if self.is_done { INTERVAL_WHEN_DONE } else { INTERVAL }
    }

    async fn round(&mut self, service: &Arc<BrokerService>) {
        match Box::pin(register_all(service, &mut self.finished)).await {
            Ok(is_done) => self.is_done = is_done,
            Err(error) => FAILURES.failed(service.clock.now(), "all topics", &error),
        }
    }
}

/// Returns whether nothing is left to do.
async fn register_all(
    service: &Arc<BrokerService>,
    finished: &mut BTreeSet<NamespaceName>,
) -> Result<bool, StoreError> {
    if service.metadata.get(DONE_KEY).await?.is_some() {
        return Ok(true);
    }
    service.records.loaded().await;
    let mut is_done = true;
    for namespace in service.store.all_namespaces().await? {
        if finished.contains(&namespace) {
            continue;
        }
        // A namespace that fails must not hold up the others.
        match register_in(service, &namespace).await {
            Ok(()) => _ = finished.insert(namespace),
            Err(error) => {
                FAILURES.failed(service.clock.now(), namespace.as_str(), &error);
                is_done = false;
            }
        }
    }
    if is_done {
        let done = Op::Put { key: DONE_KEY.into(), value: "true".into(), expect: Expect::Any, lease: None };
        service.metadata.transact(vec![done]).await?;
        finished.clear();
    }
    Ok(is_done)
}

async fn register_in(service: &Arc<BrokerService>, namespace: &NamespaceName) -> Result<(), CallError> {
    for protocol in &service.protocols {
        for (topic, change) in protocol.declared_readers(service, namespace)? {
            if let ReaderChange::Add(ReaderKind::ShareGroup, name) = &change {
                register_share_group(service, &topic, name).await?;
            } else {
                super::change(service, &topic, &[change]).await?;
            }
        }
    }
    if namespace.tenant() != SYSTEM_TENANT {
        register_kafka_groups(service, namespace).await?;
    }
    Ok(())
}

/// Asks the coordinators once about each topic that has offsets, which registers its groups.
async fn register_kafka_groups(
    service: &Arc<BrokerService>,
    namespace: &NamespaceName,
) -> Result<(), CallError> {
    let mut asked = BTreeSet::new();
    for partition in service.store.stored_topics(namespace).await? {
        // A partition that cannot be read asks the coordinators itself before it deletes a message.
        if !asked.contains(&partition.whole()) && is_indexed(service, &partition).await.unwrap_or(false) {
            super::groups::of_partition(service, &partition).await.map_err(CallError::unavailable)?;
            asked.insert(partition.whole());
        }
    }
    Ok(())
}

/// Registers a share group that has a subscription in the topic, and makes those partitions free what it has held.
async fn register_share_group(
    service: &BrokerService,
    topic: &TopicName,
    name: &str,
) -> Result<(), CallError> {
    let partitions = match service.store.partitions(topic).await? {
        Some(record) => Vec::from_iter((0..record.partitions).map(|number| topic.with_partition(number))),
        None => vec![topic.clone()],
    };
    for partition in partitions {
        if service.store.has_subscription(&partition, name).await? && is_indexed(service, &partition).await? {
            super::change(service, topic, &[ReaderChange::Add(ReaderKind::ShareGroup, name.into())]).await?;
            index_at_owner(service, &partition).await?;
        }
    }
    Ok(())
}
