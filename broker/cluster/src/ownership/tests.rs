//! Tests bundle ownership with several brokers that share an in-memory store.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use magnetar_broker_log::managed_ledger::test_store::FailingStore;
use magnetar_broker_metadata::namespace::{ClusterData, NamespaceStore, Policies, bootstrap, heartbeat_of};
use magnetar_broker_topic::testing::World;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::bundles::{BundleRange, Bundles};
use magnetar_common::clock::{ManualClock, SharedClock};
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{Expect, MemoryStore, MetadataStore, SharedMetadata, Value};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_common::{Environment, layout};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::slow_store::SlowStore;
use super::*;
use crate::balance::BrokerRecord;
use crate::loading::{AutoCreate, LoadTopic, Loader, Purpose, TopicRegistry};
use crate::lookup::{Located, LookupOptions, Owner, Ownership};

/// Timeout for operations that normally take milliseconds.
const TIMEOUT: Duration = Duration::from_secs(20);

struct NoTopics;

impl LoadTopic for NoTopics {
    fn load(&self, _topic: TopicName, _: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
        async { Err(TopicError::NotReady("no topics in this test".into())) }.boxed()
    }
}

/// Calls the other brokers of this process without a network.
struct InProcessPeers;

fn brokers_of_all_tests() -> MutexGuard<'static, HashMap<String, Weak<Cluster>>> {
    static BROKERS: LazyLock<Mutex<HashMap<String, Weak<Cluster>>>> = LazyLock::new(Mutex::default);
    BROKERS.lock().expect("no panic")
}

impl Peers for InProcessPeers {
    fn load_of<'a>(&'a self, broker: &'a BrokerRecord) -> BoxFuture<'a, Result<BrokerRecord, String>> {
        async move {
            let asked = brokers_of_all_tests().get(&broker.broker_id).and_then(Weak::upgrade);
            Ok(asked.ok_or("it is gone")?.report())
        }
        .boxed()
    }

    fn take_over<'a>(
        &'a self,
        broker: &'a BrokerRecord,
        namespace: &'a NamespaceName,
        range: BundleRange,
        request: &'a HandOver,
    ) -> BoxFuture<'a, Result<(), String>> {
        async move {
            let request =
                serde_json::from_slice(&serde_json::to_vec(request).expect("JSON")).expect("a request");
            let next = brokers_of_all_tests().get(&broker.broker_id).and_then(Weak::upgrade);
            let taken = next.ok_or("it is gone")?.take_over(namespace, range, request).await;
            taken.map_err(|error| error.to_string())
        }
        .boxed()
    }
}

struct Broker {
    cluster: Arc<Cluster>,
    topics: Arc<TopicRegistry>,
    /// A listener at the advertised address, so that liveness probes succeed.
    _port: TcpListener,
}

async fn store() -> MemoryStore {
    let store = MemoryStore::new();
    let metadata: SharedMetadata = Arc::new(store.clone());
    bootstrap(&metadata, "c", &ClusterData::default(), 4).await.expect("first records");
    store
}

async fn broker(store: &MemoryStore) -> Broker {
    broker_in(store, Environment::system()).await
}

async fn broker_in(store: &MemoryStore, environment: Environment) -> Broker {
    broker_on(Arc::new(store.clone()), environment).await
}

async fn broker_on(metadata: SharedMetadata, environment: Environment) -> Broker {
    broker_loading(metadata, environment, Arc::new(NoTopics)).await
}

async fn broker_loading(
    metadata: SharedMetadata,
    environment: Environment,
    loader: Arc<dyn LoadTopic>,
) -> Broker {
    let port = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = port.local_addr().expect("an address");
    let record = BrokerRecord {
        broker_id: format!("{address}"),
        web_service_url: format!("http://{address}"),
        pulsar_service_url: format!("pulsar://{address}"),
        ..BrokerRecord::default()
    };
    let settings = ClusterSettings { name: "c".into(), record, lease: Duration::from_secs(600) };
    let cluster = Cluster::join(Arc::clone(&metadata), &environment, settings).await.expect("joined");
    let auto_create = AutoCreate { topics: true, partitions_max: 10 };
    let ownership = Arc::clone(&cluster) as Arc<dyn Ownership>;
    let topics = TopicRegistry::new(NamespaceStore::new(metadata), loader, auto_create, ownership);
    cluster.register(&topics, Arc::new(InProcessPeers)).await.expect("registered");
    brokers_of_all_tests().insert(cluster.id().to_owned(), Arc::downgrade(&cluster));
    Broker { cluster, topics, _port: port }
}

