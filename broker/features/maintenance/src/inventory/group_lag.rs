//! Computes the lag of consumer groups, for the metrics and as part of the backlog of their topics.
//!
//! A group's offsets are at its coordinator, and a topic's end is at the topic's owner. Each broker therefore reports
//! the offsets of its groups to the owners, which subtract them from the ends whenever they take a census.
//! The names of very many groups do not fit into a report, so the owner asks for them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::calls::{Endpoint, Route, routes};
use magnetar_broker_cluster::groups::Group;
use magnetar_broker_cluster::jobs::{Job, JobError, JobKind, within};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_cluster::ownership::Cluster;
use magnetar_broker_topic::Gauges;
use magnetar_common::clock::Clock;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Census, Inventory};

/// The path on which a broker receives the [`Report`]s of other brokers.
pub const REPORT: Endpoint<Report, ()> = Endpoint::new(Route::GroupOffsets);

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

/// Maximum number of requests for the names of groups in one round, and the timeout for all of them. The lag in
/// further topics has no names, and counts as unknown.
const NAME_REQUESTS_MAX: usize = 256;
const NAME_REQUESTS_TIMEOUT: Duration = Duration::from_secs(4);

/// The offsets that one broker's groups have committed in some topics.
#[derive(Debug, Serialize, Deserialize)]
pub struct Report {
    /// The sender's HTTP URL.
    broker: String,
    /// Time for which the report counts. It spans several rounds.
    valid_for: Duration,
    topics: Vec<(String, Vec<Committed>)>,
    /// The group of each offset in `topics`, in the same order. A topic's list is empty if the names are too large
    /// for one report.
    readers: Vec<Vec<Reader>>,
    /// Whether the sender has too many offsets for its metrics, so that the owners export them instead.
    #[serde(default)]
    has_many_offsets: bool,
}

/// A group's offset in one partition, and whether the group has members.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Committed(u64, bool);

/// The group that a [`Committed`] belongs to, and [`Offset::is_committed`].
#[derive(Debug, Serialize, Deserialize)]
struct Reader(GroupName, bool);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GroupName {
    pub namespace: String,
    pub name: String,
}

/// A group's position in one partition.
#[derive(Clone, Debug)]
struct Offset {
    next: u64,
    has_members: bool,
    /// Whether the group has committed `next`. Otherwise it has yet to read the whole partition, and `next` is 0.
    is_committed: bool,
    /// The group's name, if the report had it.
    group: Option<Arc<GroupName>>,
}

/// The lag of the groups in the topics of a census.
#[derive(Default)]
pub struct Lags {
    pub known: Vec<Lag>,
    /// Number of offsets whose lag is not in `known`, because the group's name or the topic's end is unknown.
    pub unknown: usize,
}

/// The lag of one group in one partition.
pub struct Lag {
    /// The partition's index in the census.
    pub at: usize,
    pub group: Arc<GroupName>,
    pub committed: Option<u64>,
    /// Whether the full scrape of the group's coordinator has the committed offset.
    pub is_exported_by_coordinator: bool,
    /// Number of stored messages that the group has yet to commit.
    pub messages: u64,
}

/// The number of members of one group that this broker coordinates.
#[derive(Clone)]
pub struct Members {
    pub group: Arc<GroupName>,
    pub count: usize,
}

#[derive(Default)]
pub(super) struct Reports {
    /// The latest reports about this broker's topics. The limits on the groups' offsets bound their size.
    topics: Mutex<HashMap<TopicName, Reported>>,
    /// This broker's groups as of its latest round of reports.
    members: Mutex<Vec<Members>>,
    /// The brokers that have too many offsets for their metrics, each with the time at which its report expires.
    with_many_offsets: Mutex<ManyOffsets>,
}

type ManyOffsets = BTreeMap<String, Duration>;

/// The offsets from each broker, with the time at which they expire.
type ByBroker = BTreeMap<Arc<str>, (Duration, Vec<Offset>)>;

/// The offsets in one topic. A group's name occurs at most once.
#[derive(Default)]
struct Reported {
    by_broker: ByBroker,
    /// The answers of the brokers whose reports have no names. They repeat offsets of `by_broker`.
    requested: ByBroker,
    /// Ends of the topic that the slowest group has not reached, oldest first, each with the time at which a census
    /// first saw it, in ms since 1970. They give a lower bound for the age of the lag.
    ends: Vec<(u64, u64)>,
}

