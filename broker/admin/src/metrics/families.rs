//! Declares the metrics of the broker and of its topics, with their names, help texts and labels.

use std::fmt;

use magnetar_broker_core::service::BrokerService;
use magnetar_broker_maintenance::unloaded::Figures;
use magnetar_broker_topic::{SubscriptionStats, TopicStats, replication};
use magnetar_common::topic_name::TopicName;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;

use super::series::{Kind, Labels, Series};
use crate::survey::Usage;

/// The label value of a sum over objects that have no series of their own. It is no topic's or namespace's name.
pub(super) const OTHER: &str = "(other)";
pub(super) const BACKLOG_AGE: &str = "pulsar_storage_backlog_age_seconds";

/// Declares the metrics. A row is `field: kind = "name", "help";`
macro_rules! families {
    ($( $(#[$doc:meta])* $field:ident: $kind:ident = $name:expr, $help:literal; )*) => {
        /// The metric values of one scrape. Each object must be recorded only once.
        pub(super) struct Families {
            cluster: Labels,
            $( $(#[$doc])* $field: Series, )*
        }

        impl Families {
            pub(super) fn new(cluster: &str) -> Self {
                Families {
                    cluster: Labels::of_cluster(cluster),
                    $( $field: Series::new(Kind::$kind, $name, $help), )*
                }
            }

            /// Returns the text of a scrape with these metrics and those of the registry.
            pub(super) fn render(&self, registry: &Registry) -> Result<String, fmt::Error> {
                let mut text = String::new();
                $( self.$field.write_to(&mut text); )*
                encode(&mut text, registry)?;
                Ok(text)
            }
        }
    };
}

families! {
    connections: Gauge = "pulsar_active_connections", "Open client connections";
    /// Total accepted connections. It is declared as a gauge because a counter's name would get a second
    /// "_total".
    connections_created: Gauge = "pulsar_connection_created_total_count", "Client connections accepted since the broker started";
    publish_buffer: Gauge = "magnetar_publish_buffer_bytes", "Bytes of messages that were received but are not yet durable";
    loaded: Gauge = "pulsar_broker_topics_count", "Topics loaded on this broker";
    owned: Gauge = "magnetar_broker_owned_topics", "Topics owned by this broker, whether loaded or not";
    all_storage: Gauge = "pulsar_broker_storage_size", "Bytes stored in the ledgers of this broker's topics, not counting replicas";
    all_backlog: Gauge = "pulsar_broker_msg_backlog", "Unacknowledged entries over all subscriptions on this broker";
    all_producers: Gauge = "pulsar_broker_producers_count", "Producers connected to this broker";
    all_consumers: Gauge = "pulsar_broker_consumers_count", "Consumers connected to this broker";
    all_rate_in: Gauge = "pulsar_broker_rate_in", "Messages published per second on this broker";
    all_rate_out: Gauge = "pulsar_broker_rate_out", "Messages delivered per second by this broker";
    throttled: Gauge = "magnetar_broker_throttled_topics", "Topics that are throttled by a rate limit";
    over_quota: Gauge = "magnetar_broker_topics_over_quota", "Topics whose producers are blocked by a backlog quota";
    backlog_age: Gauge = BACKLOG_AGE, "Approximate age of the topic's oldest unacknowledged entry, in seconds";
    topics: Gauge = "pulsar_topics_count", "Loaded topics of the namespace";
    subscriptions: Gauge = "pulsar_subscriptions_count", "Subscriptions of the topic";
    producers: Gauge = "pulsar_producers_count", "Producers connected to the topic";
    consumers: Gauge = "pulsar_consumers_count", "Consumers connected to the topic";
    messages_in: Counter = "pulsar_in_messages", "Messages published to the topic";
    bytes_in: Counter = "pulsar_in_bytes", "Bytes published to the topic";
    messages_out: Counter = "pulsar_out_messages", "Messages delivered from the topic";
    bytes_out: Counter = "pulsar_out_bytes", "Bytes delivered from the topic";
    rate_in: Gauge = "pulsar_rate_in", "Messages published per second";
    rate_out: Gauge = "pulsar_rate_out", "Messages delivered per second";
    throughput_in: Gauge = "pulsar_throughput_in", "Bytes published per second";
    throughput_out: Gauge = "pulsar_throughput_out", "Bytes delivered per second";
    storage_logical: Gauge = "pulsar_storage_logical_size", "Bytes stored in the topic's ledgers, not counting replicas";
    storage_backlog: Gauge = "pulsar_storage_backlog_size", "Bytes that the topic's slowest subscription has not acknowledged";
    storage: Gauge = "pulsar_storage_size", "Bytes stored in the topic's ledgers, not counting replicas";
    backlog: Gauge = "pulsar_msg_backlog", "Unacknowledged entries over all subscriptions of the topic";
    subscription_backlog: Gauge = "pulsar_subscription_back_log", "Unacknowledged entries of the subscription";
    subscription_unacked: Gauge = "pulsar_subscription_unacked_messages", "Messages delivered to consumers but not yet acknowledged";
    subscription_delayed: Gauge = "pulsar_subscription_delayed", "Delayed messages whose delivery time has not been reached";
    subscription_blocked: Gauge = "pulsar_subscription_blocked_on_unacked_messages", "1 if delivery is blocked by the limit on unacknowledged messages, otherwise 0";
    subscription_consumers: Gauge = "pulsar_subscription_consumers_count", "Consumers connected to the subscription";
    subscription_acked: Gauge = "pulsar_subscription_last_acked_timestamp", "Time of the last acknowledgement, in milliseconds since the Unix epoch";
    subscription_rate_out: Gauge = "pulsar_subscription_msg_rate_out", "Messages delivered per second";
    subscription_throughput_out: Gauge = "pulsar_subscription_msg_throughput_out", "Bytes delivered per second";
    subscription_rate_redeliver: Gauge = "pulsar_subscription_msg_rate_redeliver", "Messages redelivered per second";
    link_backlog: Gauge = "pulsar_replication_backlog", "Entries that the remote cluster has not confirmed";
    link_delay: Gauge = "pulsar_replication_delay_in_seconds", "Age of the entry that is being replicated, or 0 without a backlog";
    link_rate_in: Gauge = "pulsar_replication_rate_in", "Messages received from the remote cluster per second";
    link_rate_out: Gauge = "pulsar_replication_rate_out", "Messages read for the remote cluster per second";
    link_rate_expired: Gauge = "pulsar_replication_rate_expired", "Messages per second that expire before they are replicated";
    link_throughput_in: Gauge = "pulsar_replication_throughput_in", "Bytes received from the remote cluster per second";
    link_throughput_out: Gauge = "pulsar_replication_throughput_out", "Bytes read for the remote cluster per second";
}

impl Families {
    fn labels(&self, topic: &TopicName) -> Labels {
        self.cluster.with("namespace", topic.namespace().as_str()).with("topic", topic.as_str())
    }

    fn other_labels(&self, namespace: &str) -> Labels {
        self.cluster.with("namespace", namespace).with("topic", OTHER)
    }

    pub(super) fn broker(&mut self, service: &BrokerService, loaded: u64, total: &Usage) {
        let labels = &self.cluster;
        self.connections.add(labels, service.connections.count());
        self.connections_created.add(labels, service.connections.accepted());
        self.publish_buffer.add(labels, service.messaging.publish_budget.used());
        self.loaded.add(labels, loaded);
        self.owned.add(labels, total.topics);
        self.all_storage.add(labels, total.storage_size);
        self.all_backlog.add(labels, total.msg_backlog);
        self.all_producers.add(labels, total.producers);
        self.all_consumers.add(labels, total.consumers);
        self.all_rate_in.add(labels, total.msg_rate_in);
        self.all_rate_out.add(labels, total.msg_rate_out);
        self.throttled.add(labels, total.throttled);
        self.over_quota.add(labels, total.over_quota);
    }

    pub(super) fn namespace(&mut self, namespace: &str, loaded: u64) {
        self.topics.add(&self.cluster.with("namespace", namespace), loaded);
    }

    pub(super) fn backlog(&mut self, topic: &TopicName, backlog: u64) {
        let labels = self.labels(topic);
        self.backlog.add(&labels, backlog);
    }

    pub(super) fn age(&mut self, topic: &TopicName, usage: &Usage) {
        let labels = self.labels(topic);
        self.backlog_age.add(&labels, usage.backlog_age_seconds);
    }

    /// Records a topic's metrics for `/metrics/summary`, without per-subscription metrics.
    pub(super) fn summarized(&mut self, topic: &TopicName, usage: &Usage) {
        let labels = self.labels(topic);
        self.usage(&labels, usage);
    }

    /// Records the sums over a namespace's topics that are not named. They have no counters, which would jump whenever a
    /// topic joins or leaves the named ones.
    pub(super) fn other_topics(&mut self, namespace: &str, usage: &Usage, subscriptions: u64) {
        let labels = self.other_labels(namespace);
        self.usage(&labels, usage);
        self.storage_logical.add(&labels, usage.storage_size);
        self.producers.add(&labels, usage.producers);
        self.subscriptions.add(&labels, subscriptions);
    }

    /// Records the backlog of a namespace's subscriptions that are not named.
    pub(super) fn other_subscriptions(&mut self, namespace: &str, backlog: u64) {
        let labels = self.other_labels(namespace).with("subscription", OTHER);
        self.subscription_backlog.add(&labels, backlog);
    }

    fn usage(&mut self, labels: &Labels, usage: &Usage) {
        self.storage.add(labels, usage.storage_size);
        self.backlog.add(labels, usage.msg_backlog);
        self.consumers.add(labels, usage.consumers);
        self.rate_in.add(labels, usage.msg_rate_in);
        self.rate_out.add(labels, usage.msg_rate_out);
        self.backlog_age.add(labels, usage.backlog_age_seconds);
    }

    /// Records the metrics of one subscription for `/metrics/summary`. `stats` is `None` if its topic is not loaded.
    pub(super) fn summarized_subscription(
        &mut self,
        topic: &TopicName,
        name: &str,
        backlog: u64,
        stats: Option<&TopicStats>,
    ) {
        let of_topic = self.labels(topic);
        let labels = of_topic.with("subscription", name);
        let subscription = stats.and_then(|stats| stats.subscriptions.get(name));
        let unacked = subscription.map_or(0, |subscription| subscription.unacked_messages);
        let consumers = subscription.map_or(0, |subscription| subscription.consumers.len());
        self.subscription_backlog.add(&labels, backlog);
        self.subscription_unacked.add(&labels, unacked);
        self.subscription_consumers.add(&labels, consumers);
        let Some(remote) = name.strip_prefix(replication::PREFIX) else { return };
        let labels = of_topic.with("remote_cluster", remote);
        if let Some(link) = stats.and_then(|stats| stats.replication.get(remote)) {
            self.link(&labels, link);
        } else {
            self.link_backlog.add(&labels, backlog as f64);
        }
    }

    /// Records the last known metrics of a topic that is not loaded, without its backlog and its subscriptions.
    pub(super) fn unloaded(&mut self, topic: &TopicName, figures: &Figures) {
        let labels = self.labels(topic);
        self.subscriptions.add(&labels, figures.subscriptions.len());
        self.storage.add(&labels, figures.storage_bytes);
        self.storage_logical.add(&labels, figures.storage_bytes);
        self.storage_backlog.add(&labels, figures.backlog_bytes);
        for subscription in &figures.subscriptions {
            if let Some(remote) = subscription.name.strip_prefix(replication::PREFIX) {
                self.link_backlog.add(&labels.with("remote_cluster", remote), subscription.backlog as f64);
            }
        }
    }

    /// Records the metrics of a loaded topic, without its backlog and its subscriptions.
    pub(super) fn topic(&mut self, topic: &TopicName, stats: &TopicStats) {
        let labels = self.labels(topic);
        let consumers: usize =
            stats.subscriptions.values().map(|subscription| subscription.consumers.len()).sum();
        self.subscriptions.add(&labels, stats.subscriptions.len());
        self.producers.add(&labels, stats.publishers.len());
        self.consumers.add(&labels, consumers);
        self.messages_in.add(&labels, stats.msg_in_counter);
        self.bytes_in.add(&labels, stats.bytes_in_counter);
        self.messages_out.add(&labels, stats.msg_out_counter);
        self.bytes_out.add(&labels, stats.bytes_out_counter);
        self.rate_in.add(&labels, stats.msg_rate_in);
        self.rate_out.add(&labels, stats.msg_rate_out);
        self.throughput_in.add(&labels, stats.msg_throughput_in);
        self.throughput_out.add(&labels, stats.msg_throughput_out);
        self.storage.add(&labels, stats.storage_size);
        self.storage_logical.add(&labels, stats.storage_size);
        self.storage_backlog.add(&labels, stats.backlog_size);
        for (remote, link) in &stats.replication {
            self.link(&labels.with("remote_cluster", remote), link);
        }
    }

    /// Records the metrics of one subscription. `stats` is `None` if its topic is not loaded.
    pub(super) fn subscription(
        &mut self,
        topic: &TopicName,
        name: &str,
        backlog: u64,
        stats: Option<&SubscriptionStats>,
    ) {
        let labels = self.labels(topic).with("subscription", name);
        self.subscription_backlog.add(&labels, backlog);
        self.subscription_consumers.add(&labels, stats.map_or(0, |stats| stats.consumers.len()));
        let Some(stats) = stats else { return };
        self.subscription_unacked.add(&labels, stats.unacked_messages);
        self.subscription_delayed.add(&labels, stats.msg_delayed);
        self.subscription_blocked.add(&labels, u8::from(stats.blocked_subscription_on_unacked_msgs));
        self.subscription_acked.add(&labels, stats.last_acked_timestamp);
        self.subscription_rate_out.add(&labels, stats.msg_rate_out);
        self.subscription_throughput_out.add(&labels, stats.msg_throughput_out);
        self.subscription_rate_redeliver.add(&labels, stats.msg_rate_redeliver);
    }

    fn link(&mut self, labels: &Labels, stats: &serde_json::Value) {
        for (series, field) in [
            (&mut self.link_backlog, "replicationBacklog"),
            (&mut self.link_delay, "replicationDelayInSeconds"),
            (&mut self.link_rate_in, "msgRateIn"),
            (&mut self.link_rate_out, "msgRateOut"),
            (&mut self.link_rate_expired, "msgRateExpired"),
            (&mut self.link_throughput_in, "msgThroughputIn"),
            (&mut self.link_throughput_out, "msgThroughputOut"),
        ] {
            series.add(labels, stats[field].as_f64().unwrap_or_default());
        }
    }
}
