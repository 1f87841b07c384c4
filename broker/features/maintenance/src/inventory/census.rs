//! Collects the gauges of every topic that this broker owns, loaded or not. A large census is cached for a
//! time that is proportional to its size, and is renewed in the background, so that no caller waits for it.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_metadata::namespace::is_heartbeat;
use magnetar_broker_topic::{Gauges, Handle};
use magnetar_common::bundles::BundleRange;
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::group_lag::Lags;
use super::{Inventory, Sort, Usage};
use crate::unloaded::Figures;

/// Minimum number of topics for a census to be cached. A smaller census is recomputed for each caller.
const CACHED_TOPICS_MIN: usize = 2_000;
/// Cache lifetime of a census per topic that it contains. It is a few hundred times the cost of counting a
/// topic.
const TTL_PER_TOPIC: Duration = Duration::from_micros(100);
/// Number of topics from which a broker or a cluster is large. Its views then use the figures that are already known
/// rather than wait for new ones.
pub const LARGE_TOPICS_MIN: usize = 50_000;
/// A large census that may lack topics is renewed this many times sooner.
const INCOMPLETE_TTL_DIVISOR: u32 = 10;
/// Time for which an expired large census is still returned while the next one is taken.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// See [`Inventory::timeout`]. A view may wait for two such timeouts in a row, and must take less than a second.
const LARGE_CLUSTER_TIMEOUT: Duration = Duration::from_millis(250);
/// Total timeout for refreshing the gauges of active topics. Topics that do not respond in time keep gauges
/// that are a few seconds old.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(50);
const CONCURRENCY: usize = 64;
/// Total timeout for the statistics of the loaded topics in [`Inventory::backlogs_of`].
const BACKLOGS_TIMEOUT: Duration = Duration::from_secs(2);

type Bundles = Vec<(NamespaceName, BundleRange)>;

#[derive(Default)]
pub struct Census {
    pub topics: Vec<(TopicName, Gauges)>,
    /// The index in `namespaces` of each entry in `topics`. It is precomputed because reading 100,000 names takes far
    /// longer than summing their gauges.
    pub(super) namespace_of: Vec<usize>,
    pub(super) namespaces: Vec<NamespaceName>,
    /// The broker's bundles at the start of a large census, if the topics of all had been inspected.
    inspected_bundles: Option<Bundles>,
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
    /// Builds a census of unloaded topics.
    #[cfg(test)]
    pub(super) fn of(topics: Vec<(TopicName, Gauges)>) -> Census {
        let mut census = Census { topics, ..Census::default() };
        census.number_namespaces();
        census.total_subscriptions();
        census
    }

    fn size(&self) -> usize {
        self.topics.len() + self.unmeasured.len()
    }

    fn is_large(&self) -> bool {
        self.size() >= LARGE_TOPICS_MIN
    }

    fn number_namespaces(&mut self) {
        let mut numbers = HashMap::<&NamespaceName, usize>::new();
        self.namespace_of.reserve(self.topics.len());
        for (topic, _) in &self.topics {
            let number = *numbers.entry(topic.namespace()).or_insert(self.namespaces.len());
            if number == self.namespaces.len() {
                self.namespaces.push(topic.namespace().clone());
            }
            self.namespace_of.push(number);
        }
    }

    fn total_subscriptions(&mut self) {
        let totals = |(_, gauges): &(TopicName, Gauges)| SubscriptionTotals {
            count: gauges.subscriptions,
            backlog: gauges.backlog,
        };
        self.subscriptions = self.topics.iter().map(totals).collect();
    }
}

#[derive(Default)]
pub(super) struct CensusCache {
    /// The latest census, and the time at which it was finished.
    last: Mutex<(Arc<Census>, Duration)>,
    /// The lock that lets a broker take one census at a time.
    counting: Arc<tokio::sync::Mutex<()>>,
}

