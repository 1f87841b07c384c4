//! Gives a controller exclusive access to one scalable topic, with the topic's record and the version that
//! the next write expects.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::{LoadError, Mode, StoreError, Target};
use magnetar_broker_metadata::scalable::Record;
use magnetar_broker_topic::TopicError;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op, Version};
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedMutexGuard;

use super::Scalable;
use super::orders::{Order, order_all};

/// The per-topic locks that serialize a controller's operations.
#[derive(Default)]
pub(super) struct TopicLocks(Mutex<HashMap<TopicName, Weak<tokio::sync::Mutex<()>>>>);

impl TopicLocks {
    async fn wait(&self, topic: &TopicName) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(topic).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(topic.clone(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }
}

/// A controller's exclusive access to one topic's record. Drop it after an error, because `record` may then
/// differ from the stored record.
pub(super) struct Control<'a> {
    pub(super) service: &'a Arc<BrokerService>,
    pub(super) topic: &'a TopicName,
    pub(super) record: Record,
    version: Version,
    _lock: OwnedMutexGuard<()>,
}

impl<'a> Control<'a> {
    /// Locks the topic, reads its record and finishes any pending change. Fails with `NotFound` if the topic
    /// is being deleted.
    pub(super) async fn take(
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> Result<Self, CallError> {
        let mut control = Self::take_without_resuming(service, topic).await?;
        if control.record.deleted {
            return Err(LoadError::NotFound(topic.clone()).into());
        }
        control.resume().await?;
        Ok(control)
    }

    pub(super) async fn take_without_resuming(
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> Result<Self, CallError> {
        let _lock = Scalable::of(service).locks.wait(topic).await;
        let found = service.store.scalable(topic).await?;
        let (record, version) = found.ok_or_else(|| LoadError::NotFound(topic.clone()))?;
        Ok(Control { service, topic, record, version, _lock })
    }

    /// Writes the record. Fails if another broker has written it since it was read.
    pub(super) async fn write(&mut self) -> Result<(), StoreError> {
        self.version = self.service.store.replace_scalable(self.topic, &self.record, self.version).await?;
        // Local followers are notified directly, because producers wait for the new layout and the store's
        // watch is slower.
        Scalable::of(self.service).feeds.note_changed(self.topic);
        Ok(())
    }

    /// Sends an order to every segment of the layout, and returns the responses.
    pub(super) async fn order_all<T: DeserializeOwned>(&self, order: Order) -> Result<Vec<T>, CallError> {
        order_all(self.service, self.record.layout.names(self.topic), &order).await
    }

    /// Deletes the segments that the record lists as leftovers.
    pub(super) async fn delete_leftovers(&mut self) -> Result<(), CallError> {
        if self.record.leftovers.is_empty() {
            return Ok(());
        }
        // A previous controller may be about to use these segments. This write makes its next compare-and-set
        // fail.
        self.write().await?;
        let names = self.record.leftovers.drain(..).filter_map(|name| name.parse().ok()).collect();
        order_all::<()>(self.service, names, &Order::Delete).await?;
        Ok(self.write().await?)
    }

    /// Deletes the topic with its segments, schemas and policies. Once the record is marked as deleted, any
    /// controller of the topic continues the deletion.
    pub(super) async fn delete(mut self, force: bool) -> Result<(), CallError> {
        if !self.record.deleted && !force && self.order_all(Order::IsUsed).await?.contains(&true) {
            let reason = "topic has producers or consumers connected; list them with `stats` and close them, or use \
                 --force";
            return Err(TopicError::InUse(reason.into()).into());
        }
        let Record { layout, pending, leftovers, deleted, .. } = &mut self.record;
        let children = pending.take().into_iter().flat_map(|change| change.children);
        leftovers.extend(children.map(|child| layout.name_of(self.topic, &child).to_string()));
        *deleted = true;
        self.write().await?;
        self.order_all::<()>(Order::Delete).await?;
        self.delete_leftovers().await?;
        // The record is deleted last, because a retry would find nothing to do without it.
        let unchanged =
            Op::Check { key: layout::scalable_topic(self.topic), expect: Expect::Version(self.version) };
        self.service
            .deletions
            .remove_belongings(&Target::Topic(self.topic.whole()), Mode::Forced, &unchanged)
            .await?;
        Ok(self.service.store.delete_scalable(self.topic, self.version).await?)
    }
}