impl Offset {
    fn lag(&self, (start, end): (u64, u64)) -> u64 {
        end.saturating_sub(start.max(self.next))
    }
}

impl Reported {
    /// Removes the earlier offsets of the groups in `newer`, so that a group that has moved to another coordinator
    /// does not count twice.
    fn forget_groups_in(&mut self, newer: &[Offset]) {
        let names: HashSet<&Arc<GroupName>> =
            newer.iter().filter_map(|offset| offset.group.as_ref()).collect();
        for (_, offsets) in self.by_broker.values_mut().chain(self.requested.values_mut()) {
            offsets.retain(|offset| offset.group.as_ref().is_none_or(|group| !names.contains(group)));
        }
    }

    /// Returns the entries of `by_broker` whose offsets have no names.
    fn without_names(&self) -> impl Iterator<Item = (&Arc<str>, &(Duration, Vec<Offset>))> {
        let is_unnamed = |offset: &Offset| offset.group.is_none();
        self.by_broker.iter().filter(move |(_, (_, offsets))| offsets.first().is_some_and(is_unnamed))
    }

    fn count(&self) -> usize {
        self.by_broker.values().map(|(_, offsets)| offsets.len()).sum()
    }

    fn list_lags(&self, at: usize, indexes: (u64, u64), many: &ManyOffsets, lags: &mut Lags) {
        for (broker, (_, offsets)) in self.by_broker.iter().chain(&self.requested) {
            let is_exported_by_coordinator = !many.contains_key(&**broker);
            for offset in offsets {
                let Some(group) = &offset.group else { continue };
                let committed = offset.is_committed.then_some(offset.next);
                lags.known.push(Lag {
                    at,
                    group: Arc::clone(group),
                    committed,
                    is_exported_by_coordinator,
                    messages: offset.lag(indexes),
                });
            }
        }
        for (broker, (_, offsets)) in self.without_names() {
            let named = self.requested.get(broker).map_or(0, |(_, named)| named.len());
            lags.unknown += offsets.len().saturating_sub(named);
        }
    }

