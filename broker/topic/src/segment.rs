//! What the controller of a scalable topic asks of a topic that is one of its segments.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::error::TopicError;
use super::handle::Handle;
use crate::policies::{AutoScale, Traffic};

/// The first messages after a load are spread over at least this time: they are no rate yet.
const RATE_MS_MIN: f64 = 10_000.0;

/// For how long the producers of a sealed segment are left to close by themselves.
const CLOSE_PATIENCE: Duration = Duration::from_secs(2);

impl Handle {
    /// Terminates the topic, but lets its producers hear of that from the new layout. Java's client can drop a send without an
    /// answer, and wait for it for ever, when it closes a producer that has just been sent away or refused.
    #[magnetar_common::boxed]
    pub async fn seal(&self) -> Result<(), TopicError> {
        let handle = self.clone();
        self.run(move |topic| {
            async move {
                topic.terminate().await?;
                let clock = Arc::clone(&topic.base.env.environment.clock);
                tokio::spawn(async move {
                    clock.sleep(CLOSE_PATIENCE).await;
                    // A topic that has closed has sent them away.
                    let _ = handle.terminate().await;
                });
                Ok(())
            }
            .boxed()
        })
        .await
    }

    /// With the policy that says how much is too much, if one is set.
    pub async fn traffic(&self) -> Result<(Traffic, Option<Arc<AutoScale>>), TopicError> {
        self.look(|topic| {
            let stats = topic.stats();
            let age_ms = topic.base.now_ms().saturating_sub(topic.loaded_ms) as f64;
            let rate = |measured: f64| (measured * (age_ms / RATE_MS_MIN).min(1.0)) as u64;
            let traffic = Traffic {
                messages_in: rate(stats.msg_rate_in),
                bytes_in: rate(stats.msg_throughput_in),
                messages_out: rate(stats.msg_rate_out),
                bytes_out: rate(stats.msg_throughput_out),
            };
            Ok((traffic, topic.base.policies.auto_scale.clone()))
        })
        .await
    }

    /// Whether the topic is terminated and the subscription has acknowledged all of it. That is durable before it is said: after a
    /// crash nothing may come again behind the messages of the segment's children.
    pub async fn is_drained(&self, subscription: &str) -> Result<bool, TopicError> {
        let name = subscription.to_owned();
        self.run(move |topic| {
            async move {
                let is_drained = topic.base.terminated && topic.subscriptions.is_at_end(&name, &topic.base);
                if is_drained {
                    topic.subscriptions.make_durable(&name).await?;
                }
                Ok(is_drained)
            }
            .boxed()
        })
        .await
    }

    /// For how long the subscription's only consumer has had entries without acknowledging any since it came.
    pub async fn silent_for(&self, subscription: &str) -> Result<Option<Duration>, TopicError> {
        let name = subscription.to_owned();
        self.look(move |topic| Ok(topic.subscriptions.silent_for(&name, &topic.base))).await
    }

    /// Whether it is terminated, and no subscription or reader needs anything of it. What was compacted is needed for ever.
    pub async fn is_spent(&self) -> Result<bool, TopicError> {
        self.look(|topic| {
            let (base, is_read) = (&topic.base, topic.subscriptions.are_all_at_end(&topic.base));
            Ok(base.terminated
                && is_read
                && !topic.upkeep.waits_for_readers(base)
                && topic.compacted().is_none())
        })
        .await
    }
}
