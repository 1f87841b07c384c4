//! Tests the controller with real topics and in-process bookies: crashes at every write, competing
//! controllers, and deletion of sealed segments.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::{Assembly, BrokerService};
use magnetar_broker_log::managed_ledger::test_store::FailingStore;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{
    ClusterData, LoadError, PartitionedTopicMetadata, Target, bootstrap,
};
use magnetar_broker_metadata::scalable::{Progress, Properties, Record, Step};
use magnetar_broker_topic::testing::{Peer, World};
use magnetar_broker_topic::{READER_GRACE_PERIOD, StartPosition};
use magnetar_common::layout;
use magnetar_common::metadata::SharedMetadata;
use magnetar_common::topic_name::TopicName;
use serde_json::{Value, json};

use super::control::Control;
use super::review::{ReviewHistory, review};
use super::{Order, Request, Start, create, order, request};

async fn world() -> World {
    let world = World::start().await;
    bootstrap(&world.env.managed_ledgers.metadata, "standalone", &ClusterData::default(), 4).await.unwrap();
    world
}

fn broker_over(world: &World, metadata: SharedMetadata) -> Arc<BrokerService> {
    let config = BrokerConfig::default();
    let environment = world.env.environment.clone();
    let loader = Arc::new(Loader(world.env.clone()));
    let node = Node::alone(config, metadata, environment, Owner::default(), loader);
    let mut assembly = Assembly::default();
    assembly.features.controller = Some(&super::Deletions);
    BrokerService::new(node, assembly)
}

fn broker(world: &World) -> Arc<BrokerService> {
    broker_over(world, Arc::clone(&world.env.managed_ledgers.metadata))
}

async fn record(broker: &Arc<BrokerService>, topic: &TopicName) -> Record {
    broker.store.scalable(topic).await.unwrap().unwrap().0
}

async fn publish(broker: &Arc<BrokerService>, name: &TopicName) {
    Peer::producing(&broker.topics.get_or_load(name, true).await.unwrap()).await.send_all(["m"]).await;
}

/// Creates a scalable topic with the subscription `s` and one message in each of its two segments.
async fn scalable(broker: &Arc<BrokerService>, local: &str) -> TopicName {
    let topic: TopicName = format!("topic://public/default/{local}").parse().unwrap();
    create(broker, &topic, 2, Properties::new()).await.unwrap();
    let subscribe =
        Request::Subscribe { name: "s".into(), start: Start::Latest, properties: Properties::new() };
    request(broker, &topic, subscribe).await.unwrap();
    for segment in record(broker, &topic).await.layout.names(&topic) {
        publish(broker, &segment).await;
    }
    topic
}

/// Creates a partitioned topic with the subscription `s` and one message in each of its two partitions.
async fn partitioned(broker: &Arc<BrokerService>, local: &str) -> TopicName {
    let topic: TopicName = local.parse().unwrap();
    let two = PartitionedTopicMetadata { partitions: 2, ..Default::default() };
    broker.store.create_partitioned(&topic, &two, 2).await.unwrap();
    for partition in [0, 1].map(|number| topic.with_partition(number)) {
        let handle = broker.topics.get_or_load(&partition, true).await.unwrap();
        handle.create_subscription("s", StartPosition::Latest, Properties::new()).await.unwrap();
        publish(broker, &partition).await;
    }
    topic.scalable()
}

/// Returns the topic's segments and partitions that have a managed ledger.
async fn stored(broker: &Arc<BrokerService>, topic: &TopicName) -> BTreeSet<TopicName> {
    let mut stored = BTreeSet::new();
    for scheme in layout::STORED_SCHEMES {
        for key in
            broker.metadata.children(&layout::managed_ledgers_of(topic.namespace(), scheme)).await.unwrap()
        {
            let local = magnetar_common::topic_name::decode(&key).unwrap();
            stored.insert(TopicName::of_scheme(scheme, topic.namespace().clone(), &local).unwrap());
        }
    }
    stored.into_iter().filter(|name| name.scalable() == *topic).collect()
}

/// Asserts that the topic is consistent: only the sealed segments reject messages, every segment has the
/// subscription, both messages are in the backlog, and nothing else is stored.
async fn assert_whole(broker: &Arc<BrokerService>, topic: &TopicName) {
    let Record { layout, pending, leftovers, .. } = record(broker, topic).await;
    assert_eq!((pending, leftovers), (None, vec![]), "{topic}");
    assert_eq!(stored(broker, topic).await, layout.names(topic).into_iter().collect());
    let mut backlog = 0;
    for (segment, name) in layout.segments.iter().zip(layout.names(topic)) {
        let handle = broker.topics.get_or_load(&name, false).await.unwrap();
        assert_eq!(handle.is_terminated(), !segment.is_active(), "{name}");
        backlog += handle.stats().await.unwrap().subscriptions["s"].msg_backlog;
    }
    assert_eq!(backlog, 2, "{topic}");
}

