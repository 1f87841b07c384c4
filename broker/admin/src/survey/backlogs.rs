//! Counts the backlogs of a summary's topics in messages.
//!
//! A gauge has entries, because the messages of a batched backlog are known only from the stamps at its ends. A broker reads
//! those for the listed topics that are loaded. Every other backlog stays in entries, and is shown with that unit.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::inventory::{Census, whole_name};
use magnetar_common::topic_name::TopicName;

use super::{Row, Summary, Usage};

/// Maximum number of partitions that a broker counts for one summary.
const PARTITIONS_MAX: usize = 1_000;
/// Maximum number of subscriptions of a partition that is counted. The topic's task copies the cursor of each.
const SUBSCRIPTIONS_MAX: u32 = 100;
/// A summary must be served while the bookies are unavailable.
const TIMEOUT: Duration = Duration::from_millis(500);
const CONCURRENCY: usize = 16;

/// Returns the partitions to count, each with the entries of its backlog.
pub(super) fn listed(census: &Census, rows: &[Row]) -> Vec<(TopicName, u64)> {
    let names = HashSet::<&str>::from_iter(rows.iter().map(|row| row.name.as_str()));
    let found = census.topics[..census.loaded].iter().filter(|(topic, gauges)| {
        gauges.backlog > gauges.group_lag
            && gauges.subscriptions <= SUBSCRIPTIONS_MAX
            && (names.contains(topic.as_str()) || names.contains(whole_name(topic)))
    });
    found
        .take(PARTITIONS_MAX)
        .map(|(topic, gauges)| (topic.clone(), gauges.backlog - gauges.group_lag))
        .collect()
}

/// Returns each partition that could be counted in time, with the usage to add to its gauges.
pub(super) async fn count(
    service: &BrokerService,
    partitions: Vec<(TopicName, u64)>,
) -> Vec<(TopicName, Usage)> {
    let count_one = |(topic, entries): (TopicName, u64)| async move {
        let backlog_messages = service.topics.get(&topic)?.count_backlogs().await.ok()??;
        Some((topic, Usage { counted_backlog: entries, backlog_messages, ..Usage::default() }))
    };
    let counted = stream::iter(partitions).map(count_one).buffer_unordered(CONCURRENCY);
    let counted =
        counted.take_until(service.clock.sleep(service.inventory.timeout(TIMEOUT))).collect::<Vec<_>>().await;
    counted.into_iter().flatten().collect()
}

impl Summary {
    /// Adds the counts of partitions to their rows, to their tenants and to the total.
    pub(super) fn add_counted(&mut self, counted: &[(TopicName, Usage)]) {
        let mut by_name = HashMap::<&str, Usage>::new();
        for (topic, usage) in counted {
            self.total.add(usage);
            let whole = topic.partition().map(|_| whole_name(topic));
            for name in [topic.as_str(), topic.namespace().tenant()].into_iter().chain(whole) {
                by_name.entry(name).or_default().add(usage);
            }
        }
        for row in self.topics.iter_mut().chain(&mut self.troubled).chain(&mut self.tenants) {
            if let Some(usage) = by_name.get(row.name.as_str()) {
                row.usage.add(usage);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: &str = "persistent://shop/eu/clicks";

    #[test]
    fn only_the_part_of_a_backlog_that_was_not_counted_is_shown_in_entries() {
        let usage = |msg_backlog| Usage { msg_backlog, ..Usage::default() };
        let row = |name: &str, entries| Row { name: name.into(), usage: usage(entries) };
        let mut summary = Summary {
            total: usage(11),
            topics: vec![row(TOPIC, 10), row("persistent://shop/eu/idle", 1)],
            tenants: vec![row("shop", 11)],
            ..Summary::default()
        };
        let half = Usage { counted_backlog: 5, backlog_messages: 250, ..Usage::default() };
        let topic: TopicName = TOPIC.parse().unwrap();
        summary.add_counted(&[(topic.with_partition(0), half), (topic.with_partition(1), half)]);
        let shown =
            [summary.topics[0].usage, summary.topics[1].usage, summary.tenants[0].usage, summary.total];
        assert_eq!(
            shown.map(|usage| usage.backlog_text()),
            ["500", "1 entry", "500 + 1 entry", "500 + 1 entry"]
        );
    }
}
