//! Declares the broker's metrics with their names, help texts and labels.

use std::sync::atomic::AtomicU64;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::unloaded::Figures;
use magnetar_broker_topic::{TopicStats, replication};
use magnetar_common::topic_name::TopicName;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::survey::Usage;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ClusterLabels {
    cluster: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NamespaceLabels {
    cluster: String,
    namespace: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct TopicLabels {
    cluster: String,
    namespace: String,
    topic: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct SubscriptionLabels {
    cluster: String,
    namespace: String,
    topic: String,
    subscription: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LinkLabels {
    cluster: String,
    namespace: String,
    topic: String,
    remote_cluster: String,
}

impl TopicLabels {
    fn new(cluster: &str, topic: &TopicName) -> Self {
        TopicLabels {
            cluster: cluster.to_owned(),
            namespace: topic.namespace().to_string(),
            topic: topic.to_string(),
        }
    }

    fn subscription(&self, name: &str) -> SubscriptionLabels {
        SubscriptionLabels {
            cluster: self.cluster.clone(),
            namespace: self.namespace.clone(),
            topic: self.topic.clone(),
            subscription: name.to_owned(),
        }
    }

    fn link(&self, remote_cluster: &str) -> LinkLabels {
        let TopicLabels { cluster, namespace, topic } = self.clone();
        LinkLabels { cluster, namespace, topic, remote_cluster: remote_cluster.to_owned() }
    }
}

type Topics = Family<TopicLabels, Gauge>;
type TopicCounters = Family<TopicLabels, Counter>;
type TopicRates = Family<TopicLabels, Rate>;
type Subscriptions = Family<SubscriptionLabels, Gauge>;
type SubscriptionRates = Family<SubscriptionLabels, Rate>;
type Links = Family<LinkLabels, Gauge<f64, AtomicU64>>;

/// A gauge that holds a per-second rate.
type Rate = Gauge<f64, AtomicU64>;

/// Declares the metrics and registers them under their names. A row is `field: type = "name", "help";`
macro_rules! families {
    ($( $(#[$doc:meta])* $field:ident: $type:ty = $name:literal, $help:literal; )*) => {
        /// The metric values of one scrape.
        #[derive(Default)]
        pub(super) struct Families {
            $( $(#[$doc])* $field: $type, )*
        }

        impl Families {
            pub(super) fn register(registry: &mut Registry) -> Self {
                let all = Self::default();
                $( registry.register($name, $help, all.$field.clone()); )*
                all
            }
        }
    };
}

families! {
    connections: Family<ClusterLabels, Gauge> = "pulsar_active_connections", "Open client connections";
    /// Total accepted connections. It is declared as a gauge because the encoder would append a second
    /// "_total" to a counter's name.
    connections_created: Family<ClusterLabels, Gauge> = "pulsar_connection_created_total_count", "Client connections accepted since the broker started";
    publish_buffer: Family<ClusterLabels, Gauge> = "magnetar_publish_buffer_bytes", "Bytes of messages that were received but are not yet durable";
    loaded: Family<ClusterLabels, Gauge> = "pulsar_broker_topics_count", "Topics loaded on this broker";
    owned: Family<ClusterLabels, Gauge> = "magnetar_broker_owned_topics", "Topics owned by this broker, whether loaded or not";
    all_storage: Family<ClusterLabels, Gauge> = "pulsar_broker_storage_size", "Bytes stored in the ledgers of this broker's topics, not counting replicas";
    all_backlog: Family<ClusterLabels, Gauge> = "pulsar_broker_msg_backlog", "Unacknowledged entries over all subscriptions on this broker";
    all_producers: Family<ClusterLabels, Gauge> = "pulsar_broker_producers_count", "Producers connected to this broker";
    all_consumers: Family<ClusterLabels, Gauge> = "pulsar_broker_consumers_count", "Consumers connected to this broker";
    all_rate_in: Family<ClusterLabels, Rate> = "pulsar_broker_rate_in", "Messages published per second on this broker";
    all_rate_out: Family<ClusterLabels, Rate> = "pulsar_broker_rate_out", "Messages delivered per second by this broker";
    throttled: Family<ClusterLabels, Gauge> = "magnetar_broker_throttled_topics", "Topics that are throttled by a rate limit";
    over_quota: Family<ClusterLabels, Gauge> = "magnetar_broker_topics_over_quota", "Topics whose producers are blocked by a backlog quota";
    backlog_age: Topics = "pulsar_storage_backlog_age_seconds", "Approximate age of the topic's oldest unacknowledged entry, in seconds";
    topics: Family<NamespaceLabels, Gauge> = "pulsar_topics_count", "Loaded topics of the namespace";
    subscriptions: Topics = "pulsar_subscriptions_count", "Subscriptions of the topic";
    producers: Topics = "pulsar_producers_count", "Producers connected to the topic";
    consumers: Topics = "pulsar_consumers_count", "Consumers connected to the topic";
    // The encoder adds "_total" to the names of counters.
    messages_in: TopicCounters = "pulsar_in_messages", "Messages published to the topic";
    bytes_in: TopicCounters = "pulsar_in_bytes", "Bytes published to the topic";
    messages_out: TopicCounters = "pulsar_out_messages", "Messages delivered from the topic";
    bytes_out: TopicCounters = "pulsar_out_bytes", "Bytes delivered from the topic";
    rate_in: TopicRates = "pulsar_rate_in", "Messages published per second";
    rate_out: TopicRates = "pulsar_rate_out", "Messages delivered per second";
    throughput_in: TopicRates = "pulsar_throughput_in", "Bytes published per second";
    throughput_out: TopicRates = "pulsar_throughput_out", "Bytes delivered per second";
    storage_logical: Topics = "pulsar_storage_logical_size", "Bytes stored in the topic's ledgers, not counting replicas";
    storage_backlog: Topics = "pulsar_storage_backlog_size", "Bytes that the topic's slowest subscription has not acknowledged";
    storage: Topics = "pulsar_storage_size", "Bytes stored in the topic's ledgers, not counting replicas";
    backlog: Topics = "pulsar_msg_backlog", "Unacknowledged entries over all subscriptions of the topic";
    subscription_backlog: Subscriptions = "pulsar_subscription_back_log", "Unacknowledged entries of the subscription";
    subscription_unacked: Subscriptions = "pulsar_subscription_unacked_messages", "Messages delivered to consumers but not yet acknowledged";
    subscription_delayed: Subscriptions = "pulsar_subscription_delayed", "Delayed messages whose delivery time has not been reached";
    subscription_blocked: Subscriptions = "pulsar_subscription_blocked_on_unacked_messages", "1 if delivery is blocked by the limit on unacknowledged messages, otherwise 0";
    subscription_consumers: Subscriptions = "pulsar_subscription_consumers_count", "Consumers connected to the subscription";
    subscription_acked: Subscriptions = "pulsar_subscription_last_acked_timestamp", "Time of the last acknowledgement, in milliseconds since the Unix epoch";
    subscription_rate_out: SubscriptionRates = "pulsar_subscription_msg_rate_out", "Messages delivered per second";
    subscription_throughput_out: SubscriptionRates = "pulsar_subscription_msg_throughput_out", "Bytes delivered per second";
    subscription_rate_redeliver: SubscriptionRates = "pulsar_subscription_msg_rate_redeliver", "Messages redelivered per second";
    link_backlog: Links = "pulsar_replication_backlog", "Entries that the remote cluster has not confirmed";
    link_delay: Links = "pulsar_replication_delay_in_seconds", "Age of the entry that is being replicated, or 0 without a backlog";
    link_rate_in: Links = "pulsar_replication_rate_in", "Messages received from the remote cluster per second";
    link_rate_out: Links = "pulsar_replication_rate_out", "Messages read for the remote cluster per second";
    link_rate_expired: Links = "pulsar_replication_rate_expired", "Messages per second that expire before they are replicated";
    link_throughput_in: Links = "pulsar_replication_throughput_in", "Bytes received from the remote cluster per second";
    link_throughput_out: Links = "pulsar_replication_throughput_out", "Bytes read for the remote cluster per second";
}

fn number(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn count(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}

impl Families {
    pub(super) fn broker(&self, service: &BrokerService, topics: usize, total: &Usage) {
        let labels = ClusterLabels { cluster: service.config.cluster.clone() };
        self.connections.get_or_create(&labels).set(count(service.connections.count()));
        self.connections_created.get_or_create(&labels).set(number(service.connections.accepted()));
        self.publish_buffer.get_or_create(&labels).set(count(service.messaging.publish_budget.used()));
        self.loaded.get_or_create(&labels).set(count(topics));
        self.owned.get_or_create(&labels).set(number(total.topics));
        self.all_storage.get_or_create(&labels).set(number(total.storage_size));
        self.all_backlog.get_or_create(&labels).set(number(total.msg_backlog));
        self.all_producers.get_or_create(&labels).set(number(total.producers));
        self.all_consumers.get_or_create(&labels).set(number(total.consumers));
        self.all_rate_in.get_or_create(&labels).set(total.msg_rate_in);
        self.all_rate_out.get_or_create(&labels).set(total.msg_rate_out);
        self.throttled.get_or_create(&labels).set(number(total.throttled));
        self.over_quota.get_or_create(&labels).set(number(total.over_quota));
    }

    pub(super) fn backlog(&self, cluster: &str, topic: &TopicName, backlog: u64) {
        self.backlog.get_or_create(&TopicLabels::new(cluster, topic)).set(number(backlog));
    }

    pub(super) fn age(&self, cluster: &str, topic: &TopicName, usage: &Usage) {
        self.backlog_age
            .get_or_create(&TopicLabels::new(cluster, topic))
            .set(number(usage.backlog_age_seconds));
    }

    /// Records a topic's metrics for `/metrics/summary`, without per-subscription metrics.
    pub(super) fn summarized(&self, cluster: &str, topic: &TopicName, usage: &Usage) {
        let labels = TopicLabels::new(cluster, topic);
        self.storage.get_or_create(&labels).set(number(usage.storage_size));
        self.backlog.get_or_create(&labels).set(number(usage.msg_backlog));
        self.consumers.get_or_create(&labels).set(number(usage.consumers));
        self.rate_in.get_or_create(&labels).set(usage.msg_rate_in);
        self.rate_out.get_or_create(&labels).set(usage.msg_rate_out);
        self.age(cluster, topic, usage);
    }

    /// Records the metrics of one subscription for `/metrics/summary`. `stats` is `None` if its topic is not loaded.
    pub(super) fn summarized_subscription(
        &self,
        cluster: &str,
        topic: &TopicName,
        name: &str,
        backlog: u64,
        stats: Option<&TopicStats>,
    ) {
        let of_topic = TopicLabels::new(cluster, topic);
        let labels = of_topic.subscription(name);
        let subscription = stats.and_then(|stats| stats.subscriptions.get(name));
        let unacked = subscription.map_or(0, |subscription| subscription.unacked_messages);
        let consumers = subscription.map_or(0, |subscription| subscription.consumers.len());
        self.subscription_backlog.get_or_create(&labels).set(number(backlog));
        self.subscription_unacked.get_or_create(&labels).set(number(unacked));
        self.subscription_consumers.get_or_create(&labels).set(count(consumers));
        let Some(remote) = name.strip_prefix(replication::PREFIX) else { return };
        if let Some(link) = stats.and_then(|stats| stats.replication.get(remote)) {
            self.link(&of_topic.link(remote), link);
        } else {
            self.link_backlog.get_or_create(&of_topic.link(remote)).set(backlog as f64);
        }
    }

    /// Records the last known metrics of a topic that is not loaded.
    pub(super) fn unloaded(&self, cluster: &str, topic: &TopicName, figures: &Figures) {
        let labels = TopicLabels::new(cluster, topic);
        self.subscriptions.get_or_create(&labels).set(count(figures.subscriptions.len()));
        self.storage.get_or_create(&labels).set(number(figures.storage_bytes));
        self.storage_logical.get_or_create(&labels).set(number(figures.storage_bytes));
        self.storage_backlog.get_or_create(&labels).set(number(figures.backlog_bytes));
        let backlog = figures.subscriptions.iter().map(|subscription| subscription.backlog).sum();
        self.backlog.get_or_create(&labels).set(number(backlog));
        for subscription in &figures.subscriptions {
            if let Some(remote) = subscription.name.strip_prefix(replication::PREFIX) {
                self.link_backlog.get_or_create(&labels.link(remote)).set(subscription.backlog as f64);
            }
            let labels = labels.subscription(&subscription.name);
            self.subscription_backlog.get_or_create(&labels).set(number(subscription.backlog));
            self.subscription_consumers.get_or_create(&labels).set(0);
        }
    }

    pub(super) fn topic(&self, cluster: &str, topic: &TopicName, stats: &TopicStats) {
        let cluster = cluster.to_owned();
        let namespace = topic.namespace().to_string();
        let in_namespace = NamespaceLabels { cluster: cluster.clone(), namespace: namespace.clone() };
        self.topics.get_or_create(&in_namespace).inc();
        let labels = TopicLabels { cluster, namespace, topic: topic.to_string() };
        self.subscriptions.get_or_create(&labels).set(count(stats.subscriptions.len()));
        self.producers.get_or_create(&labels).set(count(stats.publishers.len()));
        let consumers = stats.subscriptions.values().map(|subscription| subscription.consumers.len()).sum();
        self.consumers.get_or_create(&labels).set(count(consumers));
        self.messages_in.get_or_create(&labels).inc_by(stats.msg_in_counter);
        self.bytes_in.get_or_create(&labels).inc_by(stats.bytes_in_counter);
        self.messages_out.get_or_create(&labels).inc_by(stats.msg_out_counter);
        self.bytes_out.get_or_create(&labels).inc_by(stats.bytes_out_counter);
        self.rate_in.get_or_create(&labels).set(stats.msg_rate_in);
        self.rate_out.get_or_create(&labels).set(stats.msg_rate_out);
        self.throughput_in.get_or_create(&labels).set(stats.msg_throughput_in);
        self.throughput_out.get_or_create(&labels).set(stats.msg_throughput_out);
        self.storage.get_or_create(&labels).set(number(stats.storage_size));
        self.storage_logical.get_or_create(&labels).set(number(stats.storage_size));
        self.storage_backlog.get_or_create(&labels).set(number(stats.backlog_size));
        let backlog = stats.subscriptions.values().map(|subscription| subscription.msg_backlog).sum();
        self.backlog.get_or_create(&labels).set(number(backlog));
        for (name, subscription) in &stats.subscriptions {
            let labels = labels.subscription(name);
            self.subscription_backlog.get_or_create(&labels).set(number(subscription.msg_backlog));
            self.subscription_unacked.get_or_create(&labels).set(number(subscription.unacked_messages));
            self.subscription_delayed.get_or_create(&labels).set(number(subscription.msg_delayed));
            let blocked = subscription.blocked_subscription_on_unacked_msgs;
            self.subscription_blocked.get_or_create(&labels).set(i64::from(blocked));
            self.subscription_consumers.get_or_create(&labels).set(count(subscription.consumers.len()));
            self.subscription_acked.get_or_create(&labels).set(number(subscription.last_acked_timestamp));
            self.subscription_rate_out.get_or_create(&labels).set(subscription.msg_rate_out);
            self.subscription_throughput_out.get_or_create(&labels).set(subscription.msg_throughput_out);
            self.subscription_rate_redeliver.get_or_create(&labels).set(subscription.msg_rate_redeliver);
        }
        for (remote, link) in &stats.replication {
            self.link(&labels.link(remote), link);
        }
    }

    fn link(&self, labels: &LinkLabels, stats: &serde_json::Value) {
        for (family, field) in [
            (&self.link_backlog, "replicationBacklog"),
            (&self.link_delay, "replicationDelayInSeconds"),
            (&self.link_rate_in, "msgRateIn"),
            (&self.link_rate_out, "msgRateOut"),
            (&self.link_rate_expired, "msgRateExpired"),
            (&self.link_throughput_in, "msgThroughputIn"),
            (&self.link_throughput_out, "msgThroughputOut"),
        ] {
            family.get_or_create(labels).set(stats[field].as_f64().unwrap_or_default());
        }
    }
}