#[tokio::test]
async fn a_controller_that_dies_at_any_write_leaves_the_topic_as_it_was_or_as_it_was_to_be() {
    let world = world().await;
    let cases = [
        Request::Change(Step::Split(0)),
        Request::Change(Step::Merge(0, 1)),
        Request::Migrate { force: true },
        Request::Delete { force: true },
    ];
    for (number, wanted) in cases.iter().enumerate() {
        for (writes, applies) in (0..).flat_map(|writes| [(writes, false), (writes, true)]) {
            let first = broker(&world);
            let local = format!("t{number}-{writes}-{applies}");
            let topic = match wanted {
                Request::Migrate { .. } => partitioned(&first, &local).await,
                _ => scalable(&first, &local).await,
            };
            first.topics.shutdown().await;
            let lost = FailingStore { store: Arc::clone(&first.metadata), left: writes.into(), applies };
            let is_done = request(&broker_over(&world, Arc::new(lost)), &topic, wanted.clone()).await.is_ok();

            let next = broker(&world);
            review(&next, &topic, &mut ReviewHistory::default()).await.unwrap();
            match (next.store.scalable(&topic).await.unwrap(), wanted) {
                (Some((record, _)), _) => {
                    assert_whole(&next, &topic).await;
                    assert!(!is_done || record.layout.segments.len() > 2, "{topic}");
                }
                (None, Request::Delete { .. }) => assert!(stored(&next, &topic).await.is_empty(), "{topic}"),
                (None, _) => {
                    assert!(!is_done && next.store.partitions(&topic.whole()).await.unwrap().is_some());
                    publish(&next, &topic.whole().with_partition(0)).await;
                }
            }
            if is_done {
                assert!(writes >= 2, "{wanted:?} was never interrupted");
                break;
            }
        }
    }
}

#[tokio::test]
async fn a_controller_with_an_outdated_record_changes_nothing() {
    let world = world().await;
    let old = broker(&world);
    let new = broker(&world);
    let topic = scalable(&new, "t").await;
    let mut asleep = Control::take(&old, &topic).await.unwrap();
    request(&new, &topic, Request::Change(Step::Split(0))).await.unwrap();
    let change = asleep.plan(&[Step::Split(1)]).unwrap();
    assert!(asleep.change(change).await.unwrap_err().to_string().contains("concurrently"));
    assert_whole(&new, &topic).await;
}

