//! Keeps the progress of consumers that read by index in a durable subscription, to which no consumer is connected.
//!
//! Such a subscription has a backlog, keeps its messages from being trimmed, and is part of backups, like any other.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use magnetar_proto_base::ids::Position;
use tokio::sync::oneshot;

use super::{IndexReader, Locator, Read};
use crate::delivery::after;
use crate::request::{Acked, Acks, SeekTarget, StartPosition};
use crate::subscription::Way;
use crate::{AckError, AckWaiter, Handle, TopicError};

impl Handle {
    /// Returns the index of the first entry that a subscription has not acknowledged in full, or `None` if there is no such
    /// subscription. The topic must be indexed. The call counts as a use of the subscription, which postpones its expiry.
    #[magnetar_common::boxed]
    pub async fn subscription_index(&self, subscription: &str) -> Result<Option<u64>, TopicError> {
        let name = subscription.to_owned();
        let found = self.run(move |topic| {
            async move {
                let Some(first) = topic.subscriptions.use_without_consumer(&name, &mut topic.base).await?
                else {
                    return Ok(None);
                };
                let last = topic.base.log.ledgers().previous(first);
                let known = match last {
                    None => Some(topic.log_from(0)?),
                    Some(last) => topic.base.cache.get(last).map(|entry| entry.end_index()),
                };
                let locator = if known.is_none() { Locator::new(topic.base.log.stored()?) } else { None };
                Ok(Some((known, locator.zip(last))))
            }
            .boxed()
        });
        match found.await? {
            None => Ok(None),
            Some((_, Some((locator, last)))) => Ok(Some(locator.locate(last, None).await?.end_index)),
            Some((known, None)) => {
                known.map(Some).ok_or_else(|| TopicError::Invalid("the topic is not indexed".into()))
            }
        }
    }

    /// Returns a time that changes whenever the subscription is reset, or `None` if there is no such subscription.
    #[magnetar_common::boxed]
    pub async fn subscription_set_at_ms(&self, subscription: &str) -> Result<Option<u64>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| Ok(topic.subscriptions.set_at_ms(&name))).await
    }

    /// Returns, for each position and timestamp of an entry, whether the message TTL keeps it from the subscription. The
    /// cursor passes such entries only later: after a load, and behind an open transaction.
    pub async fn expired(
        &self,
        subscription: &str,
        entries: Vec<(Position, u64)>,
    ) -> Result<Vec<bool>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| {
            Ok(topic.subscriptions.expired(&name, &entries, &topic.base.context(None)))
        })
        .await
    }

    /// Returns, for each entry, `None` if the subscription has acknowledged it, and otherwise the bit set of its
    /// unacknowledged messages. An empty set stands for all of them.
    pub async fn unacknowledged(
        &self,
        subscription: &str,
        positions: Vec<Position>,
    ) -> Result<Vec<Option<Vec<u64>>>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| topic.subscriptions.unacknowledged(&name, &positions)).await
    }

    /// Acknowledges entries, and returns when that is durable. Unlike a skip, it shares the cursor's write with others.
    pub async fn acknowledge_for(&self, subscription: &str, acks: Acks) -> Result<(), TopicError> {
        let (name, (sender, outcome)) = (subscription.to_owned(), oneshot::channel());
        let waiter = AckWaiter::with_callback(move |outcome| drop(sender.send(outcome)));
        self.run_sync(move |topic| {
            topic.subscriptions.acknowledge_without_consumer(&name, acks, waiter, &topic.base.context(None))
        })
        .await?;
        match outcome.await.unwrap_or(Err(AckError::Gone)) {
            Ok(()) => Ok(()),
            Err(AckError::Gone) => Err(TopicError::closed()),
            Err(AckError::NotDurable(reason)) => Err(TopicError::Persistence(reason)),
            Err(AckError::NotAllowed(reason)) => Err(TopicError::NotAllowed(reason)),
        }
    }
}

impl IndexReader {
    /// Durably moves a subscription to the entry that contains `index`, and creates it there if it does not exist. A
    /// subscription that is further ahead stays where it is, unless it `may_go_back`.
    #[magnetar_common::boxed]
    pub async fn move_subscription(
        &mut self,
        subscription: &str,
        index: u64,
        may_go_back: bool,
    ) -> Result<(), TopicError> {
        let start = self.start_at(index).await?;
        let topic = self.topic();
        let (name, target) = (Arc::<str>::from(subscription), start.clone());
        match topic.run_sync(move |topic| Ok(topic.subscriptions.way_to(&name, &target, &topic.base))).await?
        {
            None => topic.create_subscription(subscription, start, BTreeMap::new()).await,
            Some(Way::Forward(position)) => {
                let entries = vec![Acked { position, remaining: Vec::new(), batch_size: None }];
                topic.acknowledge_for(subscription, Acks { cumulative: true, entries }).await
            }
            Some(Way::Back) if may_go_back => topic.reset_cursor(subscription, SeekTarget::Id(start)).await,
            Some(Way::Back | Way::Nowhere) => Ok(()),
        }
    }

    async fn start_at(&mut self, index: u64) -> Result<StartPosition, TopicError> {
        let bounds = self.bounds().ok_or_else(TopicError::closed)?;
        let index = index.min(bounds.stable);
        if index <= bounds.start {
            return Ok(StartPosition::Earliest);
        }
        let Read::Entries(entries) = self.peek(index - 1, 1).await? else {
            // Compaction has removed all readable messages from this one on.
            return Ok(StartPosition::Latest);
        };
        let last = entries.first().ok_or_else(|| {
            TopicError::NotReady(format!("the message at offset {index} is not readable yet"))
        })?;
        let position = if last.end_index() <= index { after(last.position) } else { last.position };
        Ok(StartPosition::At { position, ack_set: Vec::new() })
    }
}
