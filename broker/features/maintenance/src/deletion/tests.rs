//! Tests deletion with real topics and in-process bookies, and with a broker that stalls at each of its
//! metadata writes in turn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_cluster::jobs::Job;
use magnetar_broker_cluster::loading::Loader;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_log::managed_ledger::empty_log_writes;
use magnetar_broker_message::schemas::Strategy;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{
    AutoTopicCreation, ClusterData, LoadError, Mode, PartitionedTopicMetadata, Policies, StoreError, Target,
    TenantInfo, bootstrap,
};
use magnetar_broker_topic::policies::GRANTS;
use magnetar_broker_topic::testing::{Peer, World};
use magnetar_broker_topic::{CompactionState, Handle, StartPosition, TopicError};
use magnetar_common::layout;
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{Expect, MetadataStore, Op, SharedMetadata, Version};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_pulsar::api;
use serde_json::json;

use super::resume::{SeenMarks, round};
use super::{Deletion, DeletionProgress, Deletions, Dependents};

/// A store that lets some transactions pass and blocks all later ones until `resume` is signalled. To other
/// brokers this looks like a crash, and afterwards like a process that wakes up from a long pause.
struct StallingStore {
    store: SharedMetadata,
    passing: AtomicUsize,
    stalled: Signal,
    resume: Signal,
}

impl Interceptor for StallingStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        Box::pin(async move {
            if self
                .passing
                .fetch_update(Ordering::AcqRel, Ordering::Acquire, |left| left.checked_sub(1))
                .is_err()
            {
                self.stalled.trigger();
                self.resume.triggered().await;
            }
            self.store.transact(ops).await
        })
    }
}

/// A store in which one key changes just before each transaction that names it.
struct ChangingStore {
    store: SharedMetadata,
    key: String,
}

impl Interceptor for ChangingStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        Box::pin(async move {
            if ops.iter().any(|op| op.key() == self.key) {
                self.store.put(&self.key, "changed".into(), Expect::Any).await?;
            }
            self.store.transact(ops).await
        })
    }
}

struct NoDependents;

impl Dependents for NoDependents {
    fn delete_scalable<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<(), CallError>> {
        panic!("{topic} is not a scalable topic")
    }

    fn forget_transactions<'a>(&'a self, _: &'a NamespaceName) -> BoxFuture<'a, Result<(), StoreError>> {
        Box::pin(async { Ok(()) })
    }
}

async fn world() -> World {
    let world = World::start().await;
    bootstrap(&world.env.managed_ledgers.metadata, "standalone", &ClusterData::default(), 4).await.unwrap();
    world
}

fn broker_over(world: &World, metadata: SharedMetadata) -> Arc<Deletions> {
    let mut env = world.env.clone();
    env.managed_ledgers.metadata = Arc::clone(&metadata);
    let environment = env.environment.clone();
    let loader = Arc::new(Loader(env));
    let node = Node::alone(BrokerConfig::default(), metadata, environment, Owner::default(), loader);
    Arc::new(Deletions::new(&node, Default::default(), NoDependents))
}

fn broker(world: &World) -> Arc<Deletions> {
    broker_over(world, Arc::clone(&world.env.managed_ledgers.metadata))
}

fn stalling_broker(world: &World, passing: usize) -> (Arc<Deletions>, Arc<StallingStore>) {
    let store = Arc::clone(&world.env.managed_ledgers.metadata);
    let stalling = Arc::new(StallingStore {
        store,
        passing: passing.into(),
        stalled: Signal::new(),
        resume: Signal::new(),
    });
    (broker_over(world, Arc::clone(&stalling) as SharedMetadata), stalling)
}

fn name(text: &str) -> TopicName {
    text.parse().unwrap()
}

async fn keys(broker: &Deletions) -> BTreeSet<String> {
    let all = broker.node.metadata.scan("/", None, 100_000).await.unwrap();
    all.into_iter()
        .map(|(key, _)| key)
        .filter(|key| !key.starts_with("/counters") && !key.contains("idgen"))
        .collect()
}

