//! Executes a split, a merge or a migration. The topic remains usable after each of these steps:
//!
//! 1. The record reserves the children's ids and lists the children as leftovers.
//! 2. The children are created, each with every subscription and a ledger. A failure up to this point has no
//!    effect.
//! 3. The record marks the change as pending. From then on, any controller of the topic finishes the change.
//! 4. The parents are sealed. Producers buffer their messages for the parents.
//! 5. The record gets the new layout. Producers send their buffered messages to the children.
//!
//! Two segments therefore never accept the same key at the same time, and messages are delayed only during
//! steps 4 and 5.

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::scalable::{Change, Step, Subscriptions};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::topic_name::TopicName;

use super::control::Control;
use super::orders::{Order, Start, order_all};

impl Control<'_> {
    pub(super) fn plan(&self, steps: &[Step]) -> Result<Change, StoreError> {
        Ok(self.record.layout.plan(steps)?)
    }

    pub(super) async fn change(&mut self, change: Change) -> Result<(), CallError> {
        // A merge skips the topic limit, because otherwise a namespace at its limit could never shrink.
        if change.children.len() >= change.parents().len() {
            self.service.store.check_room(self.topic.namespace(), change.children.len() as u32).await?;
        }
        // Segments left by failed attempts are deleted first, so that they do not accumulate.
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

    /// Finishes the pending change, if there is one.
    pub(super) async fn resume(&mut self) -> Result<(), CallError> {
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

    /// Creates the child segments and loads the parents, so that no parent is sealed while another parent's
    /// broker is unavailable.
    async fn prepare(&self, change: &Change) -> Result<(), CallError> {
        let open = |subscriptions, writable| Order::Open { subscriptions, start: Start::Earliest, writable };
        order_all::<()>(self.service, self.children(change), &open(self.record.subscriptions.clone(), true))
            .await?;
        order_all::<()>(self.service, self.parents(change), &open(Subscriptions::new(), false)).await?;
        Ok(())
    }

    async fn finish(&mut self, change: Change) -> Result<(), CallError> {
        let found: Vec<Subscriptions> = order_all(self.service, self.parents(&change), &Order::Seal).await?;
        crash_points::reached(CrashPoint::SegmentSealed).await;
        let layout = &self.record.layout;
        // Until it is sealed, a regular topic accepts new subscriptions without the controller, so the
        // children may be missing some.
        if layout.active().iter().any(|segment| layout.is_legacy(segment)) {
            let known = self.record.subscriptions.len();
            self.record.subscriptions.extend(found.into_iter().flatten());
            if self.record.subscriptions.len() > known {
                self.prepare(&change).await?;
            }
        }
        let sealed = change.parents();
        let active = Vec::from_iter(change.children.iter().map(|child| child.id));
        self.record.pending = None;
        self.record.layout.apply(change, self.service.clock.unix_ms());
        self.write().await?;
        tracing::info!(topic = %self.topic, ?sealed, ?active, "sealed segments of a scalable topic and activated their children");
        Ok(())
    }
}
