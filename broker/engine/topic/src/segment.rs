//! Implements the requests that the controller of a scalable topic sends to its segments.

use std::sync::Arc;
use std::time::Duration;

use magnetar_proto_base::ids::LedgerId;

use super::error::TopicError;
use super::handle::Handle;
use crate::operation::Subject;
use crate::policies::{AutoScale, Traffic};
use crate::retention::Keeper;

/// Minimum time over which a newly loaded segment's traffic is averaged, so that its first few messages do
/// not look like a high rate.
const RATE_MS_MIN: f64 = 10_000.0;

/// Time that the producers of a sealed segment get to close by themselves before they are disconnected.
const PRODUCER_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Handle {
    /// Terminates the segment but delays disconnecting its producers, so that they learn of the change from
    /// the new layout. If the Java client closes a producer that has just been disconnected or rejected, it
    /// can drop a pending send without completing it, and the application waits forever.
    #[magnetar_common::boxed]
    pub async fn seal(&self) -> Result<(), TopicError> {
        let handle = self.clone();
        self.operate(Subject::Termination, async |operation| {
            operation.terminate().await?;
            let timeout = operation.clock.sleep(PRODUCER_CLOSE_TIMEOUT);
            tokio::spawn(async move {
                timeout.await;
                // An error means that the topic has closed, which has already disconnected its producers.
                let _ = handle.terminate().await;
            });
            Ok(())
        })
        .await
    }

    /// Returns the segment's current traffic, and its auto-scale policy if one is set.
    #[magnetar_common::boxed]
    pub async fn traffic(&self) -> Result<(Traffic, Option<Arc<AutoScale>>), TopicError> {
        self.run_sync(|topic| {
            let stats = topic.stats();
            let age_ms = topic.state.now_ms().saturating_sub(topic.loaded_ms) as f64;
            let rate = |measured: f64| (measured * (age_ms / RATE_MS_MIN).min(1.0)) as u64;
            let traffic = Traffic {
                messages_in: rate(stats.msg_rate_in),
                bytes_in: rate(stats.msg_throughput_in),
                messages_out: rate(stats.msg_rate_out),
                bytes_out: rate(stats.msg_throughput_out),
            };
            Ok((traffic, topic.state.policies.auto_scale.clone()))
        })
        .await
    }

    /// Returns whether the segment is terminated and the subscription has acknowledged all of it. The cursor
    /// is persisted before true is returned, so that a crash cannot redeliver messages after those of the
    /// segment's children.
    #[magnetar_common::boxed]
    pub async fn is_drained(&self, subscription: &str) -> Result<bool, TopicError> {
        let name = subscription.to_owned();
        let check = self.run_sync(move |topic| {
            let is_drained = topic.state.terminated && topic.subscriptions.is_at_end(&name, &topic.state);
            is_drained.then(|| topic.subscriptions.make_durable(&name, topic.state.now())).transpose()
        });
        let Some(write) = check.await? else { return Ok(false) };
        write.wait().await.map(|()| true)
    }

    /// Returns the time since the last delivery to the subscription's only consumer, if that consumer has
    /// acknowledged nothing since it connected.
    #[magnetar_common::boxed]
    pub async fn silent_for(&self, subscription: &str) -> Result<Option<Duration>, TopicError> {
        let name = subscription.to_owned();
        self.run_sync(move |topic| Ok(topic.subscriptions.silent_for(&name, &topic.state))).await
    }

    /// Returns whether the segment is terminated and no subscription or reader needs any of its entries. A
    /// compacted segment is always needed.
    #[magnetar_common::boxed]
    pub async fn is_spent(&self) -> Result<bool, TopicError> {
        self.run_sync(|topic| {
            let state = &topic.state;
            let is_read = topic.subscriptions.are_all_at_end(&topic.state);
            Ok(state.terminated
                && is_read
                && !topic.keeps_unread_messages()
                && !state.has_open_transactions()
                && !topic.upkeep.waits_for_readers(state)
                && topic.compacted().is_none())
        })
        .await
    }
}

impl crate::actor::Topic {
    /// Returns whether the topic has a ledger with unread messages that is within the unread period.
    fn keeps_unread_messages(&self) -> bool {
        let decision = self.decide();
        let list = self.state.log.ledgers();
        let is_unread = |id: &LedgerId| decision.is_unread(*id) && list.confirmed_count(*id) > 0;
        let Some(newest) = list.iter().rev().map(|(id, _)| id).find(is_unread) else { return false };
        let now_ms = self.state.now_ms();
        let age_ms = now_ms.saturating_sub(list.span(newest).1.unwrap_or(now_ms));
        decision.keeper == Keeper::UnreadPeriod
            && decision.retention.time.is_none_or(|time| u128::from(age_ms) < time.as_millis())
    }
}
