//! Collects the gauges of every topic that this broker owns, loaded or not. A large census is cached for a
//! time that is proportional to its size.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_topic::{Gauges, Handle};
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::topic_name::TopicName;

use super::BrokerService;
use crate::namespace::is_heartbeat;

/// Minimum number of topics for a census to be cached. A smaller census is recomputed for each caller.
const CACHED_TOPICS_MIN: usize = 2_000;
/// Cache lifetime of a census per topic that it contains. It is a few hundred times the cost of counting a
/// topic.
const TTL_PER_TOPIC: Duration = Duration::from_micros(100);
/// Total timeout for refreshing the gauges of active topics. Topics that do not respond in time keep gauges
/// that are a few seconds old.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(50);
const CONCURRENCY: usize = 64;

#[derive(Default)]
pub struct Census {
    pub topics: Vec<(TopicName, Gauges)>,
    /// The tenant number of each entry in `topics`. It is precomputed because parsing 100,000 names takes far
    /// longer than summing their gauges.
    pub tenant_of: Vec<usize>,
    pub tenants: BTreeMap<String, usize>,
    /// Number of loaded topics. They come first in `topics`.
    pub loaded: usize,
    /// The topics without statistics: their last owner did not close them cleanly, and they have not been
    /// reopened yet.
    pub unmeasured: Vec<TopicName>,
}

impl Census {
    fn push(&mut self, topic: &TopicName, gauges: Gauges) {
        let (tenant, next) = (topic.namespace().tenant(), self.tenants.len());
        let number = self.tenants.get(tenant).copied();
        self.tenant_of.push(number.unwrap_or_else(|| *self.tenants.entry(tenant.into()).or_insert(next)));
        self.topics.push((topic.clone(), gauges));
    }
}

/// The cached census and its expiry time. The lock is held while the next census is computed.
#[derive(Default)]
pub(super) struct CensusCache(Arc<tokio::sync::Mutex<(Arc<Census>, Duration)>>);

impl BrokerService {
    /// Returns the gauges of all topics that this broker owns, without loading any. Returns `None` if the
    /// broker is stopping. Cancel-safe.
    pub async fn census(self: &Arc<Self>) -> Option<Arc<Census>> {
        let mut last = Arc::clone(&self.census.0).lock_owned().await;
        if self.clock.now() < last.1 {
            return Some(Arc::clone(&last.0));
        }
        let service = Arc::clone(self);
        let counting = spawn_blocking(move || {
            let mut census = Arc::into_inner(std::mem::take(&mut last.0)).unwrap_or_default();
            let stale = service.count(&mut census);
            (last, census, stale)
        });
        let (mut last, mut census, stale) = counting.await.ok()?;
        let ask = |(at, handle): (usize, Handle)| async move { (at, handle.gauges().await) };
        let mut answers = stream::iter(stale)
            .map(ask)
            .buffer_unordered(CONCURRENCY)
            .take_until(self.clock.sleep(REFRESH_TIMEOUT));
        while let Some((at, answer)) = answers.next().await {
            census.topics[at].1 = answer.unwrap_or(census.topics[at].1);
        }
        self.group_lag.add_to(&mut census.topics, &*self.clock);
        let counted = census.topics.len() + census.unmeasured.len();
        *last = (
            Arc::new(census),
            self.clock.now() + TTL_PER_TOPIC * if counted < CACHED_TOPICS_MIN { 0 } else { counted as u32 },
        );
        Some(Arc::clone(&last.0))
    }

    /// Refills `census`, reusing its allocations. Returns the topics whose gauges are outdated, each with its
    /// index in the census.
    fn count(&self, census: &mut Census) -> Vec<(usize, Handle)> {
        let (now, mut stale) = (self.clock.now(), Vec::new());
        census.topics.clear();
        census.tenant_of.clear();
        census.tenants.clear();
        census.unmeasured.clear();
        self.topics.each_loaded(|topic, handle| {
            if !handle.is_closed() && !is_heartbeat(topic) {
                let (gauges, is_stale) = handle.last_gauges(now);
                stale.extend(is_stale.then(|| (census.topics.len(), handle.clone())));
                census.push(topic, gauges);
            }
        });
        census.loaded = census.topics.len();
        self.unloaded.each(|topic, figures| match figures {
            _ if self.topics.get(topic).is_some()
                || !self.ownership.is_owned(topic)
                || is_heartbeat(topic) => {}
            Some(figures) => census.push(topic, figures.gauges()),
            None => census.unmeasured.push(topic.clone()),
        });
        stale
    }
}
