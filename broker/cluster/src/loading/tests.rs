//! Tests that concurrent callers share one topic load, and that only permitted topics are loaded.

use std::any::Any;
use std::sync::{Arc, Mutex};

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_metadata::namespace::testing::{namespace, new_cluster, topic};
use magnetar_broker_metadata::namespace::*;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;

use super::{AutoCreate, LoadTopic, PrepareTopic, Purpose, TopicRegistry};
use crate::lookup::{Owner, SingleBroker};

/// A loader of topics without a task. Each load waits until the test signals `go`.
#[derive(Default)]
struct Loader {
    go: Signal,
    /// The task-side mailboxes of the loaded topics. Dropping one closes its topic.
    tasks: Arc<Mutex<Vec<Box<dyn Any + Send>>>>,
    /// The purpose of each load.
    purposes: Arc<Mutex<Vec<Purpose>>>,
    fails: bool,
}

impl LoadTopic for Loader {
    fn load(&self, topic: TopicName, purpose: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
        self.purposes.lock().expect("no panic").push(purpose);
        let (handle, task) = Handle::without_task(topic.as_str());
        self.tasks.lock().expect("no panic").push(Box::new(task));
        let go = self.go.clone();
        let fails = self.fails;
        async move {
            go.triggered().await;
            if fails { Err(TopicError::Persistence("no bookies".into())) } else { Ok(handle) }
        }
        .boxed()
    }
}

const AUTO_CREATE: AutoCreate = AutoCreate { topics: true, partitions_max: 100 };

async fn registry(loader: Loader) -> (Arc<TopicRegistry>, Arc<Loader>, NamespaceStore) {
    let (_, store) = new_cluster().await;
    let loader = Arc::new(loader);
    let shared = Arc::clone(&loader) as Arc<dyn LoadTopic>;
    (TopicRegistry::new(store.clone(), shared, AUTO_CREATE, Arc::new(SingleBroker(nowhere()))), loader, store)
}

fn nowhere() -> Owner {
    Owner {
        broker_url: "pulsar://localhost:1".into(),
        http_url: "http://localhost:2".into(),
        ..Owner::default()
    }
}

fn loads(loader: &Loader) -> usize {
    loader.tasks.lock().expect("no panic").len()
}

#[tokio::test]
async fn concurrent_callers_share_one_load() {
    let (registry, loader, _) = registry(Loader::default()).await;
    let name = topic("t");
    let release = async {
        tokio::task::yield_now().await;
        loader.go.trigger();
    };
    let (first, second, ()) =
        tokio::join!(registry.get_or_load(&name, true), registry.get_or_load(&name, true), release);
    assert!(first.expect("loaded").same_topic(&second.expect("loaded")));
    assert_eq!((loads(&loader), registry.loaded().len()), (1, 1));
}

/// A preparation that ends when the test gives the signal.
struct Preparer(Signal);

impl PrepareTopic for Preparer {
    fn prepare<'a>(&'a self, _: &'a TopicName, _: &'a Handle) -> BoxFuture<'a, Result<(), TopicError>> {
        Box::pin(async move {
            self.0.triggered().await;
            Ok(())
        })
    }
}

#[tokio::test]
async fn nobody_gets_a_topic_before_it_is_prepared() {
    let (registry, loader, _) = registry(Loader::default()).await;
    let prepared = Signal::new();
    registry.prepare_with(Preparer(prepared.clone()));
    loader.go.trigger();
    let name = topic("t");
    let release = async {
        while loads(&loader) == 0 {
            tokio::task::yield_now().await;
        }
        assert!(registry.get(&name).is_none());
        prepared.trigger();
    };
    let (loaded, ()) = tokio::join!(registry.get_or_load(&name, true), release);
    assert!(loaded.expect("loaded").same_topic(&registry.get(&name).expect("loaded")));
}

#[tokio::test]
async fn topics_loaded_ahead_are_waited_for_and_those_published_to_are_opened_for_that() {
    let (registry, loader, _) = registry(Loader::default()).await;
    let written = topic("written");
    let read = topic("read");
    let ahead = registry.load_ahead([(written.clone(), true), (read.clone(), false)]);
    let request = async {
        while loads(&loader) < 2 {
            tokio::task::yield_now().await;
        }
        let waiting = registry.get_or_load(&read, false);
        tokio::pin!(waiting);
        assert!((&mut waiting).now_or_never().is_none(), "the topic is still loading");
        loader.go.trigger();
        let loaded = waiting.await.expect("the caller shares the preload, which needs no existence check");
        assert!(loaded.same_topic(&registry.get(&read).expect("loaded")));
        // The mailboxes are dropped, because no task would answer the request to open a ledger.
        loader.tasks.lock().expect("no panic").clear();
    };
    tokio::join!(ahead, request);
    let mut purposes = loader.purposes.lock().expect("no panic").clone();
    purposes.sort_by_key(|purpose| *purpose == Purpose::Read);
    assert_eq!(purposes, [Purpose::Publish, Purpose::Read]);
}

#[tokio::test]
async fn a_cancelled_caller_does_not_stop_the_load() {
    let (registry, loader, _) = registry(Loader::default()).await;
    let name = topic("t");
    tokio::select! {
        biased;
        _ = registry.get_or_load(&name, true) => panic!("the load finished before the test released the loader"),
        () = async { while loads(&loader) == 0 { tokio::task::yield_now().await } } => {}
    }
    loader.go.trigger();
    registry.get_or_load(&name, true).await.expect("loaded");
    assert_eq!(loads(&loader), 1);
}

