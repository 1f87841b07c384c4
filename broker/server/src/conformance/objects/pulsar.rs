//! Creates the objects of Pulsar's binary protocol.

use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::{self, command_subscribe::SubType};

use super::{SUBSCRIPTIONS_PER_TOPIC, name, topic_name};
use crate::conformance::driver::{Failure, Outcome};
use crate::conformance::pulsar::Pulsar;
use crate::conformance::site::ACME;
use crate::conformance::tenants::EXPIRY_SECONDS;

/// Returns the id of a producer or a consumer. The driver itself uses id 0.
fn id(number: usize) -> u64 {
    number as u64 + 1
}

async fn open_producer(client: &mut Pulsar, number: usize, topic: &str) -> Outcome {
    let topic = format!("persistent://{topic}");
    client.call(api::CommandProducer { topic, producer_id: id(number), ..Default::default() }).await
}

async fn subscribe(client: &mut Pulsar, number: usize, topic: &str, subscription: String) -> Outcome {
    let request = api::CommandSubscribe {
        topic: format!("persistent://{topic}"),
        subscription,
        sub_type: SubType::Shared.into(),
        consumer_id: id(number),
        ..Default::default()
    };
    client.call(request).await
}

pub(super) async fn producer(client: &mut Pulsar, number: usize) -> Outcome {
    open_producer(client, number, &topic_name(number / 100)).await
}

pub(super) async fn topic(client: &mut Pulsar, number: usize) -> Outcome {
    open_producer(client, number, &topic_name(number)).await
}

pub(super) async fn consumer(client: &mut Pulsar, number: usize) -> Outcome {
    subscribe(client, number, ACME, name(number / 100)).await
}

pub(super) async fn subscription(client: &mut Pulsar, number: usize) -> Outcome {
    subscribe(client, number, &topic_name(number / SUBSCRIPTIONS_PER_TOPIC), name(number)).await?;
    client.call(api::CommandCloseConsumer { consumer_id: id(number), ..Default::default() }).await
}

/// Returns a kilobyte of properties, in so many parts that they take far more memory.
fn properties() -> Vec<api::KeyValue> {
    (0..200).map(|number| api::KeyValue { key: number.to_string(), value: "v".into() }).collect()
}

pub(super) async fn large_producer(client: &mut Pulsar, number: usize) -> Outcome {
    let request = api::CommandProducer {
        topic: format!("persistent://{}", topic_name(number / 100)),
        producer_id: id(number),
        metadata: properties(),
        ..Default::default()
    };
    client.call(request).await
}

pub(super) async fn large_consumer(client: &mut Pulsar, number: usize) -> Outcome {
    let request = api::CommandSubscribe {
        topic: format!("persistent://{ACME}"),
        subscription: name(number / 100),
        sub_type: SubType::Shared.into(),
        consumer_id: id(number),
        metadata: properties(),
        ..Default::default()
    };
    client.call(request).await
}

/// Creates a subscription with a name of nearly the greatest length.
pub(super) async fn large_subscription(client: &mut Pulsar, number: usize) -> Outcome {
    subscribe(client, number, &topic_name(number / SUBSCRIPTIONS_PER_TOPIC), format!("{number:01000}"))
        .await?;
    client.call(api::CommandCloseConsumer { consumer_id: id(number), ..Default::default() }).await
}

/// Adds a version of 20 KB to the schema of a topic.
pub(super) async fn schema(client: &mut Pulsar, number: usize) -> Outcome {
    let properties = vec![api::KeyValue { key: name(number), value: "x".repeat(20_000) }];
    let definition = format!(
        r#"{{"type":"record","name":"R","fields":[{{"name":"f{number}","type":"int","default":0}}]}}"#
    );
    let schema = api::Schema {
        r#type: api::schema::Type::Avro.into(),
        schema_data: definition.into(),
        properties,
        ..Default::default()
    };
    if number.is_multiple_of(20) {
        topic(client, number / 20).await?;
    }
    let topic = format!("persistent://{}", topic_name(number / 20));
    client.send(api::CommandGetOrCreateSchema { topic, schema, ..Default::default() });
    match client.next().await?.command {
        Command::GetOrCreateSchemaResponse(response) if response.error_code.is_none() => Ok(()),
        other => Err(unexpected(&other)),
    }
}

