//! Registers the queues and Kafka's groups that are older than the records of topics, after the migration to format version 5.
//!
//! RocketMQ's groups look like any subscription, so they are registered when they next consume. Until then each reader holds
//! its messages as it did before.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_cluster::jobs::{Job, JobError, JobKind, Scope};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::node::indexing::{index_at_owner, is_indexed};
use magnetar_broker_log::managed_ledger::StoredLedgers;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op};
use magnetar_common::topic_name::{NamespaceName, SYSTEM_TENANT, TopicName};

use super::Readers;
use crate::unloaded::Pages;

/// The key that exists once all older readers are registered.
const DONE_KEY: &str = "/magnetar/older-readers-registered";
const INTERVAL: Duration = Duration::from_secs(10);
const INTERVAL_WHEN_DONE: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Returns the readers that the protocols' records in a namespace declare, each with its topic.
type Declared =
    Box<dyn Fn(&NamespaceName) -> Result<Vec<(TopicName, ReaderChange)>, StoreError> + Send + Sync>;

pub struct RegisterOlderReaders {
    readers: Arc<Readers>,
    declared: Declared,
    is_done: bool,
    /// The namespaces that a retry skips.
    finished: BTreeSet<NamespaceName>,
}

impl RegisterOlderReaders {
    pub fn new(readers: &Arc<Readers>, declared: Declared) -> Self {
        RegisterOlderReaders {
            readers: Arc::clone(readers),
            declared,
            is_done: false,
            finished: BTreeSet::new(),
        }
    }
}

impl Job for RegisterOlderReaders {
    const KIND: JobKind =
        JobKind::new("reader-registration", "register the queues and groups of an earlier release", INTERVAL);
    const SCOPE: Scope = Scope::Leader;

    fn interval(&mut self, _: &Node) -> Duration {
        if self.is_done { INTERVAL_WHEN_DONE } else { INTERVAL }
    }

    async fn round(&mut self, _: &Arc<Node>) -> Result<(), JobError> {
        self.is_done = Box::pin(register_all(&self.readers, &self.declared, &mut self.finished)).await?;
        Ok(())
    }
}

/// Returns whether nothing is left to do.
async fn register_all(
    readers: &Arc<Readers>,
    declared: &Declared,
    finished: &mut BTreeSet<NamespaceName>,
) -> Result<bool, StoreError> {
    if readers.node.metadata.get(DONE_KEY).await?.is_some() {
        return Ok(true);
    }
    readers.node.records.loaded().await;
    let mut is_done = true;
    for namespace in readers.node.store.all_namespaces().await? {
        if finished.contains(&namespace) {
            continue;
        }
        // A namespace that fails must not hold up the others.
        let subject = format!("namespace {namespace}");
        let registering = Box::pin(register_in(readers, declared, &namespace));
        let done = readers.node.failing_jobs.attempt(RegisterOlderReaders::KIND, &subject, registering).await;
        if done.is_some() {
            finished.insert(namespace);
        } else {
            is_done = false;
        }
    }
    if is_done {
        let done = Op::Put { key: DONE_KEY.into(), value: "true".into(), expect: Expect::Any, lease: None };
        readers.node.metadata.transact(vec![done]).await?;
        finished.clear();
    }
    Ok(is_done)
}

async fn register_in(
    readers: &Arc<Readers>,
    declared: &Declared,
    namespace: &NamespaceName,
) -> Result<(), CallError> {
    for (topic, change) in declared(namespace)? {
        if let ReaderChange::Add(ReaderKind::ShareGroup, name) = &change {
            register_share_group(readers, &topic, name).await?;
        } else {
            super::change(readers, &topic, &[change]).await?;
        }
    }
    if namespace.tenant() != SYSTEM_TENANT {
        register_kafka_groups(readers, namespace).await?;
    }
    Ok(())
}

/// Asks the coordinators once about each topic that has offsets, which registers its groups.
async fn register_kafka_groups(readers: &Arc<Readers>, namespace: &NamespaceName) -> Result<(), CallError> {
    let mut asked = BTreeSet::new();
    for partition in indexed_partitions(&readers.node, namespace).await? {
        if asked.insert(partition.whole()) {
            super::groups::of_partition(readers, &partition).await.map_err(CallError::unavailable)?;
        }
    }
    Ok(())
}

/// Omits a partition that cannot be read, because that one asks the coordinators itself before it deletes a message.
async fn indexed_partitions(node: &Node, namespace: &NamespaceName) -> Result<Vec<TopicName>, StoreError> {
    let mut indexed = Vec::new();
    for scheme in layout::STORED_SCHEMES {
        let mut pages = Pages::new(Arc::clone(&node.metadata), namespace.clone(), scheme);
        while let Some(topics) = pages.next().await? {
            for (topic, records) in topics {
                let Some(record) = records.ledgers else { continue };
                let name = topic.managed_ledger_name();
                let stored = StoredLedgers::read(&node.metadata, &name, &record.bytes).await;
                if stored.is_ok_and(|stored| stored.list().next_index().is_some()) {
                    indexed.push(topic);
                }
            }
            // A standalone broker's store never blocks.
            tokio::task::consume_budget().await;
        }
    }
    Ok(indexed)
}

/// Registers a share group that has a subscription in the topic, and makes those partitions free what it has held.
async fn register_share_group(readers: &Readers, topic: &TopicName, name: &str) -> Result<(), CallError> {
    let partitions = match readers.node.store.partitions(topic).await? {
        Some(record) => Vec::from_iter((0..record.partitions).map(|number| topic.with_partition(number))),
        None => vec![topic.clone()],
    };
    for partition in partitions {
        if readers.node.store.has_subscription(&partition, name).await?
            && is_indexed(&readers.node, &partition).await?
        {
            super::change(readers, topic, &[ReaderChange::Add(ReaderKind::ShareGroup, name.into())]).await?;
            index_at_owner(&readers.node, &partition).await?;
        }
    }
    Ok(())
}
