//! Records the topics and subscriptions of a full scrape. Beyond `--metrics-objects-max`, the census selects the topics to
//! name, and only those are asked for their statistics. The others are summed by namespace.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::inventory::{Census, Selection};
use magnetar_broker_maintenance::unloaded::Figures;
use magnetar_broker_topic::{Handle, SubscriptionStats, TopicStats};
use magnetar_common::runtime::spawn_blocking;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::families::{Families, OTHER};
use super::stats_of;

/// The statistics of some topics. No topic is in both lists.
pub(super) struct Statistics {
    pub(super) loaded: Vec<(TopicName, TopicStats)>,
    pub(super) unloaded: Vec<(TopicName, Figures)>,
    /// Number of loaded topics that have not responded.
    silent: usize,
}

/// The series of the topics of one scrape.
pub(super) struct Recorded {
    pub(super) families: Families,
    pub(super) statistics: Statistics,
    /// Number of loaded topics, whether they are named or not.
    pub(super) loaded: u64,
    pub(super) omitted_topics: usize,
    pub(super) omitted_subscriptions: usize,
}

struct Subscription<'a> {
    topic: &'a TopicName,
    name: &'a str,
    backlog: u64,
    stats: Option<&'a SubscriptionStats>,
}

impl Statistics {
    pub(super) async fn read(service: &BrokerService, topics: Vec<TopicName>) -> Statistics {
        let handles = Vec::from_iter(topics.iter().filter_map(|topic| service.topics.get(topic)));
        Statistics::read_with(service, handles, topics).await
    }

    /// Asks the `handles`, and looks up those of `topics` that have not responded among the unloaded topics.
    async fn read_with(
        service: &BrokerService,
        handles: Vec<Handle>,
        mut topics: Vec<TopicName>,
    ) -> Statistics {
        let asked = handles.len();
        let loaded = stats_of(handles).await;
        let responded = HashSet::<&str>::from_iter(loaded.iter().map(|(topic, _)| topic.as_str()));
        topics.retain(|topic| !responded.contains(topic.as_str()));
        let silent = asked - loaded.len();
        Statistics { unloaded: service.inventory.unloaded_figures(topics), loaded, silent }
    }

    fn subscriptions(&self) -> Vec<Subscription<'_>> {
        let mut all = Vec::new();
        for (topic, stats) in &self.loaded {
            for (name, stats) in &stats.subscriptions {
                all.push(Subscription { topic, name, backlog: stats.msg_backlog, stats: Some(stats) });
            }
        }
        for (topic, figures) in &self.unloaded {
            for figures in &figures.subscriptions {
                all.push(Subscription { topic, name: &figures.name, backlog: figures.backlog, stats: None });
            }
        }
        all
    }
}

/// Records the topics of one tenant or of all. Returns `None` if the broker is stopping.
pub(super) async fn record(
    service: &Arc<BrokerService>,
    census: &Arc<Census>,
    tenant: Option<&str>,
) -> Option<Recorded> {
    let most = service.config.metrics_objects_max;
    let now_ms = service.clock.unix_ms();
    let counted = Arc::clone(census);
    let only = tenant.map(str::to_owned);
    let selection = spawn_blocking(move || counted.select(only.as_deref(), most, now_ms)).await.ok()?;
    let named = Vec::from_iter(selection.named.iter().map(|at| census.topics[*at].0.clone()));
    let statistics = if tenant.is_none() && selection.others.is_empty() {
        // The census lacks the heartbeat topics, and those that were loaded after it was taken.
        Statistics::read_with(service, service.topics.loaded(), named).await
    } else {
        Statistics::read(service, named).await
    };
    let mut families = Families::new(&service.config.cluster);
    let census = Arc::clone(census);
    // A tenant's scrape keeps only the series that name the tenant.
    let rest = tenant.map_or_else(|| OTHER.to_owned(), |tenant| format!("{tenant}/{OTHER}"));
    let write = move || {
        record_named(&mut families, &census, &selection, &statistics, now_ms);
        let loaded = record_namespaces(&mut families, &selection, &statistics, &rest);
        let omitted_subscriptions = record_subscriptions(&mut families, &selection, &statistics, most, &rest);
        let others: u64 = selection.others.iter().map(|(_, others)| others.usage.topics).sum();
        let omitted_topics = others as usize + statistics.silent;
        Recorded { families, statistics, loaded, omitted_topics, omitted_subscriptions }
    };
    spawn_blocking(write).await.ok()
}