#[tokio::test]
async fn no_parent_is_sealed_while_its_children_cannot_be_written() {
    let world = world().await;
    let broker = broker(&world);
    let topic = scalable(&broker, "t").await;
    world.set_read_only(true).await;
    let time_passes = async {
        loop {
            world.clock.advance(Duration::from_millis(1));
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        split = request(&broker, &topic, Request::Change(Step::Split(0))) => assert!(split.is_err()),
        () = time_passes => {}
    }
    world.set_read_only(false).await;
    review(&broker, &topic, &mut ReviewHistory::default()).await.unwrap();
    assert_whole(&broker, &topic).await;
    assert_eq!(record(&broker, &topic).await.layout.epoch, 0);
}

#[tokio::test]
async fn a_sealed_segment_goes_when_it_is_consumed_and_past_its_retention_and_never_comes_back() {
    let world = world().await;
    let broker = broker(&world);
    let topic = scalable(&broker, "t").await;
    let parent = topic.with_segment(0, 0x7fff, 0);
    request(&broker, &topic, Request::Change(Step::Split(0))).await.unwrap();
    let retain = async |policy: Value| {
        let set =
            |own: &mut serde_json::Map<_, _>| drop(own.insert("retention_policies".into(), policy.clone()));
        broker.store.update_topic_policies(&topic, set).await.unwrap();
    };
    let stays_for = async |time: Duration| {
        world.clock.advance(time);
        review(&broker, &topic, &mut ReviewHistory::default()).await.unwrap();
        stored(&broker, &topic).await.contains(&parent)
    };
    let progress = Order::Progress { subscription: "s".into(), silence: None };
    assert!(stays_for(READER_GRACE_PERIOD * 2).await, "the segment's message is not acknowledged");
    assert_eq!(order::<Progress>(&broker, &parent, &progress).await.unwrap(), Progress::Unread);
    retain(json!({"retentionTimeInMinutes": 2, "retentionSizeInMB": 1})).await;
    request(&broker, &topic, Request::SkipAll { name: None }).await.unwrap();
    assert_eq!(order::<Progress>(&broker, &parent, &progress).await.unwrap(), Progress::Drained);
    assert!(stays_for(Duration::from_secs(60)).await, "the segment is within its retention");
    assert!(!stays_for(Duration::from_secs(60)).await);
    assert!(record(&broker, &topic).await.layout.get(0).is_none());
    assert!(matches!(broker.topics.get_or_load(&parent, true).await, Err(LoadError::NotFound(_))));
}

#[tokio::test]
async fn a_topic_that_is_being_deleted_is_not_reported_as_existing() {
    let world = world().await;
    let broker = broker(&world);
    let topic = scalable(&broker, "t").await;
    let refusal = async || create(&broker, &topic, 1, Properties::new()).await.unwrap_err().to_string();
    assert!(refusal().await.contains("exists"));
    let mut control = Control::take(&broker, &topic).await.unwrap();
    control.record.deleted = true;
    control.write().await.unwrap();
    assert!(refusal().await.contains("is being deleted"));
}

#[tokio::test]
async fn a_review_that_saw_a_deletion_leaves_a_new_topic_of_that_name_alone() {
    let world = world().await;
    let broker = broker(&world);
    let topic = scalable(&broker, "t").await;
    let mut control = Control::take(&broker, &topic).await.unwrap();
    control.record.deleted = true;
    control.write().await.unwrap();
    let mut history = ReviewHistory::default();
    let mut reviewing = Box::pin(review(&broker, &topic, &mut history));
    assert!(futures::FutureExt::now_or_never(&mut reviewing).is_none(), "the review waits for the lock");
    // The review then finds the record of a topic that was created again or restored.
    control.record.deleted = false;
    control.write().await.unwrap();
    drop(control);
    reviewing.await.unwrap();
    assert!(!record(&broker, &topic).await.deleted);
}

#[tokio::test]
async fn the_original_of_a_migrated_topic_cannot_be_deleted_or_created_separately() {
    let world = world().await;
    let broker = broker(&world);
    let topic = partitioned(&broker, "t").await;
    let regular = topic.whole();
    let partition = topic.whole().with_partition(0);
    let classic = Peer::producing(&broker.topics.get_or_load(&partition, false).await.unwrap()).await;
    let error = request(&broker, &topic, Request::Migrate { force: false }).await.unwrap_err();
    assert!(error.to_string().contains("do not support scalable topics"), "{error}");
    drop(classic);
    request(&broker, &topic, Request::Migrate { force: false }).await.unwrap();
    let refusals = [
        broker.deletions.delete_topic(&partition, true).await.err(),
        broker.topics.get_or_load(&regular, true).await.err(),
        broker.topics.get_or_load(&regular.with_partition(2), true).await.err(),
        broker.topics.get_or_load(&topic, true).await.err(),
    ];
    for error in refusals {
        assert!(error.is_some_and(|error| error.to_string().contains("V5 client")));
    }
    assert_whole(&broker, &topic).await;
}

#[tokio::test]
async fn a_settled_topic_needs_no_review_and_its_segments_never_expire_by_themselves() {
    let world = world().await;
    let broker = broker(&world);
    let topic: TopicName = "topic://public/default/t".parse().unwrap();
    create(&broker, &topic, 1, Properties::new()).await.unwrap();
    assert_eq!(review(&broker, &topic, &mut ReviewHistory::default()).await.unwrap(), None);
    assert!(stored(&broker, &topic).await.is_empty(), "a review creates nothing");
    let expire = |policies: &mut magnetar_broker_metadata::namespace::Policies| {
        policies.others.insert("subscription_expiration_time_minutes".into(), json!(1));
        Ok(())
    };
    broker.store.update_namespace(topic.namespace(), expire).await.unwrap();
    let expiry = async |name: &TopicName| broker.policies.of(name).await.unwrap().subscription_expiry;
    assert!(
        expiry(&topic.whole()).await.is_some() && expiry(&topic.with_segment(0, 0xffff, 0)).await.is_none()
    );
}

#[tokio::test]
async fn the_producer_of_a_sealed_segment_is_disconnected_only_after_a_grace_period() {
    let world = world().await;
    let broker = broker(&world);
    let topic = scalable(&broker, "t").await;
    let parent = broker.topics.get_or_load(&topic.with_segment(0, 0x7fff, 0), false).await.unwrap();
    let mut producer = Peer::producing(&parent).await;
    request(&broker, &topic, Request::Change(Step::Split(0))).await.unwrap();
    producer.send("too late");
    assert!(producer.pending().await.is_empty());
    assert_whole(&broker, &topic).await;
    world.clock.advance(Duration::from_secs(2));
    assert!(matches!(producer.next().await, magnetar_broker_topic::TopicEvent::Detached { .. }));
}

#[tokio::test]
async fn a_namespace_is_deleted_with_its_scalable_topics_and_their_segments() {
    let world = world().await;
    let broker = broker(&world);
    let topic: TopicName = "topic://public/default/elastic".parse().unwrap();
    create(&broker, &topic, 2, Properties::default()).await.unwrap();
    for segment in record(&broker, &topic).await.layout.names(&topic) {
        Peer::producing(&broker.topics.get_or_load(&segment, true).await.unwrap())
            .await
            .send_all(["m"])
            .await;
    }
    broker.deletions.delete(&Target::Namespace(topic.namespace().clone()), true).await.unwrap();
    let records = broker.metadata.scan("/", None, usize::MAX).await.unwrap();
    let left = Vec::from_iter(records.into_iter().map(|(key, _)| key).filter(|key| key.contains("elastic")));
    assert_eq!(left, [""; 0]);
}
