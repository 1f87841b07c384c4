//! Tests that a cluster finishes interrupted operations on scalable topics that no client uses.

use std::time::Duration;

use magnetar_broker_metadata::config::{BrokerConfig, Membership};
use magnetar_broker_scalable as controller;
use magnetar_common::metadata::{Expect, WatchEvent};
use magnetar_common::topic_name::TopicName;
use magnetar_common::{Environment, layout};
use magnetar_ledger::{Client, ClientConfig};
use magnetar_test_bookies::Bookies;
use serde_json::{Value, json};

use super::Broker;

/// Timeout for every wait in these tests. Reaching it means that the test has failed.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn start_broker(bookies: &Bookies) -> Broker {
    let config = BrokerConfig {
        broker_port: 0,
        http_port: 0,
        membership: Membership::Cluster { lease: TIMEOUT },
        ..BrokerConfig::default()
    };
    let ledgers = Client::new(bookies.metadata.clone(), Environment::system(), ClientConfig::default());
    let ledgers = ledgers.await.expect("a ledger client");
    Broker::start(
        config,
        Default::default(),
        crate::Stores { metadata: bookies.metadata.clone(), ledgers, tier: None },
        Environment::system(),
    )
    .await
    .expect("a start")
}

async fn read_record(bookies: &Bookies, topic: &TopicName) -> Option<Value> {
    let stored = bookies.metadata.get(&layout::scalable_topic(topic)).await.expect("a read")?;
    Some(serde_json::from_slice(&stored.bytes).expect("a record is JSON"))
}

/// Leaves `field` in the record of a topic whose bundle has no owner, as a crashed controller would. Waits until
/// the cluster has finished the operation, and returns what remains of the record.
async fn interrupt(field: &str, value: Value, restarts_cluster: bool) -> Option<Value> {
    let bookies = Bookies::start(3).await;
    let mut broker = Some(start_broker(&bookies).await);
    let topic: TopicName = "topic://public/default/t".parse().expect("a name");
    let service = broker.as_ref().expect("a broker").service();
    controller::create(service, &topic, 1, Default::default()).await.expect("a new topic");
    assert!(!service.ownership.is_owned(&topic));
    if let Some(stopped) = broker.take_if(|_| restarts_cluster) {
        stopped.shutdown().await;
    }

    let mut watch = bookies.metadata.watch(layout::SCALABLE_TOPICS);
    let mut record = read_record(&bookies, &topic).await.expect("the topic exists");
    record[field] = value;
    let key = layout::scalable_topic(&topic);
    bookies.metadata.put(&key, record.to_string().into(), Expect::Any).await.expect("a write");
    let _broker = match broker {
        Some(running) => running,
        None => start_broker(&bookies).await,
    };

    loop {
        let record = read_record(&bookies, &topic).await;
        if record.as_ref().is_none_or(|record| record.get(field).is_none()) {
            return record;
        }
        let event: Option<WatchEvent> =
            tokio::time::timeout(TIMEOUT, watch.next()).await.expect("the operation is resumed");
        assert!(event.is_some(), "the watch stays open");
    }
}

#[tokio::test]
async fn an_interrupted_deletion_finishes_without_a_client() {
    let (running, restarted) =
        tokio::join!(interrupt("deleted", json!(true), false), interrupt("deleted", json!(true), true));
    assert_eq!((running, restarted), (None, None));
}

#[tokio::test]
async fn the_leftover_segments_of_an_interrupted_change_are_deleted_without_a_client() {
    let leftovers = json!(["segment://public/default/t/0000-7fff-1"]);
    assert!(interrupt("leftovers", leftovers, false).await.is_some(), "the topic itself remains");
}