async fn create_namespace(broker: &Deletions, namespace: &NamespaceName) {
    match broker.node.store.create_tenant(namespace.tenant(), &TenantInfo::default()).await {
        Ok(()) | Err(StoreError::Exists(_)) => {}
        Err(error) => panic!("{error}"),
    }
    broker.remove_leftovers(namespace).await.unwrap();
    broker.node.store.create_namespace(namespace, &Policies::default()).await.unwrap();
}

async fn create_partitioned(
    broker: &Deletions,
    topic: &TopicName,
    partitions: u32,
) -> Result<(), StoreError> {
    let record = PartitionedTopicMetadata { partitions, ..Default::default() };
    broker.node.store.create_partitioned(topic, &record, partitions).await
}

async fn set_policy_and_schema(broker: &Deletions, topic: &TopicName) {
    let set = |own: &mut serde_json::Map<_, _>| drop(own.insert("max_producers_per_topic".into(), json!(5)));
    broker.node.store.update_topic_policies(topic, set).await.unwrap();
    let schema = api::Schema { r#type: api::schema::Type::String as i32, ..Default::default() };
    broker.node.schemas.add(topic, &schema, Strategy::default()).await.unwrap();
}

async fn has_policy_and_schema(broker: &Deletions, topic: &TopicName) -> [bool; 2] {
    let policies = broker.node.store.topic_policies(topic).await.unwrap();
    [policies.is_some(), broker.node.schemas.latest(topic).await.unwrap().is_some()]
}

/// Creates a topic with a policy and a schema. Each of its logs is compacted and has one message that a subscription waits for.
async fn fill(broker: &Deletions, topic: &TopicName, partitions: u32) {
    if partitions > 0 {
        create_partitioned(broker, topic, partitions).await.unwrap();
    }
    set_policy_and_schema(broker, topic).await;
    for log in logs(topic, partitions) {
        let handle = load_with_backlog(broker, &log).await;
        handle.compact().await.unwrap();
        while handle.compaction_status().await.unwrap().status == CompactionState::Running {
            tokio::task::yield_now().await;
        }
        broker.node.topics.unload(&log).await.unwrap();
    }
}

/// Stores empty topics with one subscription each, without loading them.
async fn store_empty(broker: &Deletions, namespace: &NamespaceName, count: u64) {
    let cursors = BTreeMap::from([("s".to_owned(), BTreeMap::new())]);
    for number in 0..count {
        let log = name(&format!("{namespace}/empty-{number}")).managed_ledger_name();
        broker.node.metadata.transact(empty_log_writes(&log, 1, &cursors, false, 0)).await.unwrap();
    }
}

/// Creates a topic with one message that a subscription waits for, and leaves it loaded.
async fn load_with_backlog(broker: &Deletions, topic: &TopicName) -> Handle {
    let handle = broker.node.topics.get_or_load(topic, true).await.unwrap();
    handle.create_subscription("s", StartPosition::Latest, Default::default()).await.unwrap();
    Peer::producing(&handle).await.send_all(["m"]).await;
    handle
}

fn logs(topic: &TopicName, partitions: u32) -> Vec<TopicName> {
    match partitions {
        0 => vec![topic.clone()],
        _ => (0..partitions).map(|number| topic.with_partition(number)).collect(),
    }
}

async fn assert_whole(broker: &Deletions, topic: &TopicName, partitions: u32, case: &str) {
    assert_eq!(has_policy_and_schema(broker, topic).await, [true, true], "{case}");
    for log in logs(topic, partitions) {
        let handle = broker
            .node
            .topics
            .get_or_load(&log, false)
            .await
            .unwrap_or_else(|error| panic!("{case}: {error}"));
        assert_eq!(handle.stats().await.unwrap().subscriptions["s"].msg_backlog, 1, "{case}");
    }
}

async fn resume(broker: &Deletions) {
    broker.node.failing_jobs.forget_kind(super::ResumeDeletions::KIND);
    let seen = round(broker, &SeenMarks::new()).await.unwrap_or_default();
    _ = round(broker, &seen).await;
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Plain,
    Partitioned,
    Namespace,
    Tenant,
}

async fn delete(broker: Arc<Deletions>, kind: Kind, topic: TopicName) -> Result<(), CallError> {
    match kind {
        Kind::Plain => Ok(broker.delete_topic(&topic, false).await?),
        Kind::Partitioned => broker.delete_partitioned(&topic, false).await,
        Kind::Namespace => broker.delete(&Target::Namespace(topic.namespace().clone()), true).await,
        Kind::Tenant => broker.delete(&Target::Tenant(topic.namespace().tenant().into()), true).await,
    }
}

/// Stalls a deletion at each of its writes in turn. Another broker must either find the topic whole, or refuse its use and
/// then leave no key behind. A topic of the same name is created next, and the stalled broker must not harm it when it wakes up.
async fn interrupt_at_every_write(kind: Kind) {
    let world = world().await;
    let partitions = if kind == Kind::Plain { 0 } else { 2 };
    let removes_namespace = matches!(kind, Kind::Namespace | Kind::Tenant);
    let mut resumed = 0;
    for passing in 0.. {
        let case = format!("{kind:?}, stalled after {passing} writes");
        let topic = name(&format!("t{passing}/n/orders"));
        let other = broker(&world);
        let mut before = keys(&other).await;
        create_namespace(&other, topic.namespace()).await;
        match kind {
            Kind::Plain | Kind::Partitioned => before = keys(&other).await,
            Kind::Namespace => drop(before.insert(layout::tenant(topic.namespace().tenant()))),
            Kind::Tenant => {}
        }
        fill(&other, &topic, partitions).await;
        // Unlike the compacted topic, this one is deleted in a batch.
        let batched = name(&format!("t{passing}/n/batched"));
        let fill_batched = async || {
            set_policy_and_schema(&other, &batched).await;
            load_with_backlog(&other, &batched).await;
            other.node.topics.unload(&batched).await.unwrap();
        };
        if removes_namespace {
            fill_batched().await;
        }

        let (stalling, store) = stalling_broker(&world, passing);
        let mut deletion = tokio::spawn(delete(stalling, kind, topic.clone()));
        tokio::select! {
            () = store.stalled.triggered() => {}
            outcome = &mut deletion => {
                outcome.unwrap().unwrap();
                assert_eq!(keys(&other).await, before, "{case}");
                break;
            }
        }
        if other.node.store.marked().await.unwrap().is_empty() {
            deletion.abort();
            assert_whole(&other, &topic, partitions, &case).await;
            continue;
        }
        // The topics of a marked tenant are in service until their namespace is marked.
        if kind != Kind::Tenant {
            assert!(
                other.node.topics.get_or_load(&logs(&topic, partitions)[0], true).await.is_err(),
                "{case}"
            );
        }
        resume(&other).await;
        resumed += 1;
        assert_eq!(keys(&other).await, before, "{case}");

        if removes_namespace {
            create_namespace(&other, topic.namespace()).await;
            fill_batched().await;
        }
        fill(&other, &topic, partitions).await;
        store.resume.trigger();
        let _ = deletion.await.unwrap();
        assert_whole(&other, &topic, partitions, &case).await;
        if removes_namespace {
            assert_whole(&other, &batched, 0, &case).await;
        }
    }
    assert!(resumed >= 4, "only {resumed} deletions were interrupted after their mark");
}

#[tokio::test]
async fn an_interrupted_deletion_of_a_topic_is_finished_and_spares_its_successor() {
    interrupt_at_every_write(Kind::Plain).await;
}

#[tokio::test]
async fn an_interrupted_deletion_of_a_partitioned_topic_is_finished_and_spares_its_successor() {
    interrupt_at_every_write(Kind::Partitioned).await;
}

#[tokio::test]
async fn an_interrupted_deletion_of_a_namespace_is_finished_and_spares_its_successor() {
    interrupt_at_every_write(Kind::Namespace).await;
}

#[tokio::test]
async fn an_interrupted_deletion_of_a_tenant_is_finished_and_spares_its_successor() {
    interrupt_at_every_write(Kind::Tenant).await;
}

/// Creates the namespace `public/doomed`. Also returns the keys that must be left after its deletion.
async fn doomed_namespace(broker: &Deletions) -> (NamespaceName, BTreeSet<String>) {
    let before = keys(broker).await;
    let namespace: NamespaceName = "public/doomed".parse().unwrap();
    create_namespace(broker, &namespace).await;
    (namespace, before)
}

#[tokio::test]
async fn the_topics_of_a_namespace_share_transactions() {
    let world = world().await;
    let (broker, store) = stalling_broker(&world, usize::MAX);
    let (namespace, before) = doomed_namespace(&broker).await;
    store_empty(&broker, &namespace, 1_200).await;
    let loaded = load_with_backlog(&broker, &name("public/doomed/loaded")).await;
    store.passing.store(usize::MAX, Ordering::Release);
    let deletion = broker.delete_or_begin(&Target::Namespace(namespace), true).await.unwrap();
    let transactions = usize::MAX - store.passing.load(Ordering::Acquire);
    assert_eq!(deletion, Deletion::Finished);
    assert!(transactions < 40, "the deletion took {transactions} transactions");
    assert_eq!(keys(&broker).await, before);
    loaded.closed().await;
}

#[tokio::test]
async fn the_leader_deletes_a_large_namespace_and_reports_its_progress() {
    let world = world().await;
    let broker = broker(&world);
    let (namespace, before) = doomed_namespace(&broker).await;
    let topics = broker.node.config.awaited_topics_max + 1;
    store_empty(&broker, &namespace, topics).await;
    let target = Target::Namespace(namespace);
    assert_eq!(broker.delete_or_begin(&target, true).await.unwrap(), Deletion::InBackground);
    let of_tenant = broker.status(&Target::Tenant("public".into())).await.unwrap();
    assert_eq!(of_tenant.namespaces_being_deleted, ["public/doomed"]);

    let (leader, store) = stalling_broker(&world, 40);
    let watch = async {
        store.stalled.triggered().await;
        let progress = loop {
            match leader.status(&target).await.unwrap().progress {
                Some(DeletionProgress { topics_deleted, topics_left: Some(left), .. }) => {
                    break (topics_deleted, left);
                }
                _ => tokio::task::yield_now().await,
            }
        };
        store.resume.trigger();
        progress
    };
    let no_marks = SeenMarks::new();
    let (seen, (deleted, left)) = tokio::join!(round(&leader, &no_marks), watch);
    assert!(seen.unwrap().is_empty());
    assert!(deleted > 0 && left > 0, "{deleted} topics were deleted, and {left} were left");
    assert_eq!(deleted + left, topics);
    assert!(!leader.status(&target).await.unwrap().is_being_deleted);
    assert_eq!(keys(&broker).await, before);
}

#[tokio::test]
async fn a_namespace_is_deleted_with_damaged_topics_and_those_of_a_former_owner() {
    let world = world().await;
    let former_owner = broker(&world);
    let deleter = broker(&world);
    let (namespace, before) = doomed_namespace(&deleter).await;
    store_empty(&deleter, &namespace, 100).await;
    let _open = load_with_backlog(&former_owner, &name("public/doomed/open")).await;
    let log = |local: &str| name(&format!("public/doomed/{local}")).managed_ledger_name();
    for key in [
        layout::managed_ledger(&log("empty-1")),
        layout::cursor(&log("empty-2"), "s"),
        layout::cursor(&log("gone"), "s"),
    ] {
        deleter.node.metadata.put(&key, "damaged".into(), Expect::Any).await.unwrap();
    }
    deleter.delete(&Target::Namespace(namespace), true).await.unwrap();
    assert_eq!(keys(&deleter).await, before);
}

#[tokio::test]
async fn records_that_change_before_their_batch_is_applied_are_deleted_too() {
    let world = world().await;
    let other = broker(&world);
    let log = name("public/doomed/empty-0").managed_ledger_name();
    // A changed cursor fails the batch, and a new one outlives it.
    for cursor in ["s", "new"] {
        let (namespace, before) = doomed_namespace(&other).await;
        store_empty(&other, &namespace, 3).await;
        let head = other.node.metadata.get(&layout::cursor(&log, "s")).await.unwrap().unwrap();
        let target = Target::Namespace(namespace);
        // Only the mark is written before the batch.
        let (deleter, store) = stalling_broker(&world, 1);
        let change = async {
            store.stalled.triggered().await;
            other.node.metadata.put(&layout::cursor(&log, cursor), head.bytes, Expect::Any).await.unwrap();
            store.resume.trigger();
        };
        let (deleted, ()) = tokio::join!(deleter.delete(&target, true), change);
        deleted.unwrap();
        assert_eq!(keys(&other).await, before, "{cursor}");
    }
}

#[tokio::test]
async fn a_namespace_stays_marked_while_an_orphaned_cursor_keeps_changing() {
    let world = world().await;
    let other = broker(&world);
    let (namespace, before) = doomed_namespace(&other).await;
    let key = layout::cursor(&name("public/doomed/gone").managed_ledger_name(), "s");
    other.node.metadata.put(&key, "changed".into(), Expect::Any).await.unwrap();
    let store = Arc::clone(&other.node.metadata);
    let deleter = broker_over(&world, Arc::new(ChangingStore { store, key }));
    let target = Target::Namespace(namespace);
    assert!(deleter.delete(&target, true).await.is_err());
    assert_eq!(other.node.store.marked().await.unwrap(), [target]);
    resume(&other).await;
    assert_eq!(keys(&other).await, before);
}

#[tokio::test]
async fn a_load_that_began_before_the_mark_of_its_namespace_does_not_open_the_topic() {
    let world = world().await;
    let other = broker(&world);
    let (namespace, _) = doomed_namespace(&other).await;
    let topic = name("public/doomed/t");
    other.node.topics.create(&topic).await.unwrap();
    other.node.topics.unload(&topic).await.unwrap();
    let (slow, store) = stalling_broker(&world, 0);
    let mark = async {
        store.stalled.triggered().await;
        other.node.store.mark(&Target::Namespace(namespace), Mode::Forced, None).await.unwrap();
        store.resume.trigger();
    };
    let (loaded, ()) = tokio::join!(slow.node.topics.get_or_load(&topic, false), mark);
    assert!(matches!(loaded, Err(LoadError::UnknownNamespace(_))));
}

#[tokio::test]
async fn a_first_use_that_began_before_a_deletion_creates_nothing_after_it() {
    let world = world().await;
    let deleter = broker(&world);
    let cases = [
        ("a/n/plain", Kind::Namespace),
        ("non-persistent://b/n/plain", Kind::Namespace),
        ("c/n/p-partition-1", Kind::Partitioned),
        ("non-persistent://d/n/p-partition-1", Kind::Partitioned),
    ];
    for (topic, kind) in cases.map(|(topic, kind)| (name(topic), kind)) {
        create_namespace(&deleter, topic.namespace()).await;
        if kind == Kind::Partitioned {
            create_partitioned(&deleter, &topic.whole(), 2).await.unwrap();
        }
        let (slow, store) = stalling_broker(&world, 0);
        let delete_meanwhile = async {
            store.stalled.triggered().await;
            delete(Arc::clone(&deleter), kind, topic.whole()).await.unwrap();
            let left = keys(&deleter).await;
            store.resume.trigger();
            left
        };
        let (loaded, left) = tokio::join!(slow.node.topics.get_or_load(&topic, true), delete_meanwhile);
        assert!(matches!(loaded, Err(LoadError::NotFound(_) | LoadError::UnknownNamespace(_))), "{topic}");
        assert_eq!(keys(&deleter).await, left, "{topic}");
    }
}

#[tokio::test]
async fn a_former_owner_cannot_mark_a_topic_that_another_broker_has_taken_over() {
    let world = world().await;
    let topic = name("t");
    let next_owner = broker(&world);
    fill(&next_owner, &topic, 0).await;
    let (former_owner, store) = stalling_broker(&world, usize::MAX);
    former_owner.node.topics.get_or_load(&topic, false).await.unwrap();
    store.passing.store(0, Ordering::Release);
    let take_over = async {
        store.stalled.triggered().await;
        next_owner.node.topics.get_or_load(&topic, false).await.unwrap();
        store.resume.trigger();
    };
    let (deleted, ()) = tokio::join!(former_owner.delete_topic(&topic, false), take_over);
    assert!(deleted.is_err());
    resume(&next_owner).await;
    assert_whole(&next_owner, &topic, 0, "after the refused deletion").await;
}

#[tokio::test]
async fn a_partitioned_topic_with_one_client_is_not_partly_deleted() {
    let world = world().await;
    let topic = name("t");
    let broker = broker(&world);
    fill(&broker, &topic, 3).await;
    let _producer =
        Peer::producing(&broker.node.topics.get_or_load(&topic.with_partition(2), false).await.unwrap())
            .await;
    let refused = broker.delete_partitioned(&topic, false).await;
    assert!(matches!(refused, Err(CallError::Here(LoadError::Topic(TopicError::InUse(_))))), "{refused:?}");
    assert_whole(&broker, &topic, 3, "after the refused deletion").await;
}

#[tokio::test]
async fn stored_partitions_that_no_record_counts_block_a_smaller_topic_and_are_deleted_with_their_topic() {
    let world = world().await;
    let topic = name("t");
    let broker = broker(&world);
    broker.node.topics.create(&name("t-partition-04")).await.unwrap();
    let before = keys(&broker).await;
    broker.node.topics.create(&topic.with_partition(2)).await.unwrap();
    assert!(matches!(create_partitioned(&broker, &topic, 2).await, Err(StoreError::Invalid(_))));
    create_partitioned(&broker, &topic, 3).await.unwrap();
    // An interrupted attempt to add partitions leaves this one.
    broker.node.topics.create(&topic.with_partition(3)).await.unwrap();
    broker.delete_partitioned(&topic, false).await.unwrap();
    assert_eq!(keys(&broker).await, before);
}

#[tokio::test]
async fn a_tenant_is_deleted_with_every_kind_of_topic_and_record() {
    let world = world().await;
    let broker = broker(&world);
    // This tenant's name starts with the name of the tenant that is deleted.
    create_namespace(&broker, &"acme2/shop".parse().unwrap()).await;
    fill(&broker, &name("acme2/shop/orders"), 0).await;
    let before = keys(&broker).await;

    let namespace: NamespaceName = "acme/shop".parse().unwrap();
    create_namespace(&broker, &namespace).await;
    fill(&broker, &name("acme/shop/plain"), 0).await;
    fill(&broker, &name("acme/shop/with/slashes"), 2).await;
    set_policy_and_schema(&broker, &name("acme/shop/never-created")).await;
    set_policy_and_schema(&broker, &name("acme/deleted-by-an-older-release/t")).await;
    create_partitioned(&broker, &name("non-persistent://acme/shop/parts"), 2).await.unwrap();
    let volatile = broker.node.topics.get_or_load(&name("non-persistent://acme/shop/v"), true).await.unwrap();
    let quota = layout::resource_quota(Some((&namespace, "0x00000000_0xffffffff".parse().unwrap())));
    let of_protocols = magnetar_broker_metadata::records::Area::ALL
        .map(|area| format!("{}/{namespace}/kind/name", area.root()));
    let others = [quota, layout::resource_group("tenant:acme"), layout::local_policies(&namespace)];
    for key in others.into_iter().chain(of_protocols) {
        broker
            .node
            .store
            .change_setting(&key, "a record", |_: &mut serde_json::Map<_, _>| Ok(()))
            .await
            .unwrap();
    }

    broker.delete(&Target::Tenant("acme".into()), true).await.unwrap();
    assert_eq!(keys(&broker).await, before);
    volatile.closed().await;
}

#[tokio::test]
async fn grants_on_a_topic_and_on_its_partitions_are_revoked_with_it() {
    let world = world().await;
    let topic = name("t");
    let broker = broker(&world);
    fill(&broker, &topic, 1).await;
    let grants = |topics: &[&str]| {
        let each = topics.iter().map(|local| (name(local).to_string(), json!({"eve": ["consume"]})));
        json!({ "destination_auth": serde_json::Map::from_iter(each) })
    };
    let grant = |policies: &mut Policies| {
        policies.others.insert(GRANTS.into(), grants(&["t", "t-partition-0", "t-partition-9", "t2"]));
        Ok(())
    };
    broker.node.store.update_namespace(topic.namespace(), grant).await.unwrap();
    broker.delete_partitioned(&topic, false).await.unwrap();
    assert_eq!(
        broker.node.store.namespace(topic.namespace()).await.unwrap().unwrap().others[GRANTS],
        grants(&["t2"])
    );
}

#[tokio::test]
async fn a_topic_with_more_ledgers_than_one_transaction_holds_leaves_none() {
    let world = world().await;
    let topic = name("t");
    let broker = broker(&world);
    let before = keys(&broker).await;
    fill(&broker, &topic, 0).await;
    for _ in 0..130 {
        Peer::producing(&broker.node.topics.get_or_load(&topic, false).await.unwrap())
            .await
            .send_all(["m"])
            .await;
        broker.node.topics.unload(&topic).await.unwrap();
    }
    assert!(keys(&broker).await.len() > before.len() + 130);
    broker.delete_topic(&topic, false).await.unwrap();
    assert_eq!(keys(&broker).await, before);
}

#[tokio::test]
async fn a_new_namespace_inherits_nothing_that_an_older_release_left() {
    let world = world().await;
    let topic = name("acme/shop/later");
    let broker = broker(&world);
    set_policy_and_schema(&broker, &topic).await;
    create_namespace(&broker, topic.namespace()).await;
    assert_eq!(has_policy_and_schema(&broker, &topic).await, [false, false]);
    set_policy_and_schema(&broker, &topic).await;
    assert!(matches!(broker.remove_leftovers(topic.namespace()).await, Err(StoreError::Exists(_))));
    assert_eq!(has_policy_and_schema(&broker, &topic).await, [true, true]);
}

#[tokio::test]
async fn requests_that_must_wait_for_a_namespaces_deletion_say_so() {
    let world = world().await;
    let topic = name("lone/shop/orders");
    let broker = broker(&world);
    create_namespace(&broker, topic.namespace()).await;
    let target = Target::Namespace(topic.namespace().clone());
    broker.node.store.mark(&target, Mode::Forced, None).await.unwrap();
    let creation = broker.remove_leftovers(topic.namespace()).await.unwrap_err();
    let deletion = broker.begin(&Target::Tenant("lone".into()), false).await.unwrap_err();
    for error in [creation, deletion] {
        assert_eq!(error.to_string(), target.being_deleted().to_string());
    }
}

#[tokio::test]
async fn an_unforced_deletion_is_withdrawn_if_a_topic_was_created_just_before_its_mark() {
    let world = world().await;
    let topic = name("t");
    let broker = broker(&world);
    fill(&broker, &topic, 0).await;
    for target in [Target::Namespace(topic.namespace().clone()), Target::Tenant("public".into())] {
        broker.node.store.mark(&target, Mode::IfEmpty, None).await.unwrap();
        resume(&broker).await;
        assert_eq!(broker.node.store.marked().await.unwrap(), []);
        assert_whole(&broker, &topic, 0, &target.to_string()).await;
    }
}

#[tokio::test]
async fn a_recreated_topic_has_a_new_incarnation_and_keeps_it_over_reloads() {
    let world = world().await;
    let broker = broker(&world);
    let id = async |topic: &TopicName| broker.node.store.incarnation(topic).await.unwrap().unwrap();
    for (topic, partitions, kind) in [(name("plain"), 0, Kind::Plain), (name("parts"), 2, Kind::Partitioned)]
    {
        fill(&broker, &topic, partitions).await;
        let first = id(&topic).await;
        assert_whole(&broker, &topic, partitions, "the first topic").await;
        assert_eq!(id(&topic).await, first);
        delete(Arc::clone(&broker), kind, topic.clone()).await.unwrap();
        fill(&broker, &topic, partitions).await;
        assert_ne!(id(&topic).await, first, "{topic}");
    }
}

#[tokio::test]
async fn dead_letter_and_retry_topics_are_auto_created_without_partitions() {
    let world = world().await;
    let broker = broker(&world);
    let partitioned = |policies: &mut Policies| {
        policies.auto_topic_creation = Some(AutoTopicCreation {
            allow_auto_topic_creation: true,
            topic_type: Some("partitioned".into()),
            default_num_partitions: Some(3),
            ..Default::default()
        });
        Ok(())
    };
    broker.node.store.update_namespace(&NamespaceName::default_namespace(), partitioned).await.unwrap();
    for (topic, partitions) in [("t", 3), ("t-s-DLQ", 0), ("t-s-RETRY", 0), ("t-DLQ-copy", 3)] {
        assert_eq!(
            broker.node.topics.partitions_for_use(&name(topic), true).await.unwrap(),
            partitions,
            "{topic}"
        );
    }
}
