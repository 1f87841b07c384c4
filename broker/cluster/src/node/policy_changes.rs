//! Connects a broker's parts to the changes of policies.

use std::sync::Arc;

use magnetar_broker_metadata::namespace::TOPIC_RECORDS;
use magnetar_broker_topic::policies::PolicySource;
use magnetar_common::layout;
use magnetar_common::metadata::WatchEvent;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::Node;
use crate::loading::follow_view;

/// Maximum number of topics that get a changed policy before the request that changed it is answered.
const APPLIED_AT_ONCE_MAX: usize = 64;

impl Node {
    /// Works like [`crate::loading::follow_policies`] for this broker, and keeps the validity of its topics' policies.
    pub fn follow_policies(&self) -> impl Future<Output = ()> + Send + use<> {
        let changes = self.policies.changes().clone();
        let view = &self.fitness.view;
        follow_view(
            Arc::clone(&self.metadata),
            Arc::clone(&self.topics),
            Arc::clone(&self.policies) as Arc<dyn PolicySource>,
            move || changes.note(),
            [Arc::clone(&view.watches), Arc::clone(&view.policies)],
            Arc::clone(&self.clock),
        )
    }

    /// Notes each topic whose readers change, because that can bring its next maintenance forward while it is unloaded. Runs
    /// until the metadata store shuts down.
    pub async fn follow_topic_records(self: Arc<Self>) {
        let mut watch = self.metadata.watch(TOPIC_RECORDS);
        while let Some(event) = watch.next().await {
            self.topics.changed_namespaces().add(&event);
        }
    }

    /// Drops the measurements of each namespace that is deleted through any broker, until the metadata store shuts down.
    pub async fn forget_deleted_namespaces(self: Arc<Self>) {
        let mut watch = self.metadata.watch(layout::POLICIES);
        while let Some(event) = watch.next().await {
            let deleted_key = match event {
                WatchEvent::Changed { .. } => continue,
                WatchEvent::Deleted { key } => Some(key),
                WatchEvent::Resync => None,
            };
            let counted: Vec<_> = self.meters.unread().into_keys().map(|(namespace, _)| namespace).collect();
            for namespace in counted {
                let is_deleted = match &deleted_key {
                    Some(key) => *key == layout::namespace(&namespace),
                    None => matches!(self.store.namespace(&namespace).await, Ok(None)),
                };
                if is_deleted {
                    self.meters.forget_namespace(&namespace);
                }
            }
        }
    }

    /// Sends the current policies to this broker's loaded topics in a namespace, or to one topic and its partitions, so
    /// that the caller's next request finds them in force. [`crate::loading::follow_policies`] updates all other topics shortly afterwards.
    pub async fn apply_policies_now(&self, namespace: &NamespaceName, only: Option<&TopicName>) {
        let is_affected = |topic: &TopicName| only.is_none_or(|only| *only == topic.without_partition());
        for topic in
            self.topics.loaded_of(namespace).into_iter().filter(is_affected).take(APPLIED_AT_ONCE_MAX)
        {
            let Some(handle) = self.topics.get(&topic) else { continue };
            // The watch reports a failure and retries.
            let Ok(policies) = self.policies.of(&topic).await else { return };
            handle.set_policies(policies);
        }
    }
}