fn topic(name: &str) -> TopicName {
    name.parse().expect("a topic name")
}

/// Looks a topic up and follows redirects, as a client does.
async fn find(brokers: &[&Broker], first: usize, topic: &TopicName) -> Owner {
    let mut asked = brokers[first];
    let mut authoritative = false;
    for _ in 0..20 {
        let request = LookupOptions { authoritative, listener: None };
        let located = tokio::time::timeout(TIMEOUT, asked.cluster.locate(topic, request)).await;
        match located.expect("in time").expect("an answer") {
            Located::Serves(owner) => return owner,
            Located::Ask { broker, authoritative: decided } => {
                let next = brokers.iter().find(|b| b.cluster.record.pulsar_service_url == broker.broker_url);
                asked = next.expect("a broker of this test");
                authoritative = decided;
            }
        }
    }
    panic!("redirected in circles");
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let clock = Environment::system().clock;
    let wait = async {
        while !holds().await {
            clock.sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait).await.unwrap_or_else(|_| panic!("timed out waiting for: {what}"));
}

fn topics_of_all_bundles() -> Vec<TopicName> {
    (0..40).map(|number| topic(&format!("t-{number}"))).collect()
}

/// Returns the number of brokers that consider themselves the topic's owner.
fn servers(brokers: &[&Broker], topic: &TopicName) -> usize {
    brokers.iter().filter(|broker| broker.cluster.is_owned(topic)).count()
}

#[tokio::test]
async fn every_lookup_names_the_one_broker_that_serves_the_topic() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    until("both know each other", async || {
        [&a, &b].iter().all(|broker| broker.cluster.directory().now().len() == 2)
            && (a.cluster.is_leader() || b.cluster.is_leader())
    })
    .await;
    let brokers = [&a, &b];
    for topic in topics_of_all_bundles() {
        let (one, other) = tokio::join!(find(&brokers, 0, &topic), find(&brokers, 1, &topic));
        assert_eq!(one, other, "{topic}");
        let server = brokers.iter().find(|broker| broker.cluster.is_owned(&topic)).expect("a server");
        assert_eq!(server.cluster.record.pulsar_service_url, one.broker_url);
        assert_eq!(servers(&brokers, &topic), 1);
    }
    let held = [a.cluster.held().len(), b.cluster.held().len()];
    assert_eq!(held, [2, 2], "four bundles over two brokers");
    let record = store.get(&layout::bundle_owner(&a.cluster.held()[0].0, a.cluster.held()[0].1)).await;
    assert!(record.expect("get").expect("a record").lease.is_some(), "ownership ends with the lease");
}

/// A store that counts the reads of one key, and answers no read at once.
struct CountingStore {
    store: MemoryStore,
    key: String,
    reads: AtomicUsize,
}

impl Interceptor for CountingStore {
    fn inner(&self) -> &dyn MetadataStore {
        &self.store
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        self.reads.fetch_add(usize::from(key == self.key), Ordering::Relaxed);
        Box::pin(async move {
            tokio::task::yield_now().await;
            self.store.get(key).await
        })
    }
}

#[tokio::test]
async fn concurrent_lookups_of_a_bundle_without_an_owner_assign_it_once() {
    // Each assignment reads the default resource quota.
    let key = layout::resource_quota(None);
    let store = Arc::new(CountingStore { store: store().await, key, reads: AtomicUsize::new(0) });
    let environment = Environment { clock: ManualClock::new(), ..Environment::system() };
    let a = broker_on(store.clone(), environment).await;
    let name = topic("x");
    a.cluster.boundaries.get(name.namespace()).await.expect("the namespace exists");
    let lookups = (0..20).map(|_| a.cluster.locate(&name, LookupOptions::default()));
    for located in join_all(lookups).await {
        assert!(matches!(located, Ok(Located::Serves(_))), "{located:?}");
    }
    assert_eq!(store.reads.load(Ordering::Relaxed), 1);
}

