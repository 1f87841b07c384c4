//! Unloads topics that have no clients, so that a broker can own far more topics than fit in memory.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::jobs::{Job, JobError, JobKind};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_topic::Handle;
use magnetar_common::topic_name::TopicName;

/// Number of checks per idle period. A topic is unloaded when two consecutive checks find no producer and no
/// consumer.
const IDLE_CHECKS: u32 = 2;
/// Maximum number of topics that are checked or unloaded concurrently. Their writes share transactions of the metadata store.
const CONCURRENCY: usize = 128;

/// Unloads topics that have had no clients for about `idle`. A topic is loaded again when a client returns.
pub struct UnloadIdleTopics {
    idle: Duration,
    idle_before: HashSet<TopicName>,
}

impl UnloadIdleTopics {
    pub fn after(idle: Duration) -> Self {
        UnloadIdleTopics { idle, idle_before: HashSet::new() }
    }
}

impl Job for UnloadIdleTopics {
    const KIND: JobKind = JobKind::new("idle-unloading", "unload idle topics", Duration::from_secs(1));
    const FINISHES_ROUND: bool = true;

    fn interval(&mut self, _: &Node) -> Duration {
        self.idle / IDLE_CHECKS
    }

    async fn round(&mut self, node: &Arc<Node>) -> Result<(), JobError> {
        self.idle_before = unload_idle(node, &self.idle_before).await;
        Ok(())
    }
}

/// Unloads the topics that were idle at the previous check and still are. Returns the topics that are newly
/// idle.
async fn unload_idle(node: &Node, idle_before: &HashSet<TopicName>) -> HashSet<TopicName> {
    let (mut leaving, idle_now): (Vec<_>, Vec<_>) =
        find_idle(node).await.into_iter().partition(|topic| idle_before.contains(topic));
    // The topics of a namespace leave together, so that one scan of their records inspects them all.
    leaving.sort_unstable();
    let unload = |topic: TopicName| async move {
        match node.topics.unload_unused(&topic).await {
            Ok(true) => tracing::debug!(%topic, "unloaded an idle topic"),
            // A client has connected in the meantime.
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(%topic, %error, "could not unload an idle topic cleanly; a later check retries if it is still loaded")
            }
        }
    };
    stream::iter(leaving).for_each_concurrent(CONCURRENCY, unload).await;
    idle_now.into_iter().collect()
}

/// Returns the loaded topics without clients. Wakes only those whose gauges may be wrong about that.
async fn find_idle(node: &Node) -> Vec<TopicName> {
    let now = node.clock.now();
    let mut idle = Vec::new();
    let mut doubtful = Vec::new();
    node.topics.each_loaded(|topic, handle| {
        let (gauges, is_stale) = handle.last_gauges(now);
        if handle.is_closed() || (!is_stale && gauges.producers > 0) {
            return;
        }
        // A reader by offset counts as a consumer, and leaves without waking the topic.
        if is_stale || gauges.consumers > 0 {
            doubtful.push((topic.clone(), handle.clone()));
        } else {
            idle.push(topic.clone());
        }
    });
    let ask = |(topic, handle): (TopicName, Handle)| async move {
        let gauges = handle.gauges().await.ok()?;
        (gauges.producers == 0 && gauges.consumers == 0).then_some(topic)
    };
    let answers: Vec<_> = stream::iter(doubtful).map(ask).buffer_unordered(CONCURRENCY).collect().await;
    idle.extend(answers.into_iter().flatten());
    idle
}