    fn add_to(&mut self, gauges: &mut Gauges, now_ms: u64) {
        let (start, end) = gauges.indexes;
        let offsets = || self.by_broker.values().flat_map(|(_, offsets)| offsets);
        gauges.subscriptions += self.count() as u32;
        let lag = offsets().map(|offset| offset.lag((start, end))).sum::<u64>();
        gauges.backlog += lag;
        gauges.group_lag += lag;
        let Some(&Offset { next: slowest, has_members, .. }) = offsets().min_by_key(|offset| offset.next)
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
    /// Lists each group's lag in the census, and adds it to the backlog of its topic.
    pub(super) fn add_to(&self, census: &mut Census, clock: &dyn Clock) {
        let many = self.with_many_offsets.lock().clone();
        let mut reports = self.topics.lock();
        let now_ms = clock.unix_ms();
        let lags = &mut census.lags;
        if reports.is_empty() {
            return;
        }
        for (at, (topic, gauges)) in census.topics.iter_mut().enumerate() {
            let Some(reported) = reports.get_mut(topic) else { continue };
            if gauges.indexes.1 > 0 {
                reported.list_lags(at, gauges.indexes, &many, lags);
                reported.add_to(gauges, now_ms);
            } else if gauges.storage_bytes == 0 {
                reported.list_lags(at, gauges.indexes, &many, lags);
            } else {
                // The topic's messages have not been counted yet.
                lags.unknown += reported.count();
            }
        }
        for topic in &census.unmeasured {
            lags.unknown += reports.get(topic).map_or(0, Reported::count);
        }
    }

    /// Returns the highest offset that is reported for a topic.
    fn fastest(&self, topic: &TopicName) -> Option<u64> {
        let reports = self.topics.lock();
        let offsets = reports.get(topic)?.by_broker.values().flat_map(|(_, offsets)| offsets);
        offsets.map(|offset| offset.next).max()
    }

    /// Replaces a broker's earlier offsets in the same topics.
    fn record(&self, broker: &str, expires: Duration, topics: Offsets) {
        let broker = Arc::<str>::from(broker);
        let mut reports = self.topics.lock();
        for (topic, offsets) in topics {
            let reported = reports.entry(topic).or_default();
            reported.by_broker.remove(&broker);
            if !reported.by_broker.is_empty() || !reported.requested.is_empty() {
                reported.forget_groups_in(&offsets);
            }
            reported.by_broker.insert(Arc::clone(&broker), (expires, offsets));
        }
    }

    /// Records a broker's answer to a request for names. It expires with the report that had none.
    fn record_names(&self, broker: &Arc<str>, topics: Offsets) {
        let mut reports = self.topics.lock();
        for (topic, offsets) in topics {
            let Some(reported) = reports.get_mut(&topic) else { continue };
            let Some(&(expires, _)) = reported.by_broker.get(broker) else { continue };
            reported.forget_groups_in(&offsets);
            reported.requested.insert(Arc::clone(broker), (expires, offsets));
        }
    }

    /// Returns the first whole topics in which a broker has reported offsets without names, each with that broker.
    fn without_names(&self) -> BTreeSet<(TopicName, Arc<str>)> {
        let mut wanted = BTreeSet::new();
        for (topic, reported) in self.topics.lock().iter() {
            for (broker, _) in reported.without_names() {
                wanted.insert((topic.without_partition(), Arc::clone(broker)));
                if wanted.len() > NAME_REQUESTS_MAX {
                    wanted.pop_last();
                }
            }
        }
        wanted
    }

    fn note_many_offsets(&self, broker: &str, expires: Duration, has_many: bool) {
        let mut brokers = self.with_many_offsets.lock();
        if has_many {
            brokers.insert(broker.to_owned(), expires);
        } else {
            brokers.remove(broker);
        }
    }

    fn expire(&self, now: Duration) {
        self.with_many_offsets.lock().retain(|_, expires| *expires > now);
        self.topics.lock().retain(|_, reported| {
            reported.by_broker.retain(|_, (expires, _)| *expires > now);
            reported.requested.retain(|_, (expires, _)| *expires > now);
            !reported.by_broker.is_empty()
        });
    }
}

/// Returns the highest offset that a group's coordinator has reported for a topic of this broker.
pub fn fastest(inventory: &Inventory, topic: &TopicName) -> Option<u64> {
    inventory.group_lag.fastest(topic)
}

/// Returns the groups that this broker coordinates, as they were a few seconds ago.
pub fn members(inventory: &Inventory) -> Vec<Members> {
    inventory.group_lag.members.lock().clone()
}

/// Returns whether this broker's groups have too many offsets for its metrics. The topics' owners then export the offsets
/// that belong to the largest lags.
pub fn has_many_offsets(inventory: &Inventory) -> bool {
    inventory.group_lag.with_many_offsets.lock().contains_key(&inventory.node.advertised.http_url)
}

/// Records a report, which replaces its sender's earlier offsets in the same topics.
pub fn receive(inventory: &Inventory, report: Report) {
    let expires = inventory.node.clock.now().saturating_add(report.valid_for);
    inventory.group_lag.note_many_offsets(&report.broker, expires, report.has_many_offsets);
    inventory.group_lag.record(&report.broker, expires, decode(report.topics, report.readers));
}

fn decode(topics: Vec<(String, Vec<Committed>)>, readers: Vec<Vec<Reader>>) -> Offsets {
    // The offsets of one group share its name.
    let mut names = HashMap::<GroupName, Arc<GroupName>>::new();
    let mut readers = readers.into_iter();
    let mut decoded = Offsets::new();
    for (topic, committed) in topics {
        let mut readers = readers.next().unwrap_or_default().into_iter();
        let Ok(topic) = topic.parse() else { continue };
        let mut offsets = Vec::new();
        for Committed(next, has_members) in committed {
            let mut offset = Offset { next, has_members, is_committed: true, group: None };
            if let Some(Reader(name, is_committed)) = readers.next() {
                let shared = names.entry(name).or_insert_with_key(|name| Arc::new(name.clone()));
                offset.group = Some(Arc::clone(shared));
                offset.is_committed = is_committed;
            }
            offsets.push(offset);
        }
        decoded.insert(topic, offsets);
    }
    decoded
}

/// Reports the offsets of this broker's groups.
pub struct ReportOffsets {
    inventory: Arc<Inventory>,
    interval: Option<Duration>,
}

impl ReportOffsets {
    pub fn new(inventory: &Arc<Inventory>) -> Self {
        ReportOffsets { inventory: Arc::clone(inventory), interval: None }
    }
}

impl Job for ReportOffsets {
    const KIND: JobKind = JobKind::new("group-lag", "report the offsets of groups", INTERVAL_MIN);

    fn interval(&mut self, _: &Node) -> Duration {
        self.interval.unwrap_or(INTERVAL_MIN)
    }