/// Classifies a response that has an error field of its own.
fn unexpected(response: &Command) -> Failure {
    let printed = format!("{response:?}");
    Failure::Other(printed.clone()).unless_exhausted(&printed)
}

pub(super) async fn scalable_lookup(client: &mut Pulsar, number: usize) -> Outcome {
    let topic = "topic://acme/shop/scalable".into();
    client.send(api::CommandScalableTopicLookup {
        session_id: id(number),
        topic,
        create_if_missing: Some(true),
    });
    match client.next().await?.command {
        Command::ScalableTopicUpdate(update) if update.error.is_none() => Ok(()),
        other => Err(unexpected(&other)),
    }
}

pub(super) async fn scalable_watcher(client: &mut Pulsar, number: usize) -> Outcome {
    client.send(api::CommandWatchScalableTopics {
        watch_id: id(number),
        namespace: "acme/shop".into(),
        ..Default::default()
    });
    match client.next().await?.command {
        Command::WatchScalableTopicsUpdate(update) if update.error.is_none() => Ok(()),
        other => Err(unexpected(&other)),
    }
}

/// Joins a consumer group of a scalable topic. Each group has two members, whose names have nearly the greatest length.
pub(super) async fn scalable_member(client: &mut Pulsar, number: usize) -> Outcome {
    if number.is_multiple_of(1_000) {
        scalable_lookup(client, number).await?;
    }
    client.send(api::CommandScalableTopicSubscribe {
        topic: "topic://acme/shop/scalable".into(),
        subscription: format!("{:01000}", number / 2),
        consumer_name: format!("{number:01000}"),
        consumer_id: id(number),
        ..Default::default()
    });
    loop {
        match client.next().await?.command {
            Command::ScalableTopicAssignmentUpdate(_) | Command::ScalableTopicUpdate(_) => {}
            Command::ScalableTopicSubscribeResponse(response) if response.error.is_none() => return Ok(()),
            other => return Err(unexpected(&other)),
        }
    }
}

pub(super) async fn topic_watcher(client: &mut Pulsar, number: usize) -> Outcome {
    watch(client, number, ".*").await
}

/// Opens a watcher whose pattern compiles to about half a megabyte.
pub(super) async fn costly_topic_watcher(client: &mut Pulsar, number: usize) -> Outcome {
    watch(client, number, r"\w{10}").await
}

async fn watch(client: &mut Pulsar, number: usize, pattern: &str) -> Outcome {
    let request = api::CommandWatchTopicList {
        watcher_id: id(number),
        namespace: "acme/shop".into(),
        topics_pattern: format!("persistent://acme/shop/{pattern}"),
        ..Default::default()
    };
    client.call(request).await
}

/// Begins a transaction at the first coordinator, and returns its number.
pub(crate) async fn begin(client: &mut Pulsar) -> Outcome<Option<u64>> {
    client.send(api::CommandNewTxn { txn_ttl_millis: Some(EXPIRY_SECONDS * 1_000), ..Default::default() });
    match client.next().await?.command {
        Command::NewTxnResponse(response) => Ok(response.txnid_least_bits),
        other => panic!("the response to NEW_TXN is {other:?}"),
    }
}

/// Begins a transaction with many participants.
pub(crate) async fn transaction(client: &mut Pulsar, _: usize) -> Outcome {
    let txnid_least_bits = begin(client).await?;
    let partitions = (0..50).map(|number| format!("persistent://{}", topic_name(number))).collect();
    client.call(api::CommandAddPartitionToTxn { txnid_least_bits, partitions, ..Default::default() }).await
}
