//! Lists the topics that a plan looks at, at a cost that does not grow with the size of a namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_maintenance::unloaded::Pages;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::namespace::internal_topics::is_internal;
use magnetar_common::layout;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use crate::http::error::AdminResult;

/// Maximum number of stored topics that one plan lists. Each partition counts as one.
pub(super) const STORED_MAX: usize = 5_000;
const READS_AT_A_TIME: usize = 64;

pub(super) struct Listed {
    pub(super) topics: Vec<TopicName>,
    /// Whether the listing has stopped at [`STORED_MAX`].
    pub(super) has_more: bool,
}

impl From<Vec<TopicName>> for Listed {
    fn from(topics: Vec<TopicName>) -> Self {
        Listed { topics, has_more: false }
    }
}

/// Returns the topics of users in these namespaces. A partitioned topic appears once, and a scalable topic as its segments.
pub(super) async fn topics_of(node: &Node, namespaces: &[NamespaceName]) -> AdminResult<Listed> {
    let mut stored = first_stored(node, namespaces).await?;
    let has_more = stored.len() > STORED_MAX;
    stored.truncate(STORED_MAX);
    let partitioned = partitioned_among(node, &stored).await;
    let mut topics = BTreeSet::new();
    for topic in stored {
        let whole = topic.without_partition();
        topics.insert(if partitioned.contains(&whole) { whole } else { topic });
    }
    Ok(Listed { topics: Vec::from_iter(topics), has_more })
}

/// Returns the stored topics of users, and stops once there are more than [`STORED_MAX`].
async fn first_stored(node: &Node, namespaces: &[NamespaceName]) -> Result<Vec<TopicName>, StoreError> {
    let mut stored = Vec::new();
    for namespace in namespaces {
        for scheme in layout::STORED_SCHEMES {
            let mut pages = Pages::new(Arc::clone(&node.metadata), namespace.clone(), scheme);
            while let Some(page) = pages.next().await? {
                stored.extend(page.into_iter().map(|(topic, _)| topic).filter(|topic| !is_internal(topic)));
                if stored.len() > STORED_MAX {
                    return Ok(stored);
                }
            }
        }
    }
    Ok(stored)
}

/// Returns the partitioned topics that have a partition among `stored`.
async fn partitioned_among(node: &Node, stored: &[TopicName]) -> BTreeSet<TopicName> {
    let mut candidates = BTreeSet::new();
    for topic in stored {
        if topic.partition().is_some() {
            candidates.insert(topic.without_partition());
        }
    }
    let candidates = Vec::from_iter(candidates);
    let mut partitioned = BTreeSet::new();
    for chunk in candidates.chunks(READS_AT_A_TIME) {
        let mut reads = Vec::new();
        for whole in chunk {
            reads.push(node.store.partitions(whole));
        }
        let records = join_all(reads).await;
        for (whole, record) in chunk.iter().zip(records) {
            // The count of a topic reports a record that cannot be read.
            if !matches!(record, Ok(None)) {
                partitioned.insert(whole.clone());
            }
        }
    }
    partitioned
}
