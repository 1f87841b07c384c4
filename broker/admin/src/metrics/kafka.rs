//! Exports the offsets of Kafka topics and groups under kafka_exporter's metric names. Lag is the difference
//! between two of these metrics, which different brokers may report.

use futures::future::OptionFuture;
use magnetar_broker_core::service::BrokerService;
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
struct OffsetLabels {
    namespace: String,
    consumergroup: String,
    topic: String,
    partition: i32,
}

/// Registers the offset metrics of the loaded topics and of the groups that this broker coordinates.
pub(super) async fn register(
    registry: &mut Registry,
    service: &BrokerService,
    topics: &[(TopicName, TopicStats)],
) {
    let [oldest, current] = [(); 2].map(|()| Family::<PartitionLabels, Gauge>::default());
    for (topic, stats) in topics.iter().filter_map(|(topic, stats)| Some((topic, stats.kafka?))) {
        let labels = PartitionLabels {
            topic: topic.without_partition().to_string(),
            partition: topic.partition().unwrap_or(0),
        };
        oldest.get_or_create(&labels).set(stats.start_offset.cast_signed());
        current.get_or_create(&labels).set(stats.end_offset.cast_signed());
    }
    let (members, committed) =
        (Family::<GroupLabels, Gauge>::default(), Family::<OffsetLabels, Gauge>::default());
    let groups =
        OptionFuture::from(service.groups_of("kafka").map(|groups| groups.in_memory(super::STATS_TIMEOUT)));
    for group in groups.await.unwrap_or_default() {
        let namespace = group.namespace.to_string();
        let consumergroup = group.name;
        for ((topic, partition), offset) in group.offsets {
            let labels = OffsetLabels {
                namespace: namespace.clone(),
                consumergroup: consumergroup.clone(),
                topic: topic.to_string(),
                partition,
            };
            committed.get_or_create(&labels).set(offset);
        }
        members.get_or_create(&GroupLabels { namespace, consumergroup }).set(group.members as i64);
    }
    registry.register("kafka_topic_partition_oldest_offset", "Oldest stored offset of the partition", oldest);
    registry.register(
        "kafka_topic_partition_current_offset",
        "Offset that the partition's next record will get",
        current,
    );
    registry.register("kafka_consumergroup_members", "Number of members of the consumer group", members);
    registry.register(
        "kafka_consumergroup_current_offset",
        "Offset that the consumer group has committed for the partition",
        committed,
    );
}
