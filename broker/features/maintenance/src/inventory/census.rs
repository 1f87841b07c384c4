//! Collects the gauges of every topic that this broker owns, loaded or not. A large census is cached for a
//! time that is proportional to its size.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_metadata::namespace::is_heartbeat;
use magnetar_broker_topic::{Gauges, Handle};
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::topic_name::TopicName;

use super::Inventory;
use super::group_lag::Lags;
use crate::unloaded::Figures;

/// Minimum number of topics for a census to be cached. A smaller census is recomputed for each caller.
const CACHED_TOPICS_MIN: usize = 2_000;
/// Cache lifetime of a census per topic that it contains. It is a few hundred times the cost of counting a
/// topic.
const TTL_PER_TOPIC: Duration = Duration::from_micros(100);
/// Total timeout for refreshing the gauges of active topics. Topics that do not respond in time keep gauges
/// that are a few seconds old.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(50);
const CONCURRENCY: usize = 64;
/// Total timeout for the statistics of the loaded topics in [`Inventory::backlogs_of`].
const BACKLOGS_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// The topics with a record that cannot be decoded. They are in `unmeasured` too.
    pub damaged: Vec<TopicName>,
    /// The subscriptions of each entry in `topics`. Unlike its gauges, they do not include consumer groups.
    pub subscriptions: Vec<SubscriptionTotals>,
    /// The lag of the consumer groups in these topics.
    pub lags: Lags,
}

#[derive(Clone, Copy, Debug)]
pub struct SubscriptionTotals {
    pub count: u32,
    /// Number of unacknowledged entries.
    pub backlog: u64,
}

impl Census {
    fn push(&mut self, topic: &TopicName, gauges: Gauges) {
        let tenant = topic.namespace().tenant();
        let next = self.tenants.len();
        let number = self.tenants.get(tenant).copied();
        self.tenant_of.push(number.unwrap_or_else(|| *self.tenants.entry(tenant.into()).or_insert(next)));
        self.topics.push((topic.clone(), gauges));
    }
}

/// The cached census and its expiry time. The lock is held while the next census is computed.
#[derive(Default)]
pub(super) struct CensusCache(Arc<tokio::sync::Mutex<(Arc<Census>, Duration)>>);

impl Inventory {
    /// Returns the gauges of all topics that this broker owns, without loading any. Returns `None` if the
    /// broker is stopping. Cancel-safe.
    pub async fn census(self: &Arc<Self>) -> Option<Arc<Census>> {
        let mut last = Arc::clone(&self.census.0).lock_owned().await;
        if self.node.clock.now() < last.1 {
            return Some(Arc::clone(&last.0));
        }
        let inventory = Arc::clone(self);
        let counting = spawn_blocking(move || {
            let mut census = Arc::into_inner(std::mem::take(&mut last.0)).unwrap_or_default();
            let stale = inventory.count(&mut census);
            (last, census, stale)
        });
        let (mut last, mut census, stale) = counting.await.ok()?;
        let ask = |(at, handle): (usize, Handle)| async move { (at, handle.gauges().await) };
        let mut answers = stream::iter(stale)
            .map(ask)
            .buffer_unordered(CONCURRENCY)
            .take_until(self.node.clock.sleep(REFRESH_TIMEOUT));
        while let Some((at, answer)) = answers.next().await {
            census.topics[at].1 = answer.unwrap_or(census.topics[at].1);
        }
        for (_, gauges) in &census.topics {
            let totals = SubscriptionTotals { count: gauges.subscriptions, backlog: gauges.backlog };
            census.subscriptions.push(totals);
        }
        self.group_lag.add_to(&mut census, &*self.node.clock);
        let counted = census.topics.len() + census.unmeasured.len();
        *last = (
            Arc::new(census),
            self.node.clock.now()
                + TTL_PER_TOPIC * if counted < CACHED_TOPICS_MIN { 0 } else { counted as u32 },
        );
        Some(Arc::clone(&last.0))
    }

    /// Returns the last known statistics of those among `topics` that this broker owns and has not loaded.
    pub async fn unloaded_figures(
        self: &Arc<Self>,
        mut topics: HashSet<TopicName>,
    ) -> Vec<(TopicName, Figures)> {
        let inventory = Arc::clone(self);
        let search = move || {
            topics.retain(|topic| {
                inventory.node.topics.get(topic).is_none() && inventory.node.ownership.is_held(topic)
            });
            let mut found = Vec::new();
            if !topics.is_empty() {
                inventory.unloaded.each(|topic, figures| {
                    if let Some(figures) = figures.filter(|_| topics.contains(topic)) {
                        found.push((topic.clone(), figures.clone()));
                    }
                });
            }
            found
        };
        self.counting.compute(search).await.unwrap_or_default()
    }

    /// Returns the backlog of one subscription in each of `topics`, without loading any. The result lacks the topics
    /// in which the backlog is unknown. It is 0 if a topic has no such subscription.
    pub async fn backlogs_of(
        self: &Arc<Self>,
        topics: HashSet<TopicName>,
        subscription: &str,
    ) -> HashMap<TopicName, u64> {
        let mut requests = Vec::new();
        for topic in &topics {
            let Some(handle) = self.node.topics.get(topic) else { continue };
            let topic = topic.clone();
            requests.push(async move {
                let stats = handle.stats().await.ok()?;
                Some((topic, stats.subscriptions.get(subscription).map_or(0, |stats| stats.msg_backlog)))
            });
        }
        let answers = stream::iter(requests)
            .buffer_unordered(CONCURRENCY)
            .take_until(self.node.clock.sleep(BACKLOGS_TIMEOUT));
        let mut backlogs = HashMap::from_iter(answers.collect::<Vec<_>>().await.into_iter().flatten());
        for (topic, figures) in self.unloaded_figures(topics).await {
            let found = figures.subscriptions.iter().find(|figures| &*figures.name == subscription);
            backlogs.insert(topic, found.map_or(0, |figures| figures.backlog));
        }
        backlogs
    }

    /// Refills `census`, reusing its allocations. Returns the topics whose gauges are outdated, each with its
    /// index in the census.
    fn count(&self, census: &mut Census) -> Vec<(usize, Handle)> {
        let now = self.node.clock.now();
        let mut stale = Vec::new();
        census.topics.clear();
        census.tenant_of.clear();
        census.tenants.clear();
        census.unmeasured.clear();
        census.subscriptions.clear();
        self.node.topics.each_loaded(|topic, handle| {
            if !handle.is_closed() && !is_heartbeat(topic) {
                let (gauges, is_stale) = handle.last_gauges(now);
                stale.extend(is_stale.then(|| (census.topics.len(), handle.clone())));
                census.push(topic, gauges);
            }
        });
        census.loaded = census.topics.len();
        self.unloaded.each(|topic, figures| match figures {
            _ if self.node.topics.get(topic).is_some()
                || !self.node.ownership.is_held(topic)
                || is_heartbeat(topic) => {}
            Some(figures) => census.push(topic, figures.gauges()),
            None => census.unmeasured.push(topic.clone()),
        });
        census.damaged = self.unloaded.damaged_among(&census.unmeasured);
        census.damaged.sort();
        stale
    }
}
