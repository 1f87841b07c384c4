//! Keeps released items that the product itself does not use.
//!
//! Only code written against a release uses them. No other module may depend on this one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_topic::policies::PolicySource;
use magnetar_common::bundles::Bundles;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, SharedMetadata};
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::{Boundaries, LoadError, Mode, NamespaceStore, StoreError, Target, TopicRegistry};
use super::{partitions, policy_watch};
use crate::service::BrokerService;

/// Applies changed policies to the loaded topics, from this call until the metadata store shuts down.
#[deprecated(note = "use `namespace::follow_policies`")]
pub fn follow(
    metadata: SharedMetadata,
    topics: Arc<TopicRegistry>,
    source: Arc<dyn PolicySource>,
    clock: SharedClock,
) -> impl Future<Output = ()> + Send {
    let notified = Arc::clone(&source);
    #[expect(deprecated, reason = "the released function calls the released method")]
    let on_change = move || notified.changed();
    policy_watch::follow_with(metadata, topics, source, on_change, clock)
}

impl Boundaries {
    /// Replaces the boundaries that an earlier namespace of this name left behind, if there are any.
    #[deprecated(note = "deleting a namespace removes its boundaries")]
    pub async fn reset(&self, namespace: &NamespaceName, bundles: &Bundles) -> Result<(), StoreError> {
        let key = layout::local_policies(namespace);
        self.forget(namespace);
        if self.metadata.get(&key).await?.is_some() {
            let record = serde_json::json!({ "bundles": bundles }).to_string();
            self.metadata.put(&key, record.into(), Expect::Any).await?;
        }
        Ok(())
    }
}

impl TopicRegistry {
    /// Works like [`Self::delete`] if the topic is inactive by its policies, and returns `None` otherwise. `before` is
    /// how long the topic had been unused when it was loaded.
    #[deprecated(note = "the broker deletes inactive topics by itself")]
    pub async fn delete_inactive<T>(
        self: &Arc<Self>,
        topic: &TopicName,
        before: Duration,
        left: impl Future<Output = T>,
    ) -> Result<Option<T>, LoadError> {
        let mut deleting = self.begin_deletion(topic).await?;
        Ok(if deleting.delete_if_inactive(before, None).await? { Some(left.await) } else { None })
    }
}

impl NamespaceStore {
    /// Marks a partitioned topic as deleted. Its partitions are then not loaded for clients, and a broker finishes the
    /// deletion if the caller does not.
    #[deprecated(note = "delete the topic through the admin API")]
    pub async fn begin_deletion(&self, topic: &TopicName) -> Result<(), StoreError> {
        self.mark(&Target::Topic(topic.clone()), Mode::Forced, None).await.map(drop)
    }

    /// Removes the record of a partitioned topic. The caller deletes the partitions first.
    #[deprecated(note = "delete the topic through the admin API")]
    pub async fn delete_partitioned(&self, topic: &TopicName) -> Result<(), StoreError> {
        self.records.delete(&layout::partitioned_topic(topic), &partitions::describe(topic)).await
    }
}

impl BrokerService {
    /// Works like [`Self::store_entry`], but does not return the entry's position.
    #[deprecated(note = "use `BrokerService::store_entry`")]
    pub async fn store_elsewhere(
        &self,
        topic: &TopicName,
        entry: Bytes,
        subscription: Option<&str>,
    ) -> Result<(), String> {
        self.store_entry(topic, entry, subscription).await.map(drop)
    }
}
