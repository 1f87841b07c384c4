//! Migrates a regular topic to a scalable topic (PIP-475). The topic, or each of its partitions, becomes a
//! sealed segment. No message is copied.
//!
//! A single write commits the migration: the scalable topic's first record already lists the change as
//! pending.

use std::sync::Arc;

use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_metadata::records::topic_routing_key;
use magnetar_broker_metadata::scalable::{Layout, Properties, Record, Subscriptions};
use magnetar_broker_topic::is_internal_cursor;
use magnetar_common::topic_name::TopicName;
use serde::Deserialize;
use serde_json::Value;

use super::Scalable;
use super::control::Control;
use super::orders::{Order, Start, order_all};

/// The property by which Pulsar's V5 client marks its producers and queue consumers on a regular topic.
const V5_CLIENT_PROPERTY: &str = "__pulsar.v5.managed";

/// The parts of a topic's statistics that a migration needs.
#[derive(Deserialize)]
struct Stats {
    publishers: Vec<Client>,
    subscriptions: std::collections::BTreeMap<String, Subscription>,
    kafka: Option<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    is_durable: bool,
    subscription_properties: Properties,
    consumers: Vec<Client>,
}

#[derive(Deserialize)]
struct Client {
    metadata: Properties,
}

pub(super) async fn migrate(
    service: &Arc<BrokerService>,
    topic: &TopicName,
    force: bool,
) -> Result<(), CallError> {
    let store = &service.store;
    let regular = topic.whole();
    let now_ms = service.clock.unix_ms();
    if store.scalable(topic).await?.is_some() {
        return Err(StoreError::Exists(format!("scalable topic {topic}")).into());
    }
    let partitioned = store.partitions(&regular).await?.filter(|record| !record.deleted);
    if partitioned.is_none() && !store.topic_exists(&regular).await? {
        return Err(LoadError::NotFound(regular).into());
    }
    // A record on a lease describes a queue in memory, which does not use the topic of its name.
    let queue_key = topic_routing_key(&regular);
    let queue = service.metadata.get(&queue_key).await.map_err(StoreError::from)?;
    if queue.is_some_and(|record| record.lease.is_none()) {
        let reason = format!(
            "cannot migrate {regular}: it holds an AMQP queue or stream, and AMQP clients do not support \
             scalable topics"
        );
        return Err(StoreError::Invalid(reason).into());
    }
    let partitioned = partitioned.unwrap_or_default();
    let layout = Layout::of_regular(partitioned.partitions, now_ms);
    let change = layout.migration().map_err(StoreError::from)?;
    store.check_room(topic.namespace(), change.children.len() as u32).await?;
    // Unused partitions are created now, because they cannot be auto-created once the partitioned topic's
    // record is gone.
    let open = Order::Open { subscriptions: Subscriptions::new(), start: Start::Earliest, writable: false };
    order_all::<()>(service, layout.names(topic), &open).await?;
    let stats: Vec<Stats> = order_all(service, layout.names(topic), &Order::Stats).await?;
    if stats.iter().any(|stats| stats.kafka.is_some()) {
        return Err(StoreError::Invalid(format!(
            "cannot migrate {regular}: Kafka or RocketMQ clients have used it, and they do not support \
             scalable topics"
        ))
        .into());
    }
    let classic = stats.iter().map(|stats| classic_clients(service, topic, stats)).sum::<usize>();
    if classic > 0 && !force {
        let reason = format!(
            "{regular} has {classic} producers or consumers that do not support scalable topics; move them \
             to the V5 client, or use --force"
        );
        return Err(StoreError::Invalid(reason).into());
    }
    let mut record = Record::new(layout, partitioned.properties.unwrap_or_default(), now_ms);
    let subscriptions = stats.into_iter().flat_map(|stats| stats.subscriptions);
    let durable = subscriptions.filter(|(name, stats)| stats.is_durable && !is_internal_cursor(name));
    record.subscriptions = durable.map(|(name, stats)| (name, stats.subscription_properties)).collect();
    record.pending = Some(change);
    store.create_scalable(topic, &record).await?;
    Control::take(service, topic).await.map(drop)
}

/// Counts the connected producers and consumers that do not use the V5 client. Stream consumers lack the V5
/// property, but are recognized as members of a group on this broker. Readers are not counted, because their
/// client cannot be identified.
fn classic_clients(service: &Arc<BrokerService>, topic: &TopicName, stats: &Stats) -> usize {
    let subscriptions = stats.subscriptions.iter();
    let unknown = subscriptions
        .filter(|(name, of)| of.is_durable && !Scalable::of(service).groups.streams(topic, name));
    let clients = unknown.flat_map(|(_, subscription)| &subscription.consumers).chain(&stats.publishers);
    clients.filter(|client| !client.metadata.contains_key(V5_CLIENT_PROPERTY)).count()
}