#[tokio::test]
async fn a_topic_whose_task_ended_is_loaded_anew() {
    let (registry, loader, _) = registry(Loader::default()).await;
    loader.go.trigger();
    let first = registry.get_or_load(&topic("t"), true).await.expect("loaded");
    loader.tasks.lock().expect("no panic").clear();
    assert!(first.is_closed() && registry.loaded().is_empty());
    let second = registry.get_or_load(&topic("t"), true).await.expect("loaded again");
    assert!(!second.same_topic(&first) && !second.is_closed());
}

#[tokio::test]
async fn a_failed_load_is_retried_by_the_next_caller() {
    let (registry, loader, _) = registry(Loader { fails: true, ..Loader::default() }).await;
    loader.go.trigger();
    for tried in 1..3 {
        let failed = registry.get_or_load(&topic("t"), true).await.err();
        assert!(matches!(failed, Some(LoadError::Topic(TopicError::Persistence(_)))), "{failed:?}");
        assert_eq!(loads(&loader), tried);
    }
}

#[tokio::test]
async fn only_existing_or_auto_creatable_topics_are_loaded() {
    let (registry, loader, store) = registry(Loader::default()).await;
    loader.go.trigger();
    let record = PartitionedTopicMetadata { partitions: 2, ..Default::default() };
    store.create_partitioned(&topic("p"), &record, 100).await.expect("a new topic");

    let refused = async |name: &str, create| registry.get_or_load(&topic(name), create).await.err();
    assert!(matches!(refused("no/where/t", true).await, Some(LoadError::UnknownNamespace(_))));
    assert!(matches!(refused("t", false).await, Some(LoadError::NotFound(_))));
    assert!(matches!(refused("p", true).await, Some(LoadError::Partitioned(_))));
    assert!(matches!(refused("p-partition-2", true).await, Some(LoadError::NoSuchPartition { .. })));
    let volatile = "non-persistent://public/default/t";
    assert!(matches!(refused(volatile, false).await, Some(LoadError::NotFound(_))));
    for orphan in ["t-partition-0", "non-persistent://public/default/t-partition-0"] {
        assert!(matches!(refused(orphan, true).await, Some(LoadError::NotFound(_))), "{orphan}");
    }
    assert_eq!(loads(&loader), 0);
    assert!(refused(volatile, true).await.is_none());
    assert!(refused("p-partition-1", false).await.is_none());
    assert!(refused("t", true).await.is_none());
}

#[tokio::test]
async fn a_namespace_decides_what_first_use_creates() {
    let (registry, _, store) = registry(Loader::default()).await;
    let rule = |allow, partitions| AutoTopicCreation {
        allow_auto_topic_creation: allow,
        topic_type: Some("partitioned".into()),
        default_num_partitions: Some(partitions),
        ..Default::default()
    };
    let set = async |rule: AutoTopicCreation| {
        let change = |policies: &mut Policies| {
            policies.auto_topic_creation = Some(rule.clone());
            Ok(())
        };
        store.update_namespace(&namespace("public/default"), change).await.expect("an update");
    };
    set(rule(true, 3)).await;
    assert_eq!(registry.partitions_for_use(&topic("t"), true).await.expect("created"), 3);
    set(rule(false, 3)).await;
    assert!(matches!(registry.partitions_for_use(&topic("u"), true).await, Err(LoadError::NotFound(_))));
    assert_eq!(registry.partitions_for_use(&topic("t"), true).await.expect("it exists"), 3);
}

#[tokio::test]
async fn a_topic_that_ends_by_itself_is_reported_as_departed_once() {
    let (registry, loader, _) = registry(Loader::default()).await;
    loader.go.trigger();
    for name in ["stays", "ends"] {
        registry.get_or_load(&topic(name), true).await.expect("loaded");
    }
    loader.tasks.lock().expect("no panic").pop();
    for departed in [vec![topic("ends")], vec![]] {
        registry.sweep();
        assert_eq!(Vec::from_iter(registry.take_departed()), departed);
    }
    assert_eq!(registry.loaded().len(), 1);
}

#[tokio::test]
async fn a_namespace_lists_its_own_topics_until_they_depart() {
    let (registry, loader, store) = registry(Loader::default()).await;
    loader.go.trigger();
    let other = namespace("public/other");
    store.create_namespace(&other, &Policies::default()).await.expect("a new namespace");
    let stays = topic("stays");
    let ends = topic("public/other/ends");
    for name in [&stays, &ends] {
        registry.get_or_load(name, true).await.expect("loaded");
    }
    assert_eq!(registry.loaded_of(&other), [ends]);
    loader.tasks.lock().expect("no panic").pop();
    registry.sweep();
    assert!(registry.loaded_or_loading_of(&other).is_empty());
    assert_eq!(registry.loaded_of(&namespace("public/default")), [stays]);
}

#[tokio::test]
async fn a_partition_is_added_only_while_its_partitioned_topic_exists() {
    let (registry, loader, store) = registry(Loader::default()).await;
    loader.go.trigger();
    let partition = topic("p-partition-2");
    assert!(matches!(registry.add_partition(&partition).await, Err(LoadError::NotFound(_))));
    let record = PartitionedTopicMetadata { partitions: 2, ..Default::default() };
    store.create_partitioned(&topic("p"), &record, 100).await.expect("a new topic");
    registry.add_partition(&partition).await.expect("the topic exists");
}
