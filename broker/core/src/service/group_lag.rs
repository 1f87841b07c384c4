//! Counts the lag of consumer groups as the backlog of their topics.
//!
//! A group's offsets are at its coordinator, and a topic's end is at the topic's owner. Each broker therefore reports
//! the offsets of its groups to the owners, which subtract them from the ends whenever they take a census.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use futures::stream::{self, StreamExt};
use magnetar_broker_topic::Gauges;
use magnetar_common::clock::Clock;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::BrokerService;
use crate::jobs::Job;
use crate::namespace::{Cluster, Owner};
use crate::protocol::Group;

/// The path on which a broker receives the [`Report`]s of other brokers.
pub const PEER_PATH: &str = "/admin/v2/broker-stats/group-offsets";

/// Minimum interval between two rounds of reports. The two costs below make it longer.
const INTERVAL_MIN: Duration = Duration::from_secs(4);
const INTERVAL_PER_BUNDLE: Duration = Duration::from_millis(100);
const INTERVAL_PER_TOPIC: Duration = Duration::from_micros(500);

/// Timeout for the groups of one coordinator, and for one report.
const TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENCY: usize = 8;

/// Maximum size of one report, which keeps it within the limit of a request's body.
const REPORT_BYTES_MAX: usize = 512 << 10;

/// Maximum age of a topic's number of partitions.
const PARTITIONS_AGE_MAX: Duration = Duration::from_secs(60);

/// Maximum number of remembered ends of one topic.
const ENDS_MAX: usize = 16;

/// The offsets that one broker's groups have committed in some topics.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// The sender's HTTP URL.
    broker: String,
    /// Time for which the report counts. It spans several rounds.
    valid_for: Duration,
    topics: Vec<(String, Vec<Committed>)>,
}

/// A group's offset in one partition, and whether the group has members.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Committed(u64, bool);

/// The latest reports about this broker's topics. The limits on the groups' offsets bound their size.
#[derive(Default)]
pub(super) struct Reports(Mutex<HashMap<TopicName, Reported>>);

#[derive(Default)]
struct Reported {
    /// The offsets from each broker, with the time at which they expire.
    by_broker: BTreeMap<Arc<str>, (Duration, Vec<Committed>)>,
    /// Ends of the topic that the slowest group has not reached, oldest first, each with the time at which a census
    /// first saw it, in ms since 1970. They give a lower bound for the age of the lag.
    ends: Vec<(u64, u64)>,
}

impl Reported {
    fn add_to(&mut self, gauges: &mut Gauges, now_ms: u64) {
        let (start, end) = gauges.indexes;
        let groups = || self.by_broker.values().flat_map(|(_, groups)| groups);
        gauges.subscriptions += groups().count() as u32;
        gauges.backlog +=
            groups().map(|Committed(offset, _)| end.saturating_sub(start.max(*offset))).sum::<u64>();
        let Some(&Committed(slowest, has_members)) = groups().min_by_key(|Committed(offset, _)| *offset)
        else {
            return;
        };
        if self.ends.last().is_none_or(|(seen, _)| *seen < end) {
            self.ends.push((end, now_ms));
        }
        self.ends.retain(|(seen, _)| (start.max(slowest) + 1..=end).contains(seen));
        if self.ends.len() > ENDS_MAX {
            // The end whose neighbours are closest in time is the one that tells least.
            let gap = |at: &usize| self.ends[at + 1].1.saturating_sub(self.ends[at - 1].1);
            self.ends.remove((1..ENDS_MAX).min_by_key(gap).unwrap_or(1));
        }
        if let Some(&(_, since_ms)) = self.ends.first()
            && (gauges.oldest_ms == 0 || since_ms < gauges.oldest_ms)
        {
            gauges.oldest_ms = since_ms;
            gauges.is_oldest_consumed = has_members;
        }
    }
}

impl Reports {
    /// Adds each group's lag to the backlog of its topic.
    pub(super) fn add_to(&self, topics: &mut [(TopicName, Gauges)], clock: &dyn Clock) {
        let (mut reports, now_ms) = (self.0.lock(), clock.unix_ms());
        if reports.is_empty() {
            return;
        }
        for (topic, gauges) in topics.iter_mut().filter(|(_, gauges)| gauges.indexes.1 > 0) {
            reports.get_mut(topic).into_iter().for_each(|reported| reported.add_to(gauges, now_ms));
        }
    }

    /// Returns the highest offset that is reported for a topic.
    pub(super) fn fastest(&self, topic: &TopicName) -> Option<u64> {
        let reports = self.0.lock();
        reports
            .get(topic)?
            .by_broker
            .values()
            .flat_map(|(_, groups)| groups)
            .map(|committed| committed.0)
            .max()
    }

    fn expire(&self, now: Duration) {
        self.0.lock().retain(|_, reported| {
            reported.by_broker.retain(|_, (expires, _)| *expires > now);
            !reported.by_broker.is_empty()
        });
    }
}

/// Records a report, which replaces its sender's earlier offsets in the same topics.
pub fn receive(service: &BrokerService, report: Report) {
    let (broker, expires) =
        (Arc::<str>::from(report.broker), service.clock.now().saturating_add(report.valid_for));
    let mut reports = service.group_lag.0.lock();
    for (topic, groups) in report.topics {
        if let Ok(topic) = topic.parse() {
            reports.entry(topic).or_default().by_broker.insert(Arc::clone(&broker), (expires, groups));
        }
    }
}

/// Reports the offsets of this broker's groups.
#[derive(Default)]
pub struct ReportOffsets {
    interval: Option<Duration>,
}