/// Regression test: each broker wrote the load of all its bundles every five seconds, which filled etcd
/// within days.
#[tokio::test]
async fn a_steady_load_is_registered_once_and_the_leader_knows_every_bundle_all_the_same() {
    let store = store().await;
    let clock = ManualClock::new();
    let environment = Environment { clock: Arc::clone(&clock) as SharedClock, ..Environment::system() };
    let a = broker_in(&store, environment).await;
    for topic in topics_of_all_bundles() {
        find(&[&a], 0, &topic).await;
    }
    until("a leader", async || a.cluster.is_leader()).await;
    let mut registrations = store.watch(layout::BROKERS);
    for _ in 0..50 {
        let before = a.cluster.report().last_update;
        until("the next measurement", async || {
            clock.advance(report::INTERVAL);
            a.cluster.report().last_update > before
        })
        .await;
    }
    let known = || a.cluster.directory().now()[a.cluster.id()].bundles.clone();
    until("the leader asks", async || {
        clock.advance(report::INTERVAL);
        known().len() == 4
    })
    .await;
    let names = a.cluster.held().iter().map(|(namespace, range)| format!("{namespace}/{range}")).collect();
    assert_eq!(known(), names);
    let written = std::iter::from_fn(|| registrations.next().now_or_never().flatten()).count();
    assert_eq!(written, 1, "in 50 measurements");
}

#[tokio::test]
async fn a_topic_of_another_brokers_bundle_is_not_loaded() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    let name = topic("x");
    let owner = find(&[&a, &b], 0, &name).await;
    let other = if owner.broker_url == a.cluster.record.pulsar_service_url { &b } else { &a };
    let refused = other.topics.get_or_load(&name, true).await.err().expect("refused");
    assert!(matches!(refused, magnetar_broker_metadata::namespace::LoadError::NotServed(_)), "{refused}");
}

#[tokio::test]
async fn a_drained_brokers_bundles_are_served_by_the_others_at_once() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    let brokers = [&a, &b];
    for topic in topics_of_all_bundles() {
        find(&brokers, 0, &topic).await;
    }
    a.cluster.drain().await;
    assert!(a.cluster.held().is_empty());
    for topic in topics_of_all_bundles() {
        for first in [0, 1] {
            let owner = find(&brokers, first, &topic).await;
            assert_eq!(owner.broker_url, b.cluster.record.pulsar_service_url);
        }
        assert!(!a.cluster.is_owned(&topic));
    }
    a.cluster.stop().await;
    until("the new leader", async || b.cluster.is_leader()).await;
}

#[tokio::test]
async fn a_lost_lease_costs_only_the_bundles_that_another_broker_took() {
    let store = store().await;
    let a = broker(&store).await;
    let names = topics_of_all_bundles();
    for topic in &names {
        find(&[&a], 0, topic).await;
    }
    let held = a.cluster.held();
    assert_eq!(held.len(), 4);
    let b = broker(&store).await;
    // This simulates a paused process: its lease expires, and another broker takes one bundle before it can
    // react.
    let lease = a.cluster.session.borrow().expect("a lease");
    store.expire(lease);
    let taken = &held[0];
    let key = layout::bundle_owner(&taken.0, taken.1);
    let theirs = b.cluster.session.borrow().expect("a lease");
    store.put_ephemeral(&key, b.cluster.owner_json.clone(), Expect::Missing, theirs).await.expect("taken");
    until("another lease", async || a.cluster.session.borrow().is_some_and(|now| now != lease)).await;
    assert_eq!(a.cluster.held(), held[1..].to_vec());
    for topic in &names {
        let owner = find(&[&a, &b], 0, topic).await;
        // A lookup at the new owner makes it find its record and serve the bundle.
        assert_eq!(find(&[&a, &b], 1, topic).await, owner);
        assert_eq!(
            owner.broker_url == b.cluster.record.pulsar_service_url,
            taken.1.contains(topic.bundle_hash())
        );
        assert_eq!(servers(&[&a, &b], topic), 1);
    }
    let registered = store.get(&layout::broker(a.cluster.id())).await.expect("get").expect("registered");
    assert_eq!(registered.lease, *a.cluster.session.borrow());
}

/// A loader whose loads fail, each after it has acquired a permit.
struct BlockedLoader(Arc<Semaphore>);

impl LoadTopic for BlockedLoader {
    fn load(&self, topic: TopicName, purpose: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
        let permits = Arc::clone(&self.0);
        async move {
            permits.acquire().await.expect("never closed").forget();
            NoTopics.load(topic, purpose).await
        }
        .boxed()
    }
}

