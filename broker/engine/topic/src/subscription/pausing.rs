//! Pauses a subscription. Its consumers stay connected and can acknowledge, but get no further message.
//!
//! The pause is a property of the subscription, so it is durable, and is copied to backups and to new partitions.

use std::collections::BTreeMap;

use super::Subscriptions;
use super::state::Subscription;
use crate::operation::Subject;
use crate::replication::is_replicator;
use crate::request::Name;
use crate::{Handle, SubscriptionStats, TopicError};

const PAUSED_PROPERTY: &str = "magnetar.paused";

impl Handle {
    /// Pauses or resumes a subscription. The change is durable on return.
    #[magnetar_common::boxed]
    pub async fn set_paused(&self, subscription: &str, is_paused: bool) -> Result<(), TopicError> {
        if is_replicator(subscription) {
            return Err(TopicError::NotAllowed("a replicator's own subscription cannot be paused".into()));
        }
        let name = Name::from(subscription);
        self.operate(Subject::Other, async move |operation| {
            let found = name.clone();
            if operation.step(move |topic| Ok(topic.subscriptions.find(&found)?.durability.is_none())).await?
            {
                return Err(TopicError::NotAllowed(
                    "only a durable subscription can be paused, because any other ends when its topic moves"
                        .into(),
                ));
            }
            let edit = move |properties: &mut BTreeMap<_, _>| {
                properties.remove(PAUSED_PROPERTY);
                properties.extend(is_paused.then(|| (PAUSED_PROPERTY.to_owned(), "true".to_owned())));
            };
            operation.edit_properties(name, edit).await.map(drop)
        })
        .await
    }
}

impl Subscriptions {
    pub(crate) fn is_paused(&self, name: &str) -> bool {
        self.by_name.get(name).is_some_and(Subscription::is_paused)
    }
}

impl Subscription {
    pub(super) fn is_paused(&self) -> bool {
        has_pause(&self.properties)
    }
}

impl SubscriptionStats {
    pub fn is_paused(&self) -> bool {
        has_pause(&self.subscription_properties)
    }
}

fn has_pause(properties: &BTreeMap<String, String>) -> bool {
    properties.get(PAUSED_PROPERTY).is_some_and(|value| value == "true")
}
