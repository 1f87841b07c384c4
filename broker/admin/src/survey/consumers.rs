//! Counts the clients that read a topic, each once.
//!
//! A partition's gauge counts attachments. A client has one in each partition that it reads, a Kafka member may keep one in a
//! partition that it has given up, and a queue has one of its own. Each broker therefore also reports who is attached, and the
//! broker that merges the summaries replaces the gauges with the number of distinct clients.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use futures::future::join;
use futures::stream::{self, StreamExt};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::inventory::{Census, whole_name};
use magnetar_broker_topic::{TopicStats, is_internal_cursor};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::crc32c;
use serde::{Deserialize, Serialize};

use super::{Row, Summary, SummaryQuery};
use crate::readers::kafka_groups;

/// Maximum number of partitions, and of attachments, that a broker examines for one summary. The others keep their gauges.
const PARTITIONS_MAX: usize = 2_000;
const ATTACHMENTS_MAX: u64 = 50_000;
const TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENCY: usize = 64;

/// The clients of each whole topic.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tallies(BTreeMap<String, Tally>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Tally {
    /// The sum of the gauges of the examined partitions.
    attachments: u64,
    /// A checksum of each consumer's identity, which is the same in all partitions.
    consumers: BTreeSet<u32>,
    /// The largest number of clients that read one partition by offset.
    fetchers: u64,
    /// The members of the Kafka groups that have offsets in the topic.
    members: u64,
}

impl Tally {
    fn of_partition(attachments: u32, stats: &TopicStats) -> Tally {
        let mut consumers = BTreeSet::new();
        for (name, subscription) in stats.subscriptions.iter().filter(|(name, _)| !is_internal_cursor(name)) {
            let mut namesakes = BTreeMap::new();
            for consumer in &subscription.consumers {
                let host = consumer.address.rsplit_once(':').map_or(&*consumer.address, |(host, _)| host);
                let number = namesakes.entry((&consumer.consumer_name, host)).or_insert(0);
                *number += 1;
                let identity = format!("{name}\n{}\n{host}\n{number}", consumer.consumer_name);
                consumers.insert(crc32c(identity.as_bytes()));
            }
        }
        let fetchers = stats.kafka.map_or(0, |index| index.consumers as u64);
        Tally { attachments: attachments.into(), consumers, fetchers, members: 0 }
    }

    fn add(&mut self, other: Tally) {
        self.attachments += other.attachments;
        self.consumers.extend(other.consumers);
        self.fetchers = self.fetchers.max(other.fetchers);
        self.members += other.members;
    }

    /// Replaces the examined partitions' part of a sum of gauges.
    fn correct(&self, sum: &mut u64) {
        // A group keeps its offsets in a topic that it no longer reads, and a client can fetch without a group.
        let by_offset = if self.fetchers > 0 && self.members > 0 { self.members } else { self.fetchers };
        *sum = sum.saturating_sub(self.attachments) + self.consumers.len() as u64 + by_offset;
    }
}

/// Returns the partitions to examine with their gauges. Those of the listed topics come first.
pub(crate) fn attached(census: &Census, query: &SummaryQuery, rows: &[Row]) -> Vec<(TopicName, u32)> {
    let listed = HashSet::<&str>::from_iter(rows.iter().map(|row| row.name.as_str()));
    let loaded = census.topics[..census.loaded].iter();
    let mut found =
        Vec::from_iter(loaded.filter(|(topic, gauges)| gauges.consumers > 0 && query.includes(topic)));
    found.sort_by_cached_key(|(topic, _)| {
        let whole = whole_name(topic);
        (!listed.contains(topic.as_str()) && !listed.contains(whole), whole)
    });
    let mut chosen = Vec::new();
    let mut attachments = 0;
    for (topic, gauges) in found.into_iter().take(PARTITIONS_MAX) {
        attachments += u64::from(gauges.consumers);
        if attachments > ATTACHMENTS_MAX {
            break;
        }
        chosen.push((topic.clone(), gauges.consumers));
    }
    chosen
}

