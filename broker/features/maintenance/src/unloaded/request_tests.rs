//! Counts the metadata requests and the memory that unloaded topics cost, with real topics.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_cluster::jobs::Job;
use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{
    ClusterData, PartitionedTopicMetadata, StoreError, bootstrap, topic_policies_key,
};
use magnetar_broker_topic::accounts::{Accounts, Purpose};
use magnetar_broker_topic::replication::{LinkStatus, Replicators};
use magnetar_broker_topic::testing::{Peer, World};
use magnetar_common::layout;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{Expect, MetadataStore, SharedMetadata, Value};
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::figures::Due;
use super::{Figures, Maintenance, Pace, ROUND_INTERVAL, Unloaded, Upkeep, scans, stored_bytes};
use crate::deletion::{Deletions, Dependents};
use crate::idle::UnloadIdleTopics;

const NAMESPACES: usize = 5;
const TOPICS_PER_NAMESPACE: usize = 60;
const TOPICS: usize = NAMESPACES * TOPICS_PER_NAMESPACE;

struct CountingStore {
    store: SharedMetadata,
    reads: AtomicUsize,
}

impl Interceptor for CountingStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.store.get(key)
    }

    fn on_children<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Vec<String>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.store.children(key)
    }

    fn on_scan<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        limit: usize,
    ) -> StoreFuture<'a, Vec<(String, Value)>> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.store.scan(prefix, after, limit)
    }
}

struct NoFeatures;

impl Dependents for NoFeatures {
    fn delete_scalable<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<(), CallError>> {
        panic!("{topic} is not a scalable topic")
    }

    fn forget_transactions<'a>(&'a self, _: &'a NamespaceName) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }
}

impl Replicators for NoFeatures {
    fn cluster(&self) -> String {
        "standalone".to_owned()
    }

    fn wake(&self, _: &str, _: bool) {}

    fn status(&self, _: &str, _: &str) -> LinkStatus {
        LinkStatus::default()
    }
}

/// A standalone broker that has just unloaded all of its topics.
struct Broker {
    world: World,
    node: Arc<Node>,
    store: Arc<CountingStore>,
    maintenance: Maintenance,
}

fn topic(namespace: usize, number: usize) -> TopicName {
    format!("persistent://public/n{namespace}/t{number}").parse().unwrap()
}

impl Broker {
    async fn start() -> Broker {
        let world = World::start().await;
        let inner = Arc::clone(&world.env.managed_ledgers.metadata);
        bootstrap(&inner, "standalone", &ClusterData::default(), 4).await.unwrap();
        let store = Arc::new(CountingStore { store: inner, reads: AtomicUsize::new(0) });
        let metadata = Arc::clone(&store) as SharedMetadata;
        let environment = world.env.environment.clone();
        let loader = Arc::new(Loader(world.env.clone()));
        let node = Node::alone(BrokerConfig::default(), metadata, environment, Owner::default(), loader);
        for namespace in 0..NAMESPACES {
            let key = layout::namespace(topic(namespace, 0).namespace());
            node.metadata.put(&key, Bytes::from_static(b"{}"), Expect::Missing).await.unwrap();
            for number in 0..TOPICS_PER_NAMESPACE {
                node.topics.create(&topic(namespace, number)).await.unwrap();
                node.topics.unload(&topic(namespace, number)).await.unwrap();
            }
        }
        let maintenance = Maintenance::new(Upkeep {
            node: Arc::clone(&node),
            unloaded: Arc::default(),
            deletions: Arc::new(Deletions::new(&node, Default::default(), NoFeatures)),
            replicators: Arc::new(NoFeatures),
        });
        let broker = Broker { world, node, store, maintenance };
        broker.take_reads();
        broker
    }

    /// Returns the number of reads since the last call.
    fn take_reads(&self) -> usize {
        self.store.reads.swap(0, Ordering::Relaxed)
    }

    fn upkeep(&self) -> &Upkeep {
        &self.maintenance.upkeep
    }

    async fn round(&mut self) {
        self.maintenance.round(&self.node).await.unwrap();
    }
}

#[tokio::test]
async fn a_start_reads_all_namespaces_in_ranges_and_later_rounds_read_nothing() {
    let mut broker = Broker::start().await;
    broker.node.topics.take_departed();
    broker.round().await;
    assert_eq!(broker.upkeep().unloaded.count(), TOPICS);
    assert!(broker.take_reads() < TOPICS / 4);
    assert!((TOPICS * 100..TOPICS * 500).contains(&broker.node.accounts.held(Purpose::UnloadedTopics)));

    broker.world.clock.advance(ROUND_INTERVAL);
    broker.round().await;
    assert_eq!(broker.take_reads(), 0);
}

#[tokio::test]
async fn topics_that_leave_together_are_read_in_ranges_and_deleted_ones_free_their_memory() {
    let broker = Broker::start().await;
    scans::inspect_departed(broker.upkeep()).await;
    assert_eq!(broker.upkeep().unloaded.count(), TOPICS);
    assert!(broker.take_reads() < TOPICS / 4);

    for namespace in 0..NAMESPACES {
        for number in 0..TOPICS_PER_NAMESPACE {
            broker.node.topics.delete(&topic(namespace, number), true, async {}).await.unwrap();
        }
    }
    broker.take_reads();
    scans::inspect_departed(broker.upkeep()).await;
    assert!(broker.take_reads() < TOPICS / 4);
    assert_eq!(broker.node.accounts.held(Purpose::UnloadedTopics), 0);
}