impl Job for ReportOffsets {
    fn interval(&mut self, _: &BrokerService) -> Duration {
        self.interval.unwrap_or(INTERVAL_MIN)
    }

    async fn round(&mut self, service: &Arc<BrokerService>) {
        service.group_lag.expire(service.clock.now());
        self.interval = Some(report_all(service).await);
    }
}

type Offsets = BTreeMap<TopicName, Vec<Committed>>;

/// Gives a group the offset 0 in each partition of its topics in which it has committed none.
async fn add_unread_partitions(service: &BrokerService, group: &mut Group) {
    for topic in BTreeSet::from_iter(group.offsets.keys().map(|(topic, _)| topic.clone())) {
        let Ok(Some(described)) = service.describe(&topic, PARTITIONS_AGE_MAX).await else { continue };
        for partition in 0..described.partitions.cast_signed() {
            let offset = group.offsets.entry((topic.clone(), partition)).or_default();
            *offset = (*offset).max(0);
        }
    }
}

async fn local_offsets(service: &BrokerService) -> Offsets {
    let mut offsets = Offsets::new();
    for protocol in &service.protocols {
        let Some(groups) = protocol.groups() else { continue };
        for mut group in groups.in_memory(TIMEOUT).await {
            if group.reads_whole_topics {
                add_unread_partitions(service, &mut group).await;
            }
            for ((topic, partition), offset) in group.offsets {
                let (Ok(partition), Ok(offset)) = (u32::try_from(partition), u64::try_from(offset)) else {
                    continue;
                };
                // Partition 0 may be a topic without partitions. Only one of the two names exists.
                let names = [Some(topic.with_partition(partition)), (partition == 0).then_some(topic)];
                for name in names.into_iter().flatten() {
                    offsets.entry(name).or_default().push(Committed(offset, group.members > 0));
                }
            }
        }
    }
    offsets
}

/// Sends one round of reports, and returns the interval until the next. A failed report is repeated then.
async fn report_all(service: &Arc<BrokerService>) -> Duration {
    let offsets = local_offsets(service).await;
    let mut interval = INTERVAL_PER_TOPIC * offsets.len() as u32;
    let (own, others): (Offsets, Offsets) =
        offsets.into_iter().partition(|(topic, _)| service.ownership.is_owned(topic));
    let mut by_bundle = BTreeMap::<String, Offsets>::new();
    for (topic, groups) in others {
        if let Some(cluster) = &service.cluster
            && let Ok(key) = cluster.bundle_key(&topic).await
        {
            by_bundle.entry(key).or_default().insert(topic, groups);
        }
    }
    interval = INTERVAL_MIN.max(interval + INTERVAL_PER_BUNDLE * by_bundle.len() as u32);
    let valid_for = 3 * interval;
    reports(service, own, valid_for).into_iter().for_each(|report| receive(service, report));
    if let Some(cluster) = &service.cluster {
        let sends = stream::iter(by_bundle).map(|(key, offsets)| async move {
            let send = send(service, cluster, &key, reports(service, offsets, valid_for));
            tokio::select! {
                biased;
                _ = send => {}
                () = service.clock.sleep(TIMEOUT) => {}
            }
        });
        sends.buffer_unordered(CONCURRENCY).count().await;
    }
    interval
}

fn reports(service: &BrokerService, offsets: Offsets, valid_for: Duration) -> Vec<Report> {
    let (mut reports, mut bytes) = (Vec::<Report>::new(), REPORT_BYTES_MAX);
    for (topic, groups) in offsets {
        let size = 2 * topic.as_str().len() + 32 * groups.len();
        bytes += size;
        if bytes > REPORT_BYTES_MAX {
            reports.push(Report {
                broker: service.advertised.http_url.clone(),
                valid_for,
                topics: Vec::new(),
            });
            bytes = size;
        }
        reports.last_mut().expect("a report was begun above").topics.push((topic.to_string(), groups));
    }
    reports
}

async fn send(
    service: &BrokerService,
    cluster: &Cluster,
    bundle_key: &str,
    reports: Vec<Report>,
) -> Option<()> {
    let owner: Owner = cluster.recorded_owner(bundle_key).await.ok()??;
    for report in reports {
        service.call_broker(&owner, Method::POST, PEER_PATH, serde_json::to_vec(&report).ok()?).await.ok()?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(reported: &mut Reported, offsets: &[u64], indexes: (u64, u64), now_ms: u64) -> (u64, u64) {
        let groups = offsets.iter().map(|offset| Committed(*offset, false)).collect();
        reported.by_broker.insert("broker".into(), (Duration::MAX, groups));
        let mut gauges = Gauges { indexes, ..Gauges::default() };
        reported.add_to(&mut gauges, now_ms);
        (gauges.backlog, gauges.oldest_ms)
    }

    #[test]
    fn lag_counts_only_stored_messages_and_is_as_old_as_the_first_end_that_a_group_has_not_reached() {
        let reported = &mut Reported::default();
        assert_eq!(census(reported, &[10, 10], (0, 10), 1), (0, 0));
        assert_eq!(census(reported, &[10, 15], (0, 20), 2), (15, 2));
        assert_eq!(census(reported, &[19, 99], (0, 30), 3), (11, 2));
        assert_eq!(census(reported, &[19], (25, 30), 4), (5, 3));
        assert_eq!(census(reported, &[30], (25, 30), 5), (0, 0));
    }

    #[test]
    fn a_group_that_stands_still_keeps_its_age_in_bounded_memory() {
        let reported = &mut Reported::default();
        (1..1_000).for_each(|n| assert_eq!(census(reported, &[0], (0, n), 100 + n), (n, 101)));
        assert_eq!(reported.ends.len(), ENDS_MAX);
    }
}