    async fn round(&mut self, _: &Arc<Node>) -> Result<(), JobError> {
        let inventory = &self.inventory;
        inventory.group_lag.expire(inventory.node.clock.now());
        self.interval = Some(report_all(inventory).await);
        within(&inventory.node.clock, NAME_REQUESTS_TIMEOUT, request_names(inventory)).await;
        Ok(())
    }
}

type Offsets = BTreeMap<TopicName, Vec<Offset>>;

fn add_offset(offsets: &mut Offsets, topic: &TopicName, partition: i32, offset: Offset) {
    let Ok(partition) = u32::try_from(partition) else { return };
    // Partition 0 may be a topic without partitions. Only one of the two names exists.
    if partition == 0 {
        offsets.entry(topic.clone()).or_default().push(offset.clone());
    }
    offsets.entry(topic.with_partition(partition)).or_default().push(offset);
}

/// Returns the partitions of a group's topics in which it has committed no offset.
async fn unread_partitions(inventory: &Inventory, group: &Group) -> Vec<(TopicName, i32)> {
    let mut unread = Vec::new();
    for topic in BTreeSet::from_iter(group.offsets.keys().map(|(topic, _)| topic.clone())) {
        let Ok(Some(described)) = inventory.node.catalog.describe(&topic, PARTITIONS_AGE_MAX).await else {
            continue;
        };
        for number in 0..described.partitions.cast_signed() {
            let partition = (topic.clone(), number);
            if group.offsets.get(&partition).is_none_or(|offset| *offset < 0) {
                unread.push(partition);
            }
        }
    }
    unread
}

/// The groups that this broker coordinates.
struct LocalGroups {
    offsets: Offsets,
    members: Vec<Members>,
    /// Number of offsets that the groups have committed.
    committed: usize,
}

async fn local_groups(inventory: &Inventory) -> LocalGroups {
    let mut committed = 0;
    let mut offsets = Offsets::new();
    let mut members = Vec::new();
    for (_, groups) in inventory.groups.all() {
        for group in groups.in_memory(TIMEOUT).await {
            let name =
                Arc::new(GroupName { namespace: group.namespace.to_string(), name: group.name.clone() });
            members.push(Members { group: Arc::clone(&name), count: group.members });
            let unread =
                Offset { next: 0, has_members: group.members > 0, is_committed: false, group: Some(name) };
            if group.reads_whole_topics {
                for (topic, partition) in unread_partitions(inventory, &group).await {
                    add_offset(&mut offsets, &topic, partition, unread.clone());
                }
            }
            committed += group.offsets.len();
            for ((topic, partition), next) in group.offsets {
                if let Ok(next) = u64::try_from(next) {
                    let offset = Offset { next, is_committed: true, ..unread.clone() };
                    add_offset(&mut offsets, &topic, partition, offset);
                }
            }
        }
    }
    LocalGroups { offsets, members, committed }
}

/// The part of a broker's answer to `kafkaGroups` that [`request_names`] needs.
#[derive(Deserialize)]
struct ListedGroup {
    group: String,
    namespace: String,
    members: usize,
    offsets: BTreeMap<i32, i64>,
}

/// Asks the brokers whose reports have no names for their groups. A failed request is repeated in the next round.
async fn request_names(inventory: &Inventory) {
    let wanted = inventory.group_lag.without_names();
    if wanted.is_empty() {
        return;
    }
    let brokers = inventory.node.calls.other_brokers();
    let mut requests = Vec::new();
    for (topic, url) in wanted {
        let Some(broker) = brokers.iter().find(|broker| *broker.web_service_url == *url) else { continue };
        requests.push(async move {
            if let Some(offsets) = offsets_at(inventory, &broker.addresses(), &topic).await {
                inventory.group_lag.record_names(&url, offsets);
            }
        });
    }
    stream::iter(requests).buffer_unordered(CONCURRENCY).count().await;
}

/// Returns the offsets that another broker's groups have in a whole topic. The request does not load the topic.
async fn offsets_at(inventory: &Inventory, broker: &Owner, topic: &TopicName) -> Option<Offsets> {
    let groups: Vec<ListedGroup> =
        inventory.node.calls.call(broker, &routes::kafka_groups(topic)).await.required().ok()?;
    let mut offsets = Offsets::new();
    for listed in groups {
        let name = Arc::new(GroupName { namespace: listed.namespace, name: listed.group });
        for (partition, next) in listed.offsets {
            let Ok(next) = u64::try_from(next) else { continue };
            let group = Some(Arc::clone(&name));
            let offset = Offset { next, has_members: listed.members > 0, is_committed: true, group };
            add_offset(&mut offsets, topic, partition, offset);
        }
    }
    Some(offsets)
}

/// Sends one round of reports, and returns the interval until the next. A failed report is repeated then.
async fn report_all(inventory: &Arc<Inventory>) -> Duration {
    let LocalGroups { offsets, members, committed } = local_groups(inventory).await;
    let has_many_offsets = committed > inventory.node.config.metrics_objects_max;
    *inventory.group_lag.members.lock() = members;
    let mut interval = INTERVAL_PER_TOPIC * offsets.len() as u32;
    let (own, others): (Offsets, Offsets) =
        offsets.into_iter().partition(|(topic, _)| inventory.node.ownership.is_held(topic));
    let mut by_bundle = BTreeMap::<String, Offsets>::new();
    for (topic, groups) in others {
        if let Some(cluster) = &inventory.node.cluster
            && let Ok(key) = cluster.bundle_key(&topic).await
        {
            by_bundle.entry(key).or_default().insert(topic, groups);
        }
    }
    interval = INTERVAL_MIN.max(interval + INTERVAL_PER_BUNDLE * by_bundle.len() as u32);
    let valid_for = 3 * interval;
    let broker = &inventory.node.advertised.http_url;
    let expires = inventory.node.clock.now().saturating_add(valid_for);
    inventory.group_lag.note_many_offsets(broker, expires, has_many_offsets);
    inventory.group_lag.record(broker, expires, own);
    if let Some(cluster) = &inventory.node.cluster {
        let sends = stream::iter(by_bundle).map(|(key, offsets)| async move {
            let send = send(inventory, cluster, &key, encode(broker, offsets, valid_for, has_many_offsets));
            tokio::select! {
                biased;
                _ = send => {}
                () = inventory.node.clock.sleep(TIMEOUT) => {}
            }
        });
        sends.buffer_unordered(CONCURRENCY).count().await;
    }
    interval
}

/// Returns an upper bound for the size of a [`Reader`] in JSON.
fn reader_bytes(group: &GroupName) -> usize {
    let escaped = |byte: u8| if byte < b' ' || matches!(byte, b'"' | b'\\') { 6 } else { 1 };
    40 + group.namespace.len() + group.name.bytes().map(escaped).sum::<usize>()
}

fn encode(broker: &str, topics: Offsets, valid_for: Duration, has_many_offsets: bool) -> Vec<Report> {
    let mut reports = Vec::<Report>::new();
    let mut bytes = REPORT_BYTES_MAX;
    for (topic, offsets) in topics {
        let mut size = 2 * topic.as_str().len() + 32 * offsets.len();
        let mut readers = Vec::new();
        let names_size: usize =
            offsets.iter().filter_map(|offset| offset.group.as_deref()).map(reader_bytes).sum();
        if size + names_size <= REPORT_BYTES_MAX {
            size += names_size;
            for offset in &offsets {
                if let Some(group) = &offset.group {
                    readers.push(Reader(GroupName::clone(group), offset.is_committed));
                }
            }
        }
        bytes += size;
        if bytes > REPORT_BYTES_MAX {
            reports.push(Report {
                broker: broker.to_owned(),
                valid_for,
                topics: Vec::new(),
                readers: Vec::new(),
                has_many_offsets,
            });
            bytes = size;
        }
        let report = reports.last_mut().expect("a report was begun above");
        let committed = offsets.iter().map(|offset| Committed(offset.next, offset.has_members));
        report.topics.push((topic.to_string(), committed.collect()));
        report.readers.push(readers);
    }
    reports
}

async fn send(
    inventory: &Inventory,
    cluster: &Cluster,
    bundle_key: &str,
    reports: Vec<Report>,
) -> Option<()> {
    let owner: Owner = cluster.recorded_owner(bundle_key).await.ok()??;
    for report in reports {
        inventory.node.calls.call(&owner, &REPORT.call(&report)).await.required().ok()?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn census(reported: &mut Reported, offsets: &[u64], indexes: (u64, u64), now_ms: u64) -> (u64, u64) {
        let offset = |next: &u64| Offset { next: *next, has_members: false, is_committed: true, group: None };
        let groups = offsets.iter().map(offset).collect();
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
        for n in 1..1_000 {
            assert_eq!(census(reported, &[0], (0, n), 100 + n), (n, 101));
        }
        assert_eq!(reported.ends.len(), ENDS_MAX);
    }
}
