//! A split, a merge or a migration, in steps of which each leaves a topic that works:
//!
//! 1. The record reserves the children's ids, and lists them as leftovers.
//! 2. The children are created, with every subscription and a ledger. A failure up to here changes nothing.
//! 3. The record says that the change is pending. From now on it is finished, by whoever controls the topic.
//! 4. The parents are sealed. Producers keep what they have for them.
//! 5. The record has the new layout. Producers send what they kept to the children.
//!
//! So no key is ever taken by two segments at a time, and messages wait for steps 4 and 5 only.

use magnetar_common::topic_name::TopicName;

use super::control::Control;
use super::orders::{Order, Start, order_all};
use crate::namespace::StoreError;
use crate::scalable::{Change, Step, Subscriptions};
use crate::service::partitions::ChangeError;

impl Control<'_> {
    pub(super) fn plan(&self, steps: &[Step]) -> Result<Change, StoreError> {
        self.record.layout.plan(steps).map_err(StoreError::Invalid)
    }

    pub(super) async fn change(&mut self, change: Change) -> Result<(), ChangeError> {
        // A merge is let through, or a namespace at its limit would stay there.
        if change.children.len() >= change.parents().len() {
            self.service.store.check_room(self.topic.namespace(), change.children.len() as u32).await?;
        }
        // What failed tries have left must not pile up.
        self.delete_leftovers().await?;
        self.record.layout.reserve(&change);
        self.record.leftovers = self.children(&change).iter().map(ToString::to_string).collect();
        self.write().await?;
        self.prepare(&change).await?;
        self.record.leftovers.clear();
        self.record.pending = Some(change.clone());
        self.write().await?;
        self.finish(change).await
    }

    /// Finishes the change that is pending, if one is.
    pub(super) async fn resume(&mut self) -> Result<(), ChangeError> {
        let Some(change) = self.record.pending.clone() else { return Ok(()) };
        self.prepare(&change).await?;
        self.finish(change).await
    }

    fn children(&self, change: &Change) -> Vec<TopicName> {
        change.children.iter().map(|child| self.record.layout.name_of(self.topic, child)).collect()
    }

    fn parents(&self, change: &Change) -> Vec<TopicName> {
        let layout = &self.record.layout;
        change.parents().iter().filter_map(|id| Some(layout.name_of(self.topic, layout.get(*id)?))).collect()
    }

    /// The parents are loaded too: none is sealed while another one's broker is away.
    async fn prepare(&self, change: &Change) -> Result<(), ChangeError> {
        let open = |subscriptions, writable| Order::Open { subscriptions, start: Start::Earliest, writable };
        order_all::<()>(self.service, self.children(change), &open(self.record.subscriptions.clone(), true))
            .await?;
        order_all::<()>(self.service, self.parents(change), &open(Subscriptions::new(), false)).await?;
        Ok(())
    }

    async fn finish(&mut self, change: Change) -> Result<(), ChangeError> {
        let found: Vec<Subscriptions> = order_all(self.service, self.parents(&change), &Order::Seal).await?;
        let layout = &self.record.layout;
        // A regular topic takes subscriptions without asking the controller, until it is sealed.
        if layout.active().iter().any(|segment| layout.is_legacy(segment)) {
            let known = self.record.subscriptions.len();
            self.record.subscriptions.extend(found.into_iter().flatten());
            if self.record.subscriptions.len() > known {
                self.prepare(&change).await?;
            }
        }
        let (sealed, active) =
            (change.parents(), Vec::from_iter(change.children.iter().map(|child| child.id)));
        self.record.pending = None;
        self.record.layout.apply(change, self.service.clock.unix_ms());
        self.write().await?;
        tracing::info!(topic = %self.topic, ?sealed, ?active, "segments have taken the place of others");
        Ok(())
    }
}