#[tokio::test]
async fn a_lost_bundle_is_given_up_even_if_another_bundle_cannot_be_reclaimed_at_first() {
    let memory = store().await;
    let store =
        Arc::new(FailingStore { store: Arc::new(memory.clone()), left: usize::MAX.into(), applies: false });
    let loads = Arc::new(Semaphore::new(0));
    let loader = Arc::new(BlockedLoader(Arc::clone(&loads)));
    let a = broker_loading(store.clone(), Environment::system(), loader).await;
    let names = topics_of_all_bundles();
    for topic in &names {
        find(&[&a], 0, topic).await;
    }
    let held = a.cluster.held();
    // The bundle cannot be closed while this topic is being loaded.
    let name = names.iter().find(|name| held[0].1.contains(name.bundle_hash())).expect("a topic");
    let mut loading = Box::pin(a.topics.get_or_load(name, true));
    until("the load has begun", async || {
        assert!((&mut loading).now_or_never().is_none());
        Arc::strong_count(&loads) == 3
    })
    .await;

    store.left.store(0, Ordering::Release);
    let lease = a.cluster.session.borrow().expect("a lease");
    memory.expire(lease);
    let theirs = memory.grant_lease(Duration::from_secs(600)).await.expect("granted");
    let key = layout::bundle_owner(&held[0].0, held[0].1);
    memory.put_ephemeral(&key, "{}".into(), Expect::Missing, theirs.id()).await.expect("taken");
    until("the release has begun", async || a.cluster.table.state(&held[0]) == Some(table::State::Releasing))
        .await;

    store.left.store(usize::MAX, Ordering::Release);
    loads.add_permits(1);
    assert!(loading.await.is_err());
    until("another lease", async || a.cluster.session.borrow().is_some_and(|now| now != lease)).await;
    assert_eq!(a.cluster.table.all(), held[1..].to_vec());
}

#[tokio::test]
async fn an_externally_deleted_ownership_record_is_rewritten() {
    let store = store().await;
    let a = broker(&store).await;
    let name = topic("x");
    find(&[&a], 0, &name).await;
    let (namespace, range) = a.cluster.held()[0].clone();
    let key = layout::bundle_owner(&namespace, range);
    store.delete(&key, Expect::Any).await.expect("deleted");
    until("the record", async || store.get(&key).await.expect("get").is_some()).await;
    assert!(a.cluster.is_owned(&name));
}

#[tokio::test]
async fn reclaiming_a_bundle_closes_only_the_topics_that_another_broker_opened_in_the_meantime() {
    let world = World::start().await;
    let store = Arc::clone(&world.env.managed_ledgers.metadata);
    bootstrap(&store, "c", &ClusterData::default(), 1).await.expect("first records");
    let loader = Arc::new(Loader(world.env.clone()));
    let a = broker_loading(Arc::clone(&store), Environment::system(), loader.clone()).await;
    let opened = topic("opened");
    let untouched = topic("untouched");
    find(&[&a], 0, &opened).await;
    let outdated = a.topics.get_or_load(&opened, true).await.expect("loaded");
    let current = a.topics.get_or_load(&untouched, true).await.expect("loaded");
    // Another broker owned the bundle briefly, opened one topic, and then lost its own lease.
    let _elsewhere = loader.load(opened.clone(), Purpose::Read).await.expect("loaded");
    let (namespace, range) = a.cluster.held()[0].clone();
    store.delete(&layout::bundle_owner(&namespace, range), Expect::Any).await.expect("deleted");
    until("the outdated topic is closed", async || outdated.is_closed()).await;
    until("every topic is checked", async || a.cluster.lapsed.lock().is_empty()).await;
    assert!(!current.is_closed());
    assert!(a.cluster.is_owned(&opened));
}

/// A loader that gives each topic's bundle to another broker while it loads the topic.
struct LosingLoader {
    loader: Loader,
    store: SharedMetadata,
}

impl LoadTopic for LosingLoader {
    fn load(&self, topic: TopicName, purpose: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
        let store = Arc::clone(&self.store);
        let loading = self.loader.load(topic, purpose);
        async move {
            let loaded = loading.await;
            for (key, _) in store.scan(layout::BUNDLE_OWNERS, None, 100).await.expect("listed") {
                store.put(&key, "{}".into(), Expect::Any).await.expect("replaced");
            }
            loaded
        }
        .boxed()
    }
}

