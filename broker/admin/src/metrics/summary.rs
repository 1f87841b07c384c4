//! Renders `/metrics/summary`, whose size and cost hardly depend on the number of topics. The census selects the
//! largest objects of each kind, and only those are asked for their statistics.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use futures::future::join_all;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_maintenance::unloaded::Figures;
use magnetar_broker_topic::{TopicStats, is_internal_cursor};
use magnetar_common::telemetry::process;
use magnetar_common::topic_name::TopicName;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

use super::families::Families;
use super::{kafka, protocols, register_broker, stats_in_time, total};
use crate::survey::{Sort, Usage, largest};

/// Number of top topics for each sort key: backlog, size, rate and age.
const TOPICS_MAX: usize = 50;
/// Maximum number of objects of each other kind, such as subscriptions or queues.
const OBJECTS_MAX: usize = 200;

/// The statistics of the topics whose subscriptions have the largest backlogs.
struct Backlogs {
    loaded: Vec<(TopicName, TopicStats)>,
    unloaded: Vec<(TopicName, Figures)>,
}

/// Renders the summary. Returns `None` if the broker is stopping.
pub(super) async fn exposition(service: &Arc<BrokerService>) -> Option<Result<String, std::fmt::Error>> {
    let census = service.inventory.census().await?;
    let mut registry = Registry::default();
    let (mut metrics, backlogs) = tokio::join!(
        register_broker(&mut registry, service, &census, OBJECTS_MAX),
        Backlogs::read(service, &census)
    );
    let backlogs = backlogs?;
    let own = Arc::clone(service);
    let render = move || {
        let families = Families::register(&mut registry);
        metrics.push(record_topics(&families, &own, &census));
        metrics.push(backlogs.record(&families, &own.config.cluster, &census));
        if own.serves(crate::readers::kafka_groups::PROTOCOL) {
            metrics.extend(kafka::register_largest(&mut registry, &own, &census, OBJECTS_MAX));
        }
        protocols::register(&mut registry, metrics);
        process::register(&mut registry);
        let mut text = String::new();
        encode(&mut text, &registry).map(|()| text)
    };
    service.inventory.counting.compute(render).await
}

/// Records the totals and the top topics, and returns the count of the others.
fn record_topics(families: &Families, service: &BrokerService, census: &Census) -> Metric {
    let now_ms = service.clock.unix_ms();
    families.broker(service, census.loaded, &total(census, now_ms));
    let mut top = BTreeSet::new();
    for (_, sort) in Sort::ALL {
        top.extend(largest(census, sort, TOPICS_MAX, now_ms));
    }
    for at in &top {
        let (topic, gauges) = &census.topics[*at];
        families.summarized(&service.config.cluster, topic, &Usage::of(gauges, now_ms));
    }
    Metric::omitted("topics", census.topics.len() + census.unmeasured.len() - top.len())
}

fn topics_with_largest_backlogs(census: &Census) -> HashSet<TopicName> {
    let mut topics = Vec::new();
    for ((topic, _), subscriptions) in census.topics.iter().zip(&census.subscriptions) {
        if subscriptions.count > 0 {
            topics.push((Reverse(subscriptions.backlog), topic));
        }
    }
    Metric::keep_first(&mut topics, OBJECTS_MAX, Ord::cmp);
    topics.into_iter().map(|(_, topic)| topic.clone()).collect()
}

impl Backlogs {
    async fn read(service: &Arc<BrokerService>, census: &Arc<Census>) -> Option<Backlogs> {
        let census = Arc::clone(census);
        let topics =
            service.inventory.counting.compute(move || topics_with_largest_backlogs(&census)).await?;
        let handles = Vec::from_iter(topics.iter().filter_map(|topic| service.topics.get(topic)));
        let loaded = join_all(handles.into_iter().map(stats_in_time)).await;
        let unloaded = service.inventory.unloaded_figures(topics).await;
        Some(Backlogs { loaded: loaded.into_iter().flatten().collect(), unloaded })
    }

    /// Records the subscriptions with the largest backlogs, and returns the count of the others.
    fn record(&self, families: &Families, cluster: &str, census: &Census) -> Metric {
        let mut subscriptions = Vec::new();
        for (topic, stats) in &self.loaded {
            for (name, subscription) in &stats.subscriptions {
                subscriptions.push(((Reverse(subscription.msg_backlog), topic, name.as_str()), Some(stats)));
            }
        }
        for (topic, figures) in &self.unloaded {
            for subscription in &figures.subscriptions {
                subscriptions.push(((Reverse(subscription.backlog), topic, &*subscription.name), None));
            }
        }
        subscriptions.retain(|((_, _, name), _)| !is_internal_cursor(name));
        Metric::keep_first(&mut subscriptions, OBJECTS_MAX, |one, other| one.0.cmp(&other.0));
        for &((Reverse(backlog), topic, name), stats) in &subscriptions {
            families.summarized_subscription(cluster, topic, name, backlog, stats);
        }
        let all: usize = census.subscriptions.iter().map(|totals| totals.count as usize).sum();
        Metric::omitted("subscriptions", all.saturating_sub(subscriptions.len()))
    }
}