#[tokio::test]
async fn a_change_of_one_topic_inspects_only_that_topic_and_its_partitions() {
    let broker = Broker::start().await;
    let whole: TopicName = "persistent://public/n0/t".parse().unwrap();
    let partition = whole.with_partition(1);
    broker.node.topics.create(&partition).await.unwrap();
    broker.node.topics.unload(&partition).await.unwrap();
    broker.take_reads();
    let changed = BTreeSet::from([whole]);
    scans::inspect_changed(broker.upkeep(), partition.namespace(), &changed, &Pace::default()).await.unwrap();
    assert!(broker.take_reads() < 10);
    assert_eq!(broker.upkeep().unloaded.count(), 1);
    assert!(broker.upkeep().unloaded.unused_ms(&partition).is_some());
}

#[tokio::test]
async fn the_damaged_policies_of_one_topic_do_not_hide_the_other_topics() {
    let broker = Broker::start().await;
    let damaged = topic(0, 7);
    let key = topic_policies_key(&damaged);
    broker.node.metadata.put(&key, Bytes::from_static(b"{"), Expect::Missing).await.unwrap();
    broker.node.policies.changes().note();
    scans::inspect_namespace(broker.upkeep(), damaged.namespace(), &Pace::default()).await.unwrap();
    assert_eq!(broker.upkeep().unloaded.count(), TOPICS_PER_NAMESPACE);
    let failing = Vec::from_iter(broker.node.failing_jobs.all().into_iter().map(|job| job.subject));
    assert_eq!(failing, [damaged.as_str()]);
}

#[tokio::test]
async fn measuring_and_listing_make_no_request_for_each_topic_or_tenant() {
    let broker = Broker::start().await;
    let node = &broker.node;
    let namespace = topic(0, 0).namespace().clone();
    let mut measured = 0;
    stored_bytes(node, &namespace, |_, _, _| measured += 1).await.unwrap();
    assert_eq!(measured, TOPICS_PER_NAMESPACE);
    assert!(broker.take_reads() < 15);

    assert!(node.store.all_namespaces().await.unwrap().contains(&namespace));
    assert_eq!(broker.take_reads(), 1);

    let record = PartitionedTopicMetadata { partitions: 2, ..PartitionedTopicMetadata::default() };
    for number in TOPICS_PER_NAMESPACE..TOPICS_PER_NAMESPACE + 10 {
        node.store.create_partitioned(&topic(0, number), &record, 2).await.unwrap();
    }
    broker.take_reads();
    assert_eq!(node.store.topics(&namespace).await.unwrap().len(), TOPICS_PER_NAMESPACE + 20);
    assert_eq!(broker.take_reads(), 2);
}

#[tokio::test]
async fn the_second_idle_check_unloads_only_the_topics_without_clients() {
    let broker = Broker::start().await;
    let node = &broker.node;
    let used = node.topics.get_or_load(&topic(0, 0), false).await.unwrap();
    let _producer = Peer::producing(&used).await;
    node.topics.get_or_load(&topic(0, 1), false).await.unwrap();
    let mut job = UnloadIdleTopics::after(ROUND_INTERVAL);
    for expected in [[true, true], [true, false], [true, false]] {
        job.round(node).await.unwrap();
        assert_eq!([0, 1].map(|number| node.topics.get(&topic(0, number)).is_some()), expected);
    }
}

fn figures() -> Option<Figures> {
    let subscriptions = Box::default();
    Some(Figures { storage_bytes: 1, backlog_bytes: 1, oldest_ms: 0, indexes: (0, 0), subscriptions })
}

#[test]
fn a_tenant_without_memory_loses_statistics_but_no_maintenance() {
    let accounts = Accounts::new(64 << 10);
    let unloaded = Unloaded::default();
    for number in 0..100 {
        unloaded.note(&accounts, topic(0, number), figures(), Due::At(1_000 - number as u64), 0);
    }
    assert_eq!([0, 99].map(|number| unloaded.figures_of(&topic(0, number))), [figures(), None]);
    assert_eq!(unloaded.due(1_000, usize::MAX).len(), 100);
    assert_eq!(unloaded.due(902, usize::MAX), [topic(0, 99), topic(0, 98)]);

    unloaded.note(&accounts, topic(0, 99), None, Due::Never, 0);
    assert_eq!(unloaded.due(902, usize::MAX), [topic(0, 98)]);
}

#[test]
fn a_pass_over_a_large_namespace_visits_each_topic_once() {
    let accounts = Accounts::new(1 << 30);
    let unloaded = Unloaded::default();
    let mut topics = Vec::from_iter((0..2_500).map(|number| topic(0, number)));
    for topic in &topics {
        unloaded.note(&accounts, topic.clone(), figures(), Due::Never, 0);
    }
    let mut visited = Vec::new();
    unloaded.each(|topic, _| visited.push(topic.clone()));
    topics.sort();
    assert_eq!(visited, topics);
}
