//! Exports the offsets and the lag of Kafka topics and groups under kafka_exporter's metric names. A partition's owner
//! exports the lag in it, and a group's coordinator exports its members.

use std::sync::Arc;

use futures::future::OptionFuture;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_maintenance::inventory::group_lag::{self, GroupName, Lag, Members};
use magnetar_broker_maintenance::inventory::{Census, LagSum, whole_name};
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

    /// Records the `most` largest lags with the offsets of their partitions, and the `most` largest sums of a group's lag
    /// in a topic. The lags that pass `has_committed` are recorded with their committed offsets.
    fn lags(&self, census: &Census, most: usize, has_committed: fn(&Lag) -> bool) -> Omitted {
        let (lags, omitted_lags) = census.largest_lags(self.tenant.as_deref(), most);
        for lag in lags {
            let (topic, gauges) = &census.topics[lag.at];
            let labels = OffsetLabels::new(lag, census);
            self.partition(topic, gauges.indexes);
            self.lag.get_or_create(&labels).set(lag.messages.cast_signed());
            if let Some(offset) = lag.committed.filter(|_| has_committed(lag)) {
                self.committed.get_or_create(&labels).set(offset.cast_signed());
            }
        }
        let (sums, omitted_sums) = census.largest_lag_sums(self.tenant.as_deref(), most);
        for LagSum { messages, group, topic } in sums {
            let GroupName { namespace, name } = group.clone();
            let labels = GroupTopicLabels { namespace, consumergroup: name, topic: topic.to_owned() };
            self.lag_sum.get_or_create(&labels).set(messages.cast_signed());
        }
        Omitted { lags: omitted_lags, lag_sums: omitted_sums, groups: 0 }
    }

    /// Records the `most` groups with the fewest members, because users alert on a group that has none. Returns the number of
    /// the others.
    fn members(&self, mut groups: Vec<Members>, most: usize) -> usize {
        let omitted = Metric::keep_first(&mut groups, most, |one, other| {
            (one.count, &one.group).cmp(&(other.count, &other.group))
        });
        for members in groups {
            let GroupName { namespace, name } = GroupName::clone(&members.group);
            let labels = GroupLabels { namespace, consumergroup: name };
            self.members.get_or_create(&labels).set(members.count as i64);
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

/// The numbers of objects that a scrape's limit has left out.
pub(super) struct Omitted {
    lags: usize,
    lag_sums: usize,
    groups: usize,
}

impl Omitted {
    pub(super) fn by_kind(&self) -> [(&'static str, usize); 3] {
        [("kafka_lags", self.lags), ("kafka_lag_sums", self.lag_sums), ("kafka_groups", self.groups)]
    }

    /// Returns the counts for a scrape of the whole broker, which include the unknown lags.
    pub(super) fn metrics(self, census: &Census) -> [Metric; 3] {
        let all = Omitted { lags: self.lags + census.lags.unknown, ..self };
        all.by_kind().map(|(kind, count)| Metric::omitted(kind, count))
    }
}

/// Registers the metrics of the `loaded` topics, and of this broker's groups of one tenant or of all, with at most
/// `--metrics-objects-max` lags and groups.
pub(super) async fn register_all(
    registry: &mut Registry,
    service: &BrokerService,
    census: &Census,
    loaded: &[(TopicName, TopicStats)],
    tenant: Option<&str>,
) -> Omitted {
    let most = service.config.metrics_objects_max;
    let families = Families { tenant: tenant.map(str::to_owned), ..Families::default() };
    // The alert on a stalled group needs the committed offset of every lag that is named.
    let mut omitted = families.lags(census, most, |lag| !lag.is_exported_by_coordinator);
    let has_many_offsets = group_lag::has_many_offsets(&service.inventory);
    for (topic, stats) in loaded {
        if let Some(index) = stats.kafka {
            families.partition(topic, (index.start_offset, index.end_offset));
        }
    }
    let groups = service.groups.of(crate::readers::kafka_groups::PROTOCOL);
    let groups = OptionFuture::from(groups.map(|groups| groups.in_memory(super::STATS_TIMEOUT)));
    let mut members = Vec::new();
    for group in groups.await.unwrap_or_default() {
        if !families.includes(group.namespace.as_str()) {
            continue;
        }
        let name = GroupName { namespace: group.namespace.to_string(), name: group.name };
        if !has_many_offsets {
            for ((topic, partition), offset) in group.offsets {
                let labels = OffsetLabels {
                    namespace: name.namespace.clone(),
                    consumergroup: name.name.clone(),
                    topic: topic.to_string(),
                    partition,
                };
                families.committed.get_or_create(&labels).set(offset);
            }
        }
        members.push(Members { group: Arc::new(name), count: group.members });
    }
    omitted.groups = families.members(members, most);
    families.register(registry);
    omitted
}

/// Registers at most `most` series of each metric, without a request to a topic or a coordinator.
pub(super) fn register_largest(
    registry: &mut Registry,
    service: &BrokerService,
    census: &Census,
    most: usize,
) -> Omitted {
    let families = Families::default();
    // The owner exports all committed offsets here, because a coordinator does not know which lags are the largest.
    let mut omitted = families.lags(census, most, |_| true);
    omitted.groups = families.members(group_lag::members(&service.inventory), most);
    families.register(registry);
    omitted
}