fn record_named(
    families: &mut Families,
    census: &Census,
    selection: &Selection,
    statistics: &Statistics,
    now_ms: u64,
) {
    let mut indexed = HashSet::new();
    for &at in &selection.named {
        let (topic, gauges) = &census.topics[at];
        if gauges.backlog > 0 {
            families.age(topic, &census.usage(at, now_ms));
        }
        // Only the census includes the lag of consumer groups.
        if gauges.indexes.1 > 0 {
            families.backlog(topic, gauges.backlog);
            indexed.insert(topic.as_str());
        }
    }
    for (topic, stats) in &statistics.loaded {
        families.topic(topic, stats);
        if !indexed.contains(topic.as_str()) {
            families.backlog(topic, stats.subscriptions.values().map(|stats| stats.msg_backlog).sum());
        }
    }
    for (topic, figures) in &statistics.unloaded {
        families.unloaded(topic, figures);
        if !indexed.contains(topic.as_str()) {
            families.backlog(topic, figures.subscriptions.iter().map(|figures| figures.backlog).sum());
        }
    }
}

/// Records each namespace's number of loaded topics, and its sums of the topics that are not named. Returns the number of
/// all loaded topics.
fn record_namespaces(
    families: &mut Families,
    selection: &Selection,
    statistics: &Statistics,
    rest: &str,
) -> u64 {
    let mut loaded = BTreeMap::<&str, u64>::new();
    for (topic, _) in &statistics.loaded {
        *loaded.entry(topic.namespace().as_str()).or_default() += 1;
    }
    for (namespace, others) in &selection.others {
        let namespace = label(namespace.as_ref(), rest);
        families.other_topics(namespace, &others.usage, others.subscriptions);
        if others.loaded > 0 {
            *loaded.entry(namespace).or_default() += others.loaded;
        }
    }
    for (namespace, count) in &loaded {
        families.namespace(namespace, *count);
    }
    loaded.values().sum()
}

/// Records the `most` subscriptions of the named topics that have the largest backlogs, and each namespace's backlog of all
/// others. Returns the number of the others.
fn record_subscriptions(
    families: &mut Families,
    selection: &Selection,
    statistics: &Statistics,
    most: usize,
    rest: &str,
) -> usize {
    let mut subscriptions = statistics.subscriptions();
    if subscriptions.len() > most {
        subscriptions.select_nth_unstable_by_key(most, |one| (Reverse(one.backlog), one.topic, one.name));
    }
    for one in subscriptions.iter().take(most) {
        families.subscription(one.topic, one.name, one.backlog, one.stats);
    }
    let mut omitted = 0;
    let mut backlogs = BTreeMap::<&str, u64>::new();
    for one in subscriptions.iter().skip(most) {
        omitted += 1;
        *backlogs.entry(one.topic.namespace().as_str()).or_default() += one.backlog;
    }
    for (namespace, others) in selection.others.iter().filter(|(_, others)| others.subscriptions > 0) {
        omitted += others.subscriptions as usize;
        *backlogs.entry(label(namespace.as_ref(), rest)).or_default() += others.subscription_backlog;
    }
    for (namespace, backlog) in backlogs {
        families.other_subscriptions(namespace, backlog);
    }
    omitted
}

/// Returns a namespace's label, or `rest` for the sum of the namespaces beyond the limit.
fn label<'a>(namespace: Option<&'a NamespaceName>, rest: &'a str) -> &'a str {
    namespace.map_or(rest, NamespaceName::as_str)
}
