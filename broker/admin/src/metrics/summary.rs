//! Renders `/metrics/summary`, whose size and cost hardly depend on the number of topics. The census selects the
//! largest objects of each kind, and only those are asked for their statistics.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_topic::is_internal_cursor;
use magnetar_common::telemetry::process;
use prometheus_client::registry::Registry;

use super::families::Families;
use super::topics::Statistics;
use super::{kafka, protocols, register_broker};
use crate::survey::Sort;

/// Number of top topics for each sort key: backlog, size, rate and age.
const TOPICS_MAX: usize = 50;
/// Maximum number of objects of each other kind, such as subscriptions or queues.
const OBJECTS_MAX: usize = 200;

/// Renders the summary. Returns `None` if the broker is stopping.
pub(super) async fn exposition(service: &Arc<BrokerService>) -> Option<Result<String, std::fmt::Error>> {
    let census = service.inventory.census().await?;
    let mut registry = Registry::default();
    let (mut metrics, backlogs) = tokio::join!(
        register_broker(&mut registry, service, &census, OBJECTS_MAX),
        read_backlogs(service, &census)
    );
    let backlogs = backlogs?;
    let own = Arc::clone(service);
    let render = move || {
        let mut families = Families::new(&own.config.cluster);
        metrics.push(record_topics(&mut families, &own, &census));
        metrics.push(record_subscriptions(&mut families, &backlogs, &census));
        if own.serves(crate::readers::kafka_groups::PROTOCOL) {
            metrics
                .extend(kafka::register_largest(&mut registry, &own, &census, OBJECTS_MAX).metrics(&census));
        }
        protocols::register(&mut registry, metrics);
        process::register(&mut registry);
        families.render(&registry)
    };
    service.inventory.counting.compute(render).await
}

/// Records the totals and the top topics, and returns the count of the others.
fn record_topics(families: &mut Families, service: &BrokerService, census: &Census) -> Metric {
    let now_ms = service.clock.unix_ms();
    families.broker(service, census.loaded as u64, &census.total(now_ms));
    let mut top = BTreeSet::new();
    for (_, sort) in Sort::ALL {
        top.extend(census.largest(sort, TOPICS_MAX, now_ms));
    }
    for &at in &top {
        families.summarized(&census.topics[at].0, &census.usage(at, now_ms));
    }
    Metric::omitted("topics", census.topics.len() + census.unmeasured.len() - top.len())
}

/// Returns the statistics of the topics whose subscriptions have the largest backlogs.
async fn read_backlogs(service: &Arc<BrokerService>, census: &Arc<Census>) -> Option<Statistics> {
    let census = Arc::clone(census);
    let selecting =
        service.inventory.counting.compute(move || census.largest_subscription_backlogs(OBJECTS_MAX));
    let topics = selecting.await?;
    Some(Statistics::read(service, topics).await)
}

/// Records the subscriptions with the largest backlogs, and returns the count of the others.
fn record_subscriptions(families: &mut Families, backlogs: &Statistics, census: &Census) -> Metric {
    let mut subscriptions = Vec::new();
    for (topic, stats) in &backlogs.loaded {
        for (name, subscription) in &stats.subscriptions {
            subscriptions.push(((Reverse(subscription.msg_backlog), topic, name.as_str()), Some(stats)));
        }
    }
    for (topic, figures) in &backlogs.unloaded {
        for subscription in &figures.subscriptions {
            subscriptions.push(((Reverse(subscription.backlog), topic, &*subscription.name), None));
        }
    }
    subscriptions.retain(|((_, _, name), _)| !is_internal_cursor(name));
    Metric::keep_first(&mut subscriptions, OBJECTS_MAX, |one, other| one.0.cmp(&other.0));
    for &((Reverse(backlog), topic, name), stats) in &subscriptions {
        families.summarized_subscription(topic, name, backlog, stats);
    }
    Metric::omitted("subscriptions", census.count_subscriptions().saturating_sub(subscriptions.len()))
}