impl Tallies {
    /// Examines this broker's partitions, and the groups that it coordinates.
    pub(crate) async fn read(
        service: &BrokerService,
        query: &SummaryQuery,
        attached: Vec<(TopicName, u32)>,
    ) -> Tallies {
        let examine = |(topic, attachments): (TopicName, u32)| async move {
            let stats = service.topics.get(&topic)?.stats().await.ok()?;
            Some((whole_name(&topic).to_owned(), Tally::of_partition(attachments, &stats)))
        };
        let examined = stream::iter(attached).map(examine).buffer_unordered(CONCURRENCY);
        let examined =
            examined.take_until(service.clock.sleep(service.inventory.timeout(TIMEOUT))).collect::<Vec<_>>();
        let (examined, mut tallies) = join(examined, Tallies::of_groups(service, query)).await;
        for (topic, tally) in examined.into_iter().flatten() {
            tallies.0.entry(topic).or_default().add(tally);
        }
        tallies
    }

    async fn of_groups(service: &BrokerService, query: &SummaryQuery) -> Tallies {
        let mut tallies = Tallies::default();
        let Some(groups) = service.groups.of(kafka_groups::PROTOCOL) else { return tallies };
        for group in groups.in_memory(TIMEOUT).await.iter().filter(|group| group.members > 0) {
            for topic in BTreeSet::from_iter(group.offsets.keys().map(|(topic, _)| topic)) {
                let has_room = tallies.0.len() < PARTITIONS_MAX || tallies.0.contains_key(topic.as_str());
                if has_room && query.includes(topic) {
                    tallies.0.entry(topic.to_string()).or_default().members += group.members as u64;
                }
            }
        }
        tallies
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, other: Tallies) {
        for (topic, tally) in other.0 {
            self.0.entry(topic).or_default().add(tally);
        }
    }
}

impl Summary {
    /// Counts each client of a topic once. The summary must include all brokers. The row of a partition keeps its gauge.
    pub(crate) fn count_clients_once(&mut self) {
        let Tallies(tallies) = std::mem::take(&mut self.tallies);
        for row in self.topics.iter_mut().chain(&mut self.troubled) {
            if let Some(tally) = tallies.get(&row.name) {
                tally.correct(&mut row.usage.consumers);
            }
        }
        let mut tenants =
            BTreeMap::from_iter(self.tenants.iter_mut().map(|row| (&*row.name, &mut row.usage)));
        for (topic, tally) in &tallies {
            tally.correct(&mut self.total.consumers);
            if let Ok(topic) = topic.parse::<TopicName>()
                && let Some(usage) = tenants.get_mut(topic.namespace().tenant())
            {
                tally.correct(&mut usage.consumers);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survey::{Sort, Usage};

    const TOPIC: &str = "persistent://shop/eu/clicks";

    fn of_broker(attachments: u64, tally: Option<Tally>) -> Summary {
        let usage = Usage { topics: 1, consumers: attachments, ..Usage::default() };
        let row = |name: &str| vec![Row { name: name.into(), usage }];
        let tallies =
            Tallies(BTreeMap::from_iter(tally.map(|tally| (TOPIC.into(), Tally { attachments, ..tally }))));
        let summary =
            Summary { total: usage, topics: row(TOPIC), tenants: row("shop"), tallies, ..Summary::default() };
        serde_json::from_value(serde_json::to_value(summary).unwrap()).unwrap()
    }

    fn counted(one: Summary, other: Summary) -> [u64; 3] {
        let query = SummaryQuery {
            tenant: None,
            namespace: None,
            text: String::new(),
            sort: Sort::Rate,
            limit: 9,
            is_whole: true,
        };
        let mut all = one.merge(other, &query);
        all.count_clients_once();
        [all.total, all.topics[0].usage, all.tenants[0].usage].map(|usage| usage.consumers)
    }

    #[test]
    fn a_client_of_partitions_on_two_brokers_counts_once() {
        let owner = Tally { consumers: [1, 2].into(), fetchers: 2, ..Tally::default() };
        let coordinator = Tally { consumers: [2, 3].into(), fetchers: 1, members: 4, ..Tally::default() };
        assert_eq!(counted(of_broker(24, Some(owner)), of_broker(18, Some(coordinator))), [7; 3]);
    }

    #[test]
    fn the_gauges_of_a_broker_that_names_no_clients_are_kept() {
        let queue = Tally { members: 5, ..Tally::default() };
        assert_eq!(counted(of_broker(1, Some(queue)), of_broker(6, None)), [6; 3]);
    }
}
