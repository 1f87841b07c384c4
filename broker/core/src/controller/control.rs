//! A controller's turn at one topic: the record as it was read, and the version that its next write must find.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use magnetar_broker_topic::TopicError;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, Op, Version};
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedMutexGuard;

use super::orders::{Order, order_all};
use crate::namespace::{LoadError, Mode, StoreError, Target};
use crate::scalable::Record;
use crate::service::BrokerService;
use crate::service::partitions::ChangeError;

/// The topics that are being worked on.
#[derive(Default)]
pub(super) struct Turns(Mutex<HashMap<TopicName, Weak<tokio::sync::Mutex<()>>>>);

impl Turns {
    async fn wait(&self, topic: &TopicName) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.0.lock();
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(topic).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(topic.clone(), Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }
}

/// After an error it is dropped: `record` may then differ from what is stored.
pub(super) struct Control<'a> {
    pub(super) service: &'a Arc<BrokerService>,
    pub(super) topic: &'a TopicName,
    pub(super) record: Record,
    version: Version,
    _turn: OwnedMutexGuard<()>,
}

impl<'a> Control<'a> {
    /// Of a topic in use, with no change pending.
    pub(super) async fn take(
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> Result<Self, ChangeError> {
        let mut control = Self::take_as_it_is(service, topic).await?;
        if control.record.deleted {
            return Err(LoadError::NotFound(topic.clone()).into());
        }
        control.resume().await?;
        Ok(control)
    }

    pub(super) async fn take_as_it_is(
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> Result<Self, ChangeError> {
        let _turn = service.scalable.turns.wait(topic).await;
        let found = service.store.scalable(topic).await?;
        let (record, version) = found.ok_or_else(|| LoadError::NotFound(topic.clone()))?;
        Ok(Control { service, topic, record, version, _turn })
    }

    /// Fails if another broker has written the record since this turn began.
    pub(super) async fn write(&mut self) -> Result<(), StoreError> {
        self.version = self.service.store.replace_scalable(self.topic, &self.record, self.version).await?;
        // Sooner than the store's watch tells: producers wait for it.
        self.service.scalable.feeds.note_changed(self.topic);
        Ok(())
    }

    /// Gives an order to every segment of the layout.
    pub(super) async fn order_all<T: DeserializeOwned>(&self, order: Order) -> Result<Vec<T>, ChangeError> {
        order_all(self.service, self.record.layout.names(self.topic), &order).await
    }

    /// Deletes what the record lists for it.
    pub(super) async fn delete_leftovers(&mut self) -> Result<(), ChangeError> {
        if self.record.leftovers.is_empty() {
            return Ok(());
        }
        // An earlier controller may still be about to use them: this makes its next write fail.
        self.write().await?;
        let names = self.record.leftovers.drain(..).filter_map(|name| name.parse().ok()).collect();
        order_all::<()>(self.service, names, &Order::Delete).await?;
        Ok(self.write().await?)
    }

    /// Deletes the topic with all that it has. Once the record says so, whoever controls the topic goes on with it.
    pub(super) async fn delete(mut self, force: bool) -> Result<(), ChangeError> {
        if !self.record.deleted && !force && self.order_all(Order::IsUsed).await?.contains(&true) {
            let reason =
                "topic has producers or consumers connected; `stats` shows them: close them, or use --force";
            return Err(TopicError::InUse(reason.into()).into());
        }
        let Record { layout, pending, leftovers, deleted, .. } = &mut self.record;
        let children = pending.take().into_iter().flat_map(|change| change.children);
        leftovers.extend(children.map(|child| layout.name_of(self.topic, &child).to_string()));
        *deleted = true;
        self.write().await?;
        self.order_all::<()>(Order::Delete).await?;
        self.delete_leftovers().await?;
        // Before the record, without which a second try would find nothing to do.
        let unchanged =
            Op::Check { key: layout::scalable_topic(self.topic), expect: Expect::Version(self.version) };
        self.service.remove_belongings(&Target::Topic(self.topic.whole()), Mode::Forced, &unchanged).await?;
        Ok(self.service.store.delete_scalable(self.topic, self.version).await?)
    }
}
