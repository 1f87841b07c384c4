//! Manages the subscriptions of a scalable topic. A subscription spans all segments, so that a consumer that
//! is still reading a parent later finds every message that the children accepted in the meantime.

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_metadata::scalable::{Properties, Subscriptions};
use magnetar_broker_topic::{TopicError, check_subscription_name, is_internal_cursor};

use super::Scalable;
use super::control::Control;
use super::orders::{Order, Start};

impl Control<'_> {
    /// Creates a subscription on every segment, and only then adds it to the topic's record.
    pub(super) async fn subscribe(
        &mut self,
        name: String,
        start: Start,
        properties: Properties,
    ) -> Result<(), CallError> {
        if self.record.subscriptions.contains_key(&name) {
            return Ok(());
        }
        check_subscription_name(&name)?;
        if is_internal_cursor(&name) {
            return Err(StoreError::Invalid(format!(
                "subscription name '{name}' is reserved for the broker; choose another name"
            ))
            .into());
        }
        self.record.subscriptions.insert(name.clone(), properties.clone());
        self.record.check_size().map_err(StoreError::from)?;
        let subscriptions = Subscriptions::from([(name, properties)]);
        self.order_all::<()>(Order::Open { subscriptions, start, writable: false }).await?;
        Ok(self.write().await?)
    }

    /// Deletes a subscription from every segment, including cursors that a failed creation left behind.
    pub(super) async fn unsubscribe(&mut self, name: String, force: bool) -> Result<(), CallError> {
        // Consumers are checked first, so that a rejected request deletes no cursor.
        if !force && self.is_consumed(&name).await? {
            let reason = format!("subscription '{name}' has consumers connected; close them, or use --force");
            return Err(TopicError::InUse(reason).into());
        }
        // The record is updated first. A consumer that reconnects then waits for the topic's lock and
        // recreates the subscription on every segment.
        let was_listed = self.record.subscriptions.remove(&name).is_some();
        self.write().await?;
        self.order_all::<()>(Order::Unsubscribe { subscription: name.clone(), force: true }).await?;
        Scalable::of(self.service).groups.forget_progress(self.topic, &name);
        if was_listed { Ok(()) } else { Err(TopicError::SubscriptionNotFound(name).into()) }
    }

    async fn is_consumed(&self, name: &str) -> Result<bool, CallError> {
        let stats: Vec<serde_json::Value> = self.order_all(Order::Stats).await?;
        Ok(stats.iter().any(|stats| stats["subscriptions"][name]["consumers"].get(0).is_some()))
    }

    pub(super) async fn seek(&self, name: String, unix_ms: u64) -> Result<(), CallError> {
        self.check_listed(&name)?;
        let has_parents = self.record.layout.segments.iter().any(|segment| !segment.is_active());
        if has_parents && Scalable::of(self.service).groups.streams(self.topic, &name) {
            let reason = format!(
                "seeking would deliver keys out of order to the stream consumers of '{name}'; close \
                     them first"
            );
            return Err(TopicError::InUse(reason).into());
        }
        self.order_all::<()>(Order::Seek { subscription: name.clone(), unix_ms }).await?;
        // A stream consumer may have joined in the meantime.
        Scalable::of(self.service).groups.forget_progress(self.topic, &name);
        Ok(())
    }

    pub(super) async fn skip_all(&self, name: Option<String>) -> Result<(), CallError> {
        name.as_deref().map_or(Ok(()), |name| self.check_listed(name))?;
        self.order_all::<()>(Order::SkipAll { subscription: name }).await.map(drop)
    }

    fn check_listed(&self, name: &str) -> Result<(), TopicError> {
        if self.record.subscriptions.contains_key(name) {
            Ok(())
        } else {
            Err(TopicError::SubscriptionNotFound(name.to_owned()))
        }
    }
}