#[tokio::test]
async fn a_topic_is_not_served_if_its_bundle_changed_owner_during_the_load() {
    let world = World::start().await;
    let store = Arc::clone(&world.env.managed_ledgers.metadata);
    bootstrap(&store, "c", &ClusterData::default(), 1).await.expect("first records");
    let loader = LosingLoader { loader: Loader(world.env.clone()), store: Arc::clone(&store) };
    let a = broker_loading(store, Environment::system(), Arc::new(loader)).await;
    let name = topic("x");
    find(&[&a], 0, &name).await;
    let error = a.topics.get_or_load(&name, true).await.err().expect("another broker owns the topic");
    assert!(error.to_string().contains("no longer owns"), "{error}");
    assert!(a.topics.get(&name).is_none());
}

#[tokio::test]
async fn a_release_deletes_a_record_that_already_has_the_brokers_next_lease() {
    let store = store().await;
    let a = broker(&store).await;
    find(&[&a], 0, &topic("x")).await;
    let (namespace, range) = a.cluster.held()[0].clone();
    let key = layout::bundle_owner(&namespace, range);
    let record = store.get(&key).await.expect("get").expect("the bundle has an owner");
    let next = store.grant_lease(Duration::from_secs(60)).await.expect("granted");
    store.put_ephemeral(&key, record.bytes, Expect::Any, next.id()).await.expect("rewritten");
    a.cluster.unload(&namespace, range, None).await.expect("released");
    assert!(store.get(&key).await.expect("get").is_none());
}

#[tokio::test]
async fn a_bundle_is_served_without_a_lookup_if_the_response_to_its_claim_was_lost() {
    let store =
        Arc::new(FailingStore { store: Arc::new(store().await), left: usize::MAX.into(), applies: true });
    let a = broker_on(store.clone(), Environment::system()).await;
    let name = topic("x");
    let cut = a.cluster.boundaries.get(name.namespace()).await.expect("the namespace exists");
    store.left.store(0, Ordering::Release);
    let claimed = a.cluster.acquire(name.namespace(), cut.bundles.of_hash(name.bundle_hash())).await;
    assert!(claimed.is_err());
    until("the bundle is served", async || a.cluster.is_owned(&name)).await;
}

#[tokio::test]
async fn a_split_leaves_no_hash_unserved_and_its_parts_move_by_themselves() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    let brokers = [&a, &b];
    let names = topics_of_all_bundles();
    let name = &names[0];
    let owner = find(&brokers, 0, name).await;
    let (here, there) =
        if owner.broker_url == a.cluster.record.pulsar_service_url { (&a, &b) } else { (&b, &a) };
    let (namespace, whole) = here.cluster.held()[0].clone();
    let parts = here.cluster.split(&namespace, whole, SplitAt::Middle).await.expect("a split");
    assert_eq!(here.cluster.held(), [(namespace.clone(), parts[0]), (namespace.clone(), parts[1])]);
    assert!(here.cluster.is_owned(name), "no topic was closed");
    assert_eq!(here.cluster.boundaries().get(&namespace).await.expect("read").bundles.count(), 5);

    // The other broker has cached the boundaries from before the split, and a claim based on them must fail.
    let moved = parts.into_iter().find(|part| part.contains(name.bundle_hash())).expect("a part");
    until("both know each other", async || here.cluster.directory().now().len() == 2).await;
    here.cluster.unload(&namespace, moved, Some(there.cluster.id())).await.expect("unloaded");
    assert!(there.cluster.is_owned(name), "handed over");
    let owner = find(&brokers, 0, name).await;
    assert_eq!(owner.broker_url, there.cluster.record.pulsar_service_url);
    assert!(names.iter().all(|name| servers(&brokers, name) <= 1));
    assert!(
        here.cluster.split(&namespace, moved, SplitAt::Middle).await.is_err(),
        "the bundle has moved to the other broker"
    );
}

#[tokio::test]
async fn a_deleted_namespace_leaves_nothing_and_can_be_recreated_with_other_bundles() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    let brokers = [&a, &b];
    let records = NamespaceStore::new(Arc::new(store.clone()));
    let name = NamespaceName::default_namespace();
    let policies = records.namespace(&name).await.expect("read").expect("policies");
    for topic in topics_of_all_bundles() {
        find(&brokers, 0, &topic).await;
    }
    records.delete_namespace(&name).await.expect("deleted");
    until("its bundles are free", async || a.cluster.held().is_empty() && b.cluster.held().is_empty()).await;
    for key in [layout::local_policies(&name), format!("{}/{name}", layout::BUNDLE_OWNERS)] {
        let left = store.scan(&key, None, usize::MAX).await.expect("scan");
        assert!(left.is_empty(), "{left:?}");
    }
    let again = Policies { bundles: Bundles::even(3), ..policies };
    records.create_namespace(&name, &again).await.expect("created");
    for topic in topics_of_all_bundles() {
        assert_eq!(find(&brokers, 0, &topic).await, find(&brokers, 1, &topic).await);
        assert_eq!(servers(&brokers, &topic), 1);
    }
}

