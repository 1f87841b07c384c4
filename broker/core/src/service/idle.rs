//! Unloads topics that have no clients, so that a broker can own far more topics than fit in memory.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_topic::Handle;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;

use super::BrokerService;

/// Number of checks per idle period. A topic is unloaded when two consecutive checks find no producer and no
/// consumer.
const IDLE_CHECKS: u32 = 2;
/// Maximum number of topics that are checked or unloaded concurrently.
const CONCURRENCY: usize = 16;

/// Unloads topics that have had no clients for about `idle`, until `stop` is signalled. A topic is loaded
/// again when a client returns.
pub async fn drop_idle_topics(service: Arc<BrokerService>, stop: Signal, idle: Duration) {
    let mut idle_before = HashSet::new();
    loop {
        tokio::select! {
            () = stop.given() => return,
            () = service.clock.sleep(idle / IDLE_CHECKS) => {}
        }
        idle_before = unload_idle(&service, &idle_before).await;
    }
}

/// Unloads the topics that were idle at the previous check and still are. Returns the topics that are newly
/// idle.
async fn unload_idle(service: &BrokerService, idle_before: &HashSet<TopicName>) -> HashSet<TopicName> {
    let idle = |handle: Handle| async move {
        let stats = handle.stats().await.ok()?;
        let used = !stats.publishers.is_empty()
            || stats.waiting_publishers > 0
            || stats.subscriptions.values().any(|subscription| !subscription.consumers.is_empty());
        handle.name().parse::<TopicName>().ok().filter(|_| !used)
    };
    let found = stream::iter(service.topics.loaded()).map(idle).buffer_unordered(CONCURRENCY);
    let found: HashSet<TopicName> = found.filter_map(|idle| async { idle }).collect().await;
    let (leaving, idle_now): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|topic| idle_before.contains(topic));
    let unload = |topic: TopicName| async move {
        match service.topics.unload_unused(&topic).await {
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
