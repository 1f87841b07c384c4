//! Completes a summary from the records of partitioned topics. A partition exists only from its first use on, so no broker's
//! census has the others.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::{PartitionedTopicMetadata, SYSTEM_TENANT, StoreError};
use magnetar_common::layout;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode};

use super::{Row, Summary, SummaryQuery, Usage};
use crate::http::targets::TOPICS_AT_A_TIME;

/// Maximum number of records that are read for one summary.
const RECORDS_MAX: usize = 5_000;
/// A summary must be served while the metadata store is unavailable.
const TIMEOUT: Duration = Duration::from_secs(1);

impl Summary {
    /// Gives whole topics their number of partitions, and fills the free rows with the topics that were never used.
    pub(crate) async fn add_partitioned(&mut self, service: &BrokerService, query: &SummaryQuery) {
        let has_free_rows = self.topics.len() < query.limit;
        if has_free_rows || (query.is_whole && !self.topics.is_empty()) {
            let timeout = service.inventory.timeout(TIMEOUT);
            let outcome = within(&service.clock, timeout, self.add_records(service, query)).await;
            self.may_lack_unused = has_free_rows && !matches!(outcome, Some(Ok(true)));
        }
    }

    /// Returns whether all records were read.
    async fn add_records(&mut self, node: &Node, query: &SummaryQuery) -> Result<bool, StoreError> {
        let scope = query.namespace.as_ref().or(query.tenant.as_ref()).map(|scope| format!("{scope}/"));
        let prefix = format!("{}/{}", layout::PARTITIONED_TOPICS, scope.unwrap_or_default());
        let records = node.metadata.scan(&prefix, None, RECORDS_MAX).await?;
        let mut partitions = BTreeMap::new();
        for (key, record) in &records {
            if let Some(topic) = topic_of(key).filter(|topic| query.includes(topic))
                && let Ok(record) = serde_json::from_slice::<PartitionedTopicMetadata>(&record.bytes)
                && !record.deleted
            {
                partitions.insert(topic, u64::from(record.partitions));
            }
        }
        let mut listed = HashSet::new();
        for row in &mut self.topics {
            let Ok(topic) = row.name.parse::<TopicName>() else { continue };
            row.usage.topics = partitions.get(&topic).copied().unwrap_or(row.usage.topics);
            listed.insert(topic.without_partition());
        }
        partitions.retain(|topic, _| !listed.contains(topic) && topic.namespace().tenant() != SYSTEM_TENANT);

        // A topic is also missing if it is unmeasured or its broker is unavailable, and must not seem empty then.
        let check = |(topic, count): (TopicName, u64)| async move {
            Ok::<_, StoreError>((is_unused(node, &topic).await?, topic, count))
        };
        let mut checked = stream::iter(partitions).map(check).buffered(TOPICS_AT_A_TIME);
        while self.topics.len() < query.limit
            && let Some((is_unused, topic, count)) = checked.try_next().await?
        {
            if is_unused {
                self.unused.push(topic.to_string());
                self.topics.push(Row {
                    name: topic.to_string(),
                    usage: Usage { topics: count, ..Usage::default() },
                });
            }
        }
        Ok(records.len() < RECORDS_MAX)
    }
}

/// Returns the persistent topic that a record belongs to.
fn topic_of(key: &str) -> Option<TopicName> {
    let parts = Vec::from_iter(key.strip_prefix(layout::PARTITIONED_TOPICS)?.split('/'));
    let ["", tenant, namespace, "persistent", local] = parts[..] else { return None };
    TopicName::new(Domain::Persistent, NamespaceName::new(tenant, namespace).ok()?, &decode(local)?).ok()
}

async fn is_unused(node: &Node, topic: &TopicName) -> Result<bool, StoreError> {
    let first = layout::managed_ledger(&topic.with_partition(0).managed_ledger_name());
    let prefix = first.strip_suffix('0').expect("the name ends in the partition's number");
    Ok(node.metadata.scan(prefix, None, 1).await?.is_empty())
}