#[tokio::test]
async fn a_heartbeat_topic_belongs_to_its_broker_until_that_broker_leaves() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    until("both know each other", async || b.cluster.directory().now().len() == 2).await;
    let heartbeat = |id: &str| heartbeat_of(id).expect("a topic");
    let of_a = heartbeat(a.cluster.id());
    assert!(a.cluster.is_owned(&of_a) && !b.cluster.is_owned(&of_a));
    assert!(b.cluster.is_owned(&heartbeat("gone:8080")));
}

#[tokio::test]
async fn a_late_handover_request_does_not_take_a_bundle_from_its_new_owner() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    let name = topic("x");
    find(&[&a], 0, &name).await;
    let (namespace, range) = a.cluster.held()[0].clone();
    let key = layout::bundle_owner(&namespace, range);
    let record = store.get(&key).await.expect("get").expect("a record");
    for version in [record.version.0, record.version.0 + 1] {
        let request = serde_json::json!({"version": version, "topics": {}});
        let request = serde_json::from_value(request).expect("a request");
        let refused = b.cluster.take_over(&namespace, range, request).await;
        assert!(matches!(refused, Err(BundleError::NotHere(_))), "{refused:?}");
    }
    assert!(a.cluster.is_owned(&name) && b.cluster.held().is_empty());
    assert_eq!(store.get(&key).await.expect("get").expect("a record").version, record.version);
}

#[tokio::test]
async fn a_failed_handover_releases_the_bundle() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    let name = topic("x");
    find(&[&a], 0, &name).await;
    until("both know each other", async || a.cluster.directory().now().len() == 2).await;
    let (namespace, range) = a.cluster.held()[0].clone();
    brokers_of_all_tests().remove(b.cluster.id());
    let unloaded = a.cluster.unload(&namespace, range, Some(b.cluster.id())).await;
    assert!(matches!(unloaded, Err(BundleError::NotTaken(..))), "{unloaded:?}");
    assert!(store.get(&layout::bundle_owner(&namespace, range)).await.expect("get").is_none());
    let unknown = a.cluster.unload(&namespace, range, Some("nobody:1")).await;
    assert!(matches!(unknown, Err(BundleError::NoSuchBroker(_))), "{unknown:?}");
    find(&[&a, &b], 0, &name).await;
    assert_eq!(servers(&[&a, &b], &name), 1);
}

#[tokio::test]
async fn a_claim_with_outdated_boundaries_fails() {
    let store = store().await;
    let a = broker(&store).await;
    let b = broker(&store).await;
    let name = topic("x");
    find(&[&a], 0, &name).await;
    let (namespace, whole) = a.cluster.held()[0].clone();
    let outdated = b.cluster.boundaries().get(&namespace).await.expect("read");
    a.cluster.split(&namespace, whole, SplitAt::Middle).await.expect("a split");
    b.cluster.claim(&(namespace.clone(), whole), &outdated).await.expect("no error");
    assert!(b.cluster.held().is_empty(), "the bundle was split and cannot be claimed");
    assert!(store.get(&layout::bundle_owner(&namespace, whole)).await.expect("get").is_none());
}

/// Regression test: a broker cached outdated boundaries if the notification of a split arrived during the
/// read, when there was no cache entry to invalidate yet.
#[tokio::test]
async fn boundaries_that_change_while_they_are_read_are_not_cached() {
    let store = store().await;
    let a = broker(&store).await;
    let name = topic("x");
    find(&[&a], 0, &name).await;
    let (namespace, whole) = a.cluster.held()[0].clone();
    let answers = Arc::new(Semaphore::new(0));
    let slow =
        Boundaries::new(Arc::new(SlowStore { store: Arc::new(store.clone()), answers: answers.clone() }));
    let read = slow.get(&namespace);
    tokio::pin!(read);
    assert!((&mut read).now_or_never().is_none(), "the read is still pending");
    a.cluster.split(&namespace, whole, SplitAt::Middle).await.expect("a split");
    slow.forget(&namespace);
    answers.add_permits(2);
    assert!(read.await.expect("read").bundles.has(whole));
    assert!(!slow.get(&namespace).await.expect("read").bundles.has(whole));
}