impl Inventory {
    /// Returns the gauges of all topics that this broker owns, without loading any. Returns `None` if the
    /// broker is stopping. Cancel-safe.
    pub async fn census(self: &Arc<Self>) -> Option<Arc<Census>> {
        let (last, overdue) = self.last_census();
        let Some(overdue) = overdue else { return Some(last) };
        if last.is_large() && overdue < GRACE_PERIOD {
            if let Ok(turn) = Arc::clone(&self.census.counting).try_lock_owned() {
                let inventory = Arc::clone(self);
                tokio::spawn(async move { drop(inventory.take_census(turn).await) });
            }
            return Some(last);
        }
        drop(last);
        let turn = Arc::clone(&self.census.counting).lock_owned().await;
        self.take_census(turn).await
    }

    /// Returns a census, and the number of this broker's bundles in the selected namespaces whose topics it lacks. The
    /// number is `None` if it is unknown.
    pub async fn census_with_gaps(
        self: &Arc<Self>,
        is_selected: impl Fn(&NamespaceName) -> bool,
    ) -> Option<(Arc<Census>, Option<usize>)> {
        let was_large = self.census.last.lock().0.is_large();
        // This comes before the census, which would lack the topics of an inspection that ends in between.
        let uninspected =
            if was_large { None } else { self.unloaded.uninspected_bundles(&self.node, is_selected).await };
        let census = self.census().await?;
        // A large census is kept for so long that only the state at its start tells what it lacks.
        let gaps = if census.is_large() { self.is_complete(&census).then_some(0) } else { uninspected };
        Some((census, gaps))
    }

    /// Returns the timeout for a part of a view that the view can do without. It is short in a large cluster, where such
    /// parts regularly take long.
    pub fn timeout(&self, usual: Duration) -> Duration {
        let brokers = self.node.cluster.as_ref().map_or(1, |cluster| cluster.directory().now().len().max(1));
        let topics = self.census.last.lock().0.size();
        if topics * brokers >= LARGE_TOPICS_MIN { usual.min(LARGE_CLUSTER_TIMEOUT) } else { usual }
    }

    /// Returns the namespace of each bundle in the cluster that has stored topics and no owner, or `None` if that is unknown.
    pub async fn unowned_bundles(&self) -> Option<Vec<NamespaceName>> {
        self.unloaded.unowned_bundles(&self.node).await
    }

    /// Returns at most `most` loaded topics: the throttled ones, followed by those with the highest rates. It does not wake
    /// any topic's task.
    pub fn busiest_loaded(&self, most: usize) -> Vec<Handle> {
        let now = self.node.clock.now();
        let mut handles = self.node.topics.loaded();
        handles.sort_by_cached_key(|handle| {
            let usage = Usage::of(&handle.last_gauges(now).0, 0);
            Reverse((usage.throttled, Sort::Rate.key(&usage)))
        });
        handles.truncate(most);
        handles
    }

    /// Returns the last known statistics of those among `topics` that this broker owns and has not loaded.
    pub fn unloaded_figures(&self, topics: Vec<TopicName>) -> Vec<(TopicName, Figures)> {
        let mut found = Vec::new();
        for topic in topics {
            if self.node.topics.get(&topic).is_none()
                && self.node.ownership.is_held(&topic)
                && let Some(figures) = self.unloaded.figures_of(&topic)
            {
                found.push((topic, figures));
            }
        }
        found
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
        for (topic, figures) in self.unloaded_figures(Vec::from_iter(topics)) {
            let found = figures.subscriptions.iter().find(|figures| &*figures.name == subscription);
            backlogs.insert(topic, found.map_or(0, |figures| figures.backlog));
        }
        backlogs
    }

    /// Returns the latest census, and for how long it has been expired if it is.
    fn last_census(&self) -> (Arc<Census>, Option<Duration>) {
        let (census, taken) = self.census.last.lock().clone();
        let mut lifetime = TTL_PER_TOPIC * census.size() as u32;
        if census.size() < CACHED_TOPICS_MIN {
            lifetime = Duration::ZERO;
        } else if census.is_large() && !self.is_complete(&census) {
            lifetime /= INCOMPLETE_TTL_DIVISOR;
        }
        (census, self.node.clock.now().checked_sub(taken + lifetime))
    }

    /// Returns whether a large census has the topics of exactly those bundles that this broker holds now.
    fn is_complete(&self, census: &Census) -> bool {
        census.inspected_bundles.as_ref().is_some_and(|bundles| *bundles == self.held_bundles())
    }

