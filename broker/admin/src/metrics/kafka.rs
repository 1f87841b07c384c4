//! Exports the offsets and the lag of Kafka topics and groups under kafka_exporter's metric names. A partition's owner
//! exports the lag in it, and a group's coordinator exports its members.

use std::cmp::Reverse;
use std::collections::HashMap;

use futures::future::OptionFuture;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::inventory::Census;
use magnetar_broker_maintenance::inventory::group_lag::{self, GroupName, Lag};
use magnetar_broker_topic::TopicStats;
use magnetar_common::topic_name::TopicName;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PartitionLabels {
    topic: String,
    partition: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GroupLabels {
    namespace: String,
    consumergroup: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GroupTopicLabels {
    namespace: String,
    consumergroup: String,
    topic: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OffsetLabels {
    namespace: String,
    consumergroup: String,
    topic: String,
    partition: i32,
}

impl PartitionLabels {
    fn new(topic: &TopicName) -> Self {
        PartitionLabels { topic: whole_name(topic).to_owned(), partition: topic.partition().unwrap_or(0) }
    }
}

impl OffsetLabels {
    fn new(lag: &Lag, census: &Census) -> Self {
        let PartitionLabels { topic, partition } = PartitionLabels::new(&census.topics[lag.at].0);
        let GroupName { namespace, name } = GroupName::clone(&lag.group);
        OffsetLabels { namespace, consumergroup: name, topic, partition: partition.cast_signed() }
    }
}

/// Works like [`TopicName::without_partition`], but does not allocate.
fn whole_name(topic: &TopicName) -> &str {
    let whole = topic.partition().and_then(|_| topic.as_str().rsplit_once("-partition-"));
    whole.map_or(topic.as_str(), |(whole, _)| whole)
}

#[derive(Default)]
struct Families {
    /// The only tenant whose groups are recorded, or `None` for all tenants.
    tenant: Option<String>,
    oldest: Family<PartitionLabels, Gauge>,
    current: Family<PartitionLabels, Gauge>,
    members: Family<GroupLabels, Gauge>,
    committed: Family<OffsetLabels, Gauge>,
    lag: Family<OffsetLabels, Gauge>,
    lag_sum: Family<GroupTopicLabels, Gauge>,
}

impl Families {
    fn includes(&self, namespace: &str) -> bool {
        self.tenant.as_deref().is_none_or(|tenant| namespace.split('/').next() == Some(tenant))
    }

    fn partition(&self, topic: &TopicName, (start, end): (u64, u64)) {
        let labels = PartitionLabels::new(topic);
        self.oldest.get_or_create(&labels).set(start.cast_signed());
        self.current.get_or_create(&labels).set(end.cast_signed());
    }

    /// Records the `most` largest lags with the offsets of their partitions, and returns them.
    fn lags<'a>(&self, census: &'a Census, most: usize) -> Vec<&'a Lag> {
        let mut lags =
            Vec::from_iter(census.lags.known.iter().filter(|lag| self.includes(&lag.group.namespace)));
        let key = |lag: &'a Lag| (Reverse(lag.messages), &census.topics[lag.at].0, &lag.group);
        Metric::keep_first(&mut lags, most, |one, other| key(one).cmp(&key(other)));
        for lag in &lags {
            let (topic, gauges) = &census.topics[lag.at];
            self.partition(topic, gauges.indexes);
            self.lag.get_or_create(&OffsetLabels::new(lag, census)).set(lag.messages.cast_signed());
        }
        lags
    }

    /// Records the `most` largest sums of a group's lag in a topic, and returns the number of the others.
    fn lag_sums(&self, census: &Census, most: usize) -> usize {
        let mut sums = HashMap::<(&GroupName, &str), u64>::new();
        for lag in census.lags.known.iter().filter(|lag| self.includes(&lag.group.namespace)) {
            *sums.entry((&*lag.group, whole_name(&census.topics[lag.at].0))).or_default() += lag.messages;
        }
        let mut sums = Vec::from_iter(sums.into_iter().map(|(key, sum)| (Reverse(sum), key)));
        let omitted = Metric::keep_first(&mut sums, most, Ord::cmp);
        for (Reverse(sum), (group, topic)) in sums {
            let GroupName { namespace, name } = group.clone();
            let labels = GroupTopicLabels { namespace, consumergroup: name, topic: topic.to_owned() };
            self.lag_sum.get_or_create(&labels).set(sum.cast_signed());
        }
        omitted
    }

    fn register(self, registry: &mut Registry) {
        registry.register(
            "kafka_topic_partition_oldest_offset",
            "Oldest stored offset of the partition",
            self.oldest,
        );
        registry.register(
            "kafka_topic_partition_current_offset",
            "Offset that the partition's next record will get",
            self.current,
        );
        registry.register(
            "kafka_consumergroup_members",
            "Number of members of the consumer group",
            self.members,
        );
        registry.register(
            "kafka_consumergroup_current_offset",
            "Offset that the consumer group has committed for the partition",
            self.committed,
        );
        registry.register(
            "kafka_consumergroup_lag",
            "Number of the partition's stored records that the consumer group has not committed",
            self.lag,
        );
        registry.register(
            "kafka_consumergroup_lag_sum",
            "Lag of the consumer group, summed over this broker's partitions of the topic",
            self.lag_sum,
        );
    }
}

/// Registers the metrics of the `loaded` topics, and of this broker's groups of one tenant or of all. Returns the count of
/// the unknown lags.
pub(super) async fn register_all(
    registry: &mut Registry,
    service: &BrokerService,
    census: &Census,
    loaded: &[(TopicName, TopicStats)],
    tenant: Option<&str>,
) -> Vec<Metric> {
    let families = Families { tenant: tenant.map(str::to_owned), ..Families::default() };
    families.lags(census, usize::MAX);
    families.lag_sums(census, usize::MAX);
    for (topic, stats) in loaded {
        if let Some(index) = stats.kafka {
            families.partition(topic, (index.start_offset, index.end_offset));
        }
    }
    let groups = service.groups.of(crate::readers::kafka_groups::PROTOCOL);
    let groups = OptionFuture::from(groups.map(|groups| groups.in_memory(super::STATS_TIMEOUT)));
    for group in groups.await.unwrap_or_default() {
        if !families.includes(group.namespace.as_str()) {
            continue;
        }
        let namespace = group.namespace.to_string();
        let consumergroup = group.name;
        for ((topic, partition), offset) in group.offsets {
            let labels = OffsetLabels {
                namespace: namespace.clone(),
                consumergroup: consumergroup.clone(),
                topic: topic.to_string(),
                partition,
            };
            families.committed.get_or_create(&labels).set(offset);
        }
        families.members.get_or_create(&GroupLabels { namespace, consumergroup }).set(group.members as i64);
    }
    families.register(registry);
    vec![Metric::omitted("kafka_lags", census.lags.unknown)]
}

/// Registers at most `most` series of each metric, without a request to a topic or a coordinator. Returns the counts
/// of the other series.
pub(super) fn register_largest(
    registry: &mut Registry,
    service: &BrokerService,
    census: &Census,
    most: usize,
) -> Vec<Metric> {
    let families = Families::default();
    let lags = families.lags(census, most);
    // The owner exports the committed offsets here, because a coordinator does not know which lags are the largest.
    for lag in &lags {
        if let Some(offset) = lag.committed {
            families.committed.get_or_create(&OffsetLabels::new(lag, census)).set(offset.cast_signed());
        }
    }
    let omitted_sums = families.lag_sums(census, most);
    // The groups with the fewest members are kept, because users alert on a group that has none.
    let mut groups = group_lag::members(&service.inventory);
    let omitted_groups = Metric::keep_first(&mut groups, most, |one, other| {
        (one.count, &one.group).cmp(&(other.count, &other.group))
    });
    for members in groups {
        let GroupName { namespace, name } = GroupName::clone(&members.group);
        let labels = GroupLabels { namespace, consumergroup: name };
        families.members.get_or_create(&labels).set(members.count as i64);
    }
    families.register(registry);
    vec![
        Metric::omitted("kafka_lags", census.lags.unknown + census.lags.known.len() - lags.len()),
        Metric::omitted("kafka_lag_sums", omitted_sums),
        Metric::omitted("kafka_groups", omitted_groups),
    ]
}