    fn held_bundles(&self) -> Bundles {
        let mut held = self.node.cluster.as_ref().map(|cluster| cluster.held()).unwrap_or_default();
        held.sort_unstable();
        held
    }

    /// Returns this broker's bundles if the topics of all have been inspected.
    async fn inspected_bundles(&self) -> Option<Bundles> {
        let held = self.held_bundles();
        let uninspected = self.unloaded.uninspected_bundles(&self.node, any_namespace);
        let uninspected = within(&self.node.clock, REFRESH_TIMEOUT, uninspected).await??;
        (uninspected == 0).then_some(held)
    }

    /// Takes a census, unless another caller has just done so. Each blocking job holds the turn, because it outlives a
    /// caller that is cancelled.
    async fn take_census(self: &Arc<Self>, turn: OwnedMutexGuard<()>) -> Option<Arc<Census>> {
        let (last, overdue) = self.last_census();
        if overdue.is_none() {
            return Some(last);
        }
        let inspected_bundles = if last.is_large() { self.inspected_bundles().await } else { None };
        let inventory = Arc::clone(self);
        let expected = last.topics.len();
        let counting = spawn_blocking(move || (inventory.count(expected), turn));
        let ((mut census, stale), turn) = counting.await.ok()?;
        census.inspected_bundles = inspected_bundles;
        let ask = |(at, handle): (usize, Handle)| async move { (at, handle.gauges().await) };
        let mut answers = stream::iter(stale)
            .map(ask)
            .buffer_unordered(CONCURRENCY)
            .take_until(self.node.clock.sleep(REFRESH_TIMEOUT));
        while let Some((at, answer)) = answers.next().await {
            census.topics[at].1 = answer.unwrap_or(census.topics[at].1);
        }
        let inventory = Arc::clone(self);
        // This also frees the previous census, which takes too long for a thread of the runtime.
        let finish = move || {
            census.total_subscriptions();
            inventory.group_lag.add_to(&mut census, &*inventory.node.clock);
            let census = Arc::new(census);
            *inventory.census.last.lock() = (Arc::clone(&census), inventory.node.clock.now());
            drop(turn);
            drop(last);
            census
        };
        spawn_blocking(finish).await.ok()
    }

    /// Collects the gauges of about `expected` topics. Also returns the topics whose gauges are outdated, each with its
    /// index in the census.
    fn count(&self, expected: usize) -> (Census, Vec<(usize, Handle)>) {
        let now = self.node.clock.now();
        let mut topics = Vec::<(TopicName, Gauges)>::with_capacity(expected + expected / 8);
        let mut stale = Vec::new();
        self.node.topics.each_loaded(|topic, handle| {
            if !handle.is_closed() && !is_heartbeat(topic) {
                let (gauges, is_stale) = handle.last_gauges(now);
                stale.extend(is_stale.then(|| (topics.len(), handle.clone())));
                topics.push((topic.clone(), gauges));
            }
        });
        let loaded = HashSet::<TopicName>::from_iter(topics.iter().map(|(topic, _)| topic.clone()));
        let mut unmeasured = Vec::new();
        // The topics are filtered afterwards, because the lock on the unloaded topics is held meanwhile.
        self.unloaded.each(|topic, figures| match figures {
            Some(figures) => topics.push((topic.clone(), figures.gauges())),
            None => unmeasured.push(topic.clone()),
        });
        let is_counted = |topic: &TopicName| {
            !loaded.contains(topic) && self.node.ownership.is_held(topic) && !is_heartbeat(topic)
        };
        let mut seen = 0;
        topics.retain(|(topic, _)| {
            seen += 1;
            seen <= loaded.len() || is_counted(topic)
        });
        unmeasured.retain(is_counted);
        let mut damaged = self.unloaded.damaged_among(&unmeasured);
        damaged.sort();
        let mut census = Census { topics, loaded: loaded.len(), unmeasured, damaged, ..Census::default() };
        census.number_namespaces();
        (census, stale)
    }
}

fn any_namespace(_: &NamespaceName) -> bool {
    true
}
