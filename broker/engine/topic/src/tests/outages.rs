//! Tests that a topic keeps serving its clients while its requests wait for the metadata store or the object store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_log::managed_ledger::{ManagedLedger, MlConfig};
use magnetar_broker_log::offload::{MemoryObjects, OffloadPolicy, Store, StoreInfo, Tier, TierSettings};
use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{MetadataError, MetadataStore, Op, SharedMetadata, Value, Version};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

use crate::operation::OPERATION_TIMEOUT;
use crate::policies::{Fixed, Inactive, Keeps, TopicPolicies};
use crate::testing::*;
use crate::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
enum Silence {
    None,
    /// Reads succeed, as they do just before an outage begins.
    Writes,
    All,
}

/// A metadata store whose requests wait until its silence ends.
struct SilentStore {
    store: SharedMetadata,
    silence: watch::Sender<Silence>,
    held: AtomicUsize,
    /// Makes the waiting reads fail.
    timeouts: Notify,
}

impl SilentStore {
    fn set(&self, silence: Silence) {
        self.held.store(0, Ordering::Release);
        self.silence.send_replace(silence);
    }

    async fn pass_below(&self, level: Silence) {
        let mut silence = self.silence.subscribe();
        if *silence.borrow() >= level {
            self.held.fetch_add(1, Ordering::AcqRel);
        }
        silence.wait_for(|silence| *silence < level).await.unwrap();
    }

    /// Starts a request, and returns when it waits for this store.
    async fn hold<T: Send + 'static>(
        &self,
        request: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let request = tokio::spawn(request);
        until("the request reaches the metadata store", async || self.held.load(Ordering::Acquire) > 0).await;
        request
    }
}

impl Interceptor for SilentStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        let timed_out = self.timeouts.notified();
        async move {
            tokio::select! {
                () = self.pass_below(Silence::All) => self.store.get(key).await,
                () = timed_out => unavailable().await,
            }
        }
        .boxed()
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        self.pass_below(Silence::Writes).then(|()| self.store.transact(ops)).boxed()
    }
}

async fn with_silent_store() -> (World, Arc<SilentStore>) {
    let mut world = World::start().await;
    let store = Arc::clone(&world.env.managed_ledgers.metadata);
    let silent = Arc::new(SilentStore {
        store,
        silence: watch::Sender::new(Silence::None),
        held: 0.into(),
        timeouts: Notify::new(),
    });
    world.env.managed_ledgers.metadata = silent.clone();
    (world, silent)
}

async fn outcome<T>(request: JoinHandle<T>) -> T {
    until("the request is answered", async || request.is_finished()).await;
    request.await.unwrap()
}

async fn create(topic: &Handle, name: &str) -> Result<(), TopicError> {
    topic.create_subscription(name, StartPosition::Earliest, BTreeMap::new()).await
}

fn subscribe(peer: &Peer, name: &str) -> impl Future<Output = Result<(), TopicError>> + use<> {
    let request = peer.subscribe(0, name, SubscriptionType::Exclusive);
    let topic = peer.topic.clone();
    async move { topic.subscribe(request).await }
}

type Request = fn(Handle) -> BoxFuture<'static, Result<(), TopicError>>;

macro_rules! requests {
    ($topic:ident: $($request:expr,)*) => {
        vec![$((stringify!($request), (|$topic| async move { $request.await.map(drop) }.boxed()) as Request),)*]
    };
}

/// Requests that leave the end of the log alone. The subscription `idle` exists and has no consumer.
fn requests_beside_publishing() -> Vec<(&'static str, Request)> {
    let with_subscription = requests![topic:
        async {
            let peer = Peer::new(&topic);
            let request = AddProducer { initial_subscription: Some("new".into()), ..peer.add_producer(0) };
            topic.add_producer(request).await
        },
        async { subscribe(&Peer::new(&topic), "new").await },
    ];
    let of_operators = requests![topic:
        create(&topic, "new"),
        topic.delete_subscription("idle", false),
        topic.skip_all("idle"),
        topic.skip("idle", 1),
        topic.reset_cursor("idle", SeekTarget::Id(StartPosition::Latest)),
        topic.reset_cursor("idle", SeekTarget::PublishTime(0)),
        topic.set_paused("idle", true),
        topic.replicated("idle", Some(true)),
        topic.subscription_properties("idle", Some([("a".into(), "b".into())].into())),
        topic.change_properties(vec![("a".into(), Some("b".into()))]),
        topic.compact(),
        topic.truncate(),
    ];
    with_subscription.into_iter().chain(of_operators).collect()
}

async fn check_traffic_during(silence: Silence, requests: Vec<(&'static str, Request)>) {
    let (world, store) = with_silent_store().await;
    for (number, (text, request)) in requests.into_iter().enumerate() {
        let topic = world.named(&format!("{TOPIC}-{number}")).await;
        create(&topic, "idle").await.unwrap();
        let mut consumer = Peer::consuming(&topic, SubscriptionType::Exclusive).await;
        let mut producer = Peer::producing(&topic).await;
        let before = producer.send_all(["before"]).await;
        consumer.message().await;
        consumer.ack(0, &before).await;

        println!("{text}");
        store.set(silence);
        let request = store.hold(request(topic.clone())).await;
        let during = producer.send_all(["during"]).await;
        assert_eq!(consumer.texts(1).await, ["during"], "{text}");
        consumer.ack(0, &during).await;
        Peer::producing(&topic).await;
        assert!(!request.is_finished(), "{text} must be confirmed only when it is durable");

        store.set(Silence::None);
        outcome(request).await.unwrap_or_else(|error| panic!("{text}: {error}"));
    }
}

#[tokio::test]
async fn no_request_holds_up_the_clients_while_the_metadata_store_is_silent() {
    let mut requests = requests_beside_publishing();
    requests.extend(
        requests![topic: topic.terminate(), topic.index(), topic.capture(), topic.close_if_taken_over(),],
    );
    check_traffic_during(Silence::All, requests).await;
}

#[tokio::test]
async fn no_request_holds_up_the_clients_if_the_metadata_store_falls_silent_after_it_has_begun() {
    check_traffic_during(Silence::Writes, requests_beside_publishing()).await;
}

#[tokio::test]
async fn a_consumer_that_leaves_while_its_subscription_is_created_is_not_added() {
    let (world, store) = with_silent_store().await;
    let topic = world.topic().await;
    for closes_connection in [false, true] {
        let name = format!("closes-connection-{closes_connection}");
        let peer = Peer::new(&topic);
        store.set(Silence::All);
        let request = store.hold(subscribe(&peer, &name)).await;
        if closes_connection {
            topic.connection_closed(peer.id);
        } else {
            topic.close_consumer(peer.consumer(0)).await.unwrap();
        }
        assert!(outcome(request).await.is_err());
        store.set(Silence::None);
        subscribe(&Peer::new(&topic), &name).await.expect("the subscription has no other consumer");
    }
}

#[tokio::test]
async fn requests_fail_at_their_deadline_and_only_one_that_has_begun_takes_effect() {
    let (world, store) = with_silent_store().await;
    let topic = world.topic().await;
    store.set(Silence::All);
    let begun = store.hold(subscribe(&Peer::new(&topic), "begun")).await;
    let mut waiting = Box::pin(subscribe(&Peer::new(&topic), "waiting"));
    assert!(waiting.as_mut().now_or_never().is_none());
    topic.subscriptions().await.unwrap();

    world.clock.advance(OPERATION_TIMEOUT);
    assert!(matches!(outcome(begun).await, Err(TopicError::NotReady(_))));
    assert!(matches!(waiting.await, Err(TopicError::NotReady(_))));
    store.set(Silence::None);
    create(&topic, "later").await.unwrap();
    assert_eq!(topic.subscriptions().await.unwrap(), ["begun", "later"]);
    assert!(topic.stats().await.unwrap().subscriptions["begun"].consumers.is_empty());
}

#[tokio::test]
async fn only_the_first_request_of_an_outage_holds_up_the_others_until_its_timeout() {
    let (world, store) = with_silent_store().await;
    let topic = world.topic().await;
    let start = |name: &'static str| {
        let topic = topic.clone();
        async move { create(&topic, name).await }
    };
    store.set(Silence::All);
    let first = store.hold(start("first")).await;
    world.clock.advance(OPERATION_TIMEOUT / 2);
    store.timeouts.notify_waiters();
    assert!(outcome(first).await.is_err());

    store.set(Silence::All);
    let second = store.hold(start("second")).await;
    world.clock.advance(Duration::from_secs(1));
    assert!(outcome(second).await.is_err());
    store.set(Silence::None);
    start("third").await.unwrap();
    assert_eq!(topic.subscriptions().await.unwrap(), ["third"]);
}

#[tokio::test]
async fn no_consumer_joins_a_subscription_that_is_being_deleted_or_moved() {
    let (world, store) = with_silent_store().await;
    let requests = requests![topic:
        topic.delete_subscription("s", false),
        topic.reset_cursor("s", SeekTarget::Id(StartPosition::Latest)),
    ];
    for (number, (text, request)) in requests.into_iter().enumerate() {
        let topic = world.named(&format!("{TOPIC}-{number}")).await;
        create(&topic, "s").await.unwrap();
        store.set(Silence::Writes);
        let request = store.hold(request(topic.clone())).await;
        let peer = Peer::new(&topic);
        let mut joining = Box::pin(subscribe(&peer, "s"));
        assert!(joining.as_mut().now_or_never().is_none());
        assert!(topic.stats().await.unwrap().subscriptions["s"].consumers.is_empty(), "{text}");

        store.set(Silence::None);
        outcome(request).await.unwrap();
        joining.await.unwrap();
        assert_eq!(topic.stats().await.unwrap().subscriptions["s"].consumers.len(), 1, "{text}");
    }
}

#[tokio::test]
async fn a_cursor_that_moves_back_keeps_its_entries_before_the_move_is_durable() {
    let (mut world, store) = with_silent_store().await;
    world.env.config = MlConfig { max_entries_per_ledger: 2, ..MlConfig::default() };
    let topic = world.topic().await;
    for name in ["rewound", "slow"] {
        create(&topic, name).await.unwrap();
    }
    let mut producer = Peer::producing(&topic).await;
    for text in numbers(0..9) {
        producer.send_all([text]).await;
    }
    topic.skip_all("rewound").await.unwrap();
    let topic = world.reload(&topic).await;
    world.clock.advance(READER_GRACE_PERIOD);
    topic.skip("slow", 1).await.unwrap();

    store.set(Silence::Writes);
    let moved = topic.clone();
    let rewind = async move { moved.reset_cursor("rewound", SeekTarget::Id(StartPosition::Earliest)).await };
    let rewind = store.hold(rewind).await;
    topic.skip_all("slow").await.unwrap();
    store.set(Silence::None);
    outcome(rewind).await.unwrap();

    let mut consumer = Peer::new(&topic);
    consumer.join(0, "rewound", SubscriptionType::Exclusive, 100).await;
    assert_eq!(consumer.texts(1).await, ["0"]);
}

#[tokio::test]
async fn an_exclusive_producer_is_answered_only_when_its_epoch_is_durable() {
    let (world, store) = with_silent_store().await;
    let topic = world.topic().await;
    topic.prepare().await.unwrap();
    let peer = Peer::new(&topic);
    let exclusive =
        || AddProducer { access_mode: AccessMode::Exclusive, name: Some("p".into()), ..peer.add_producer(0) };
    store.set(Silence::Writes);
    let request = exclusive();
    let asked = topic.clone();
    let first = store.hold(async move { asked.add_producer(request).await }).await;
    let mut repeated = Box::pin(topic.add_producer(exclusive()));
    assert!(repeated.as_mut().now_or_never().is_none());
    let shared = topic.add_producer(peer.add_producer(1)).await;
    assert!(matches!(shared, Err(TopicError::ProducerBusy { .. })));
    assert!(!first.is_finished() && repeated.as_mut().now_or_never().is_none());

    store.set(Silence::None);
    assert_eq!(outcome(first).await.unwrap().topic_epoch, Some(0));
    assert_eq!(repeated.await.unwrap().topic_epoch, Some(0));
    assert_eq!(world.reload(&topic).await.stats().await.unwrap().topic_epoch, Some(0));
}

#[tokio::test]
async fn a_new_subscription_of_any_type_advances_although_its_start_is_before_all_ledgers() {
    let (world, store) = with_silent_store().await;
    for kind in [SubscriptionType::Exclusive, SubscriptionType::Shared, SubscriptionType::KeyShared] {
        let topic = world.named(&format!("{TOPIC}-{}", kind.name())).await;
        let mut consumer = Peer::new(&topic);
        let request = consumer.subscribe(0, "s", kind);
        let asked = topic.clone();
        // The topic's first ledger appears while the cursor is stored.
        let log = topic.run_sync(|topic| topic.state.log_snapshot()).await.unwrap();
        assert!(log.list.is_empty());
        store.set(Silence::Writes);
        let request = store.hold(async move { asked.subscribe(request).await }).await;
        topic.run_sync(|topic| topic.state.log.stored_mut().map(ManagedLedger::start_writing)).await.unwrap();
        let has_ledger =
            async || topic.run_sync(|topic| Ok(!topic.state.log.ledgers().is_empty())).await.unwrap();
        until("the ledger is listed", has_ledger).await;
        store.set(Silence::None);
        outcome(request).await.unwrap();

        topic.flow(consumer.consumer(0), 10);
        let sent = Peer::producing(&topic).await.send_all(["a"]).await;
        consumer.message().await;
        consumer.ack(0, &sent).await;
        let mark = topic.run_sync(|topic| Ok(topic.decide().needed_after())).await.unwrap();
        assert_eq!(mark, Some(sent[0].into()), "{kind:?}");
    }
}

#[tokio::test]
async fn a_repeated_request_keeps_the_index_of_one_that_has_timed_out() {
    let (world, store) = with_silent_store().await;
    let topic = world.topic().await;
    let index = || {
        let topic = topic.clone();
        async move { topic.index().await }
    };
    store.set(Silence::Writes);
    let first = store.hold(index()).await;
    // A request reaches the queue after a few round trips to the topic's task, which shares this thread.
    let let_it_queue = async || {
        for _ in 0..10 {
            topic.subscriptions().await.unwrap();
        }
    };
    world.clock.advance(OPERATION_TIMEOUT / 2);
    let second = tokio::spawn(index());
    let_it_queue().await;
    world.clock.advance(OPERATION_TIMEOUT / 2);
    assert!(outcome(first).await.is_err());
    let repeated = tokio::spawn(index());
    let_it_queue().await;
    store.set(Silence::None);

    let bounds = outcome(second).await.unwrap();
    outcome(repeated).await.unwrap();
    Peer::producing(&topic).await.send_all(["a"]).await;
    until("the bounds include the message", async || bounds.borrow().end == 1).await;
}

#[tokio::test]
async fn a_topic_is_not_deleted_as_inactive_while_it_gets_a_subscription() {
    let (mut world, store) = with_silent_store().await;
    let inactive = Some(Inactive { after: Duration::ZERO, keeps: Keeps::Subscriptions });
    world.env.policies = Arc::new(Fixed(TopicPolicies { inactive, ..Default::default() }));
    let topic = world.topic().await;
    store.set(Silence::All);
    let asked = topic.clone();
    let creation = store.hold(async move { create(&asked, "s").await }).await;
    let closed = topic.clone();
    let deletion =
        tokio::spawn(async move { closed.close(CloseReason::Inactive { before: Duration::ZERO }).await });
    let refusal = outcome(deletion).await.unwrap_err().to_string();
    assert!(refusal.contains("a request is changing it"), "{refusal}");
    store.set(Silence::None);
    outcome(creation).await.unwrap();
}

/// A metadata store that fails at its next write, and then at every request while it is down.
struct InterruptedStore {
    store: SharedMetadata,
    /// Whether the write that fails takes effect, if the next one is to fail.
    applies_next: Mutex<Option<bool>>,
    /// Whether the store goes down with that write.
    begins_outage: bool,
    is_down: AtomicBool,
    is_full: AtomicBool,
}

fn unavailable<T: Send + 'static>() -> StoreFuture<'static, T> {
    futures::future::err(MetadataError::Unavailable("the test has stopped it".into())).boxed()
}

impl Interceptor for InterruptedStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        if self.is_down.load(Ordering::Acquire) { unavailable() } else { self.store.get(key) }
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        let applies = self.applies_next.lock().take();
        async move {
            if let Some(applies) = applies {
                if applies {
                    self.store.transact(ops).await.unwrap();
                }
                self.is_down.store(self.begins_outage, Ordering::Release);
            } else if !self.is_down.load(Ordering::Acquire) && !self.is_full.load(Ordering::Acquire) {
                return self.store.transact(ops).await;
            }
            unavailable().await
        }
        .boxed()
    }
}

async fn with_interrupted_store(begins_outage: bool) -> (World, Arc<InterruptedStore>) {
    let mut world = World::start().await;
    let store = Arc::new(InterruptedStore {
        store: Arc::clone(&world.env.managed_ledgers.metadata),
        applies_next: Mutex::new(None),
        begins_outage,
        is_down: false.into(),
        is_full: false.into(),
    });
    world.env.managed_ledgers.metadata = store.clone();
    (world, store)
}

fn changes_of_cursors() -> Vec<(&'static str, Request)> {
    requests![topic: create(&topic, "new"), topic.delete_subscription("idle", false),]
}

#[tokio::test]
async fn a_topic_knows_its_stored_cursors_after_a_write_without_a_response() {
    let (world, store) = with_interrupted_store(true).await;
    for applies in [true, false] {
        for (number, (text, request)) in changes_of_cursors().into_iter().enumerate() {
            let name = format!("{TOPIC}-{applies}-{number}");
            let topic = world.named(&name).await;
            create(&topic, "idle").await.unwrap();
            *store.applies_next.lock() = Some(applies);
            let request = tokio::spawn(request(topic.clone()));
            until("the outage begins", async || store.is_down.load(Ordering::Acquire)).await;
            world.clock.advance(OPERATION_TIMEOUT);
            assert!(outcome(request).await.is_err(), "{text}");

            store.is_down.store(false, Ordering::Release);
            let is_idle = async || {
                world.clock.advance(Duration::from_millis(100));
                topic.run_sync(|topic| Ok(topic.state.operations.is_idle())).await.unwrap()
            };
            until("the operation ends", is_idle).await;
            let known = topic.subscriptions().await.unwrap();
            assert_eq!(world.named(&name).await.subscriptions().await.unwrap(), known, "{text}");
        }
    }
}

#[tokio::test]
async fn a_lost_response_to_the_creation_of_a_cursor_fails_no_client() {
    let (mut world, store) = with_interrupted_store(false).await;
    world.env.policies = Arc::new(Fixed(TopicPolicies { deduplication: true, ..Default::default() }));
    let topic = open(world.env.clone(), TOPIC.parse().unwrap(), Purpose::Publish).await.unwrap();
    *store.applies_next.lock() = Some(true);
    Peer::producing(&topic).await.send_all(numbers(0..3)).await;
    assert!(store.applies_next.lock().replace(true).is_none(), "deduplication has stored its cursor");
    assert_eq!(Peer::consuming(&topic, SubscriptionType::Exclusive).await.texts(3).await, ["0", "1", "2"]);
    assert!(store.applies_next.lock().is_none());
}

#[tokio::test]
async fn a_request_fails_at_once_if_the_metadata_store_refuses_only_writes() {
    let (world, store) = with_interrupted_store(true).await;
    let topic = world.topic().await;
    create(&topic, "idle").await.unwrap();
    store.is_full.store(true, Ordering::Release);
    for (text, request) in changes_of_cursors() {
        assert!(outcome(tokio::spawn(request(topic.clone()))).await.is_err(), "{text}");
    }
    assert_eq!(topic.subscriptions().await.unwrap(), ["idle"]);
}

#[tokio::test]
async fn a_queue_that_refuses_messages_when_full_is_counted_while_the_object_store_is_down() {
    let mut world = World::start().await;
    let objects = MemoryObjects::default();
    world.env.tier = Some(new_tier(&world, &objects));
    let attach = async |topic: &Handle| {
        let limit = LengthLimit { messages: Some(10), bytes: None };
        let options = QueueOptions { limit, drops_head: false, ..super::queues::plain() };
        super::queues::Protocol::attach(topic, options).await
    };
    let first = world.topic().await;
    create(&first, "s").await.unwrap();
    let _queue = attach(&first).await;
    Peer::producing(&first).await.send_all(numbers(0..5)).await;
    first.close(CloseReason::Unload).await.unwrap();

    // No queue is attached while the next owner offloads the ledger.
    let policies = TopicPolicies { offload: Some(offload_at_once().into()), ..Default::default() };
    world.env.policies = Arc::new(Fixed(policies));
    let second = world.topic().await;
    let is_uploaded = async || {
        world.clock.advance(Duration::from_micros(100));
        let log = second.run_sync(|topic| topic.state.log_snapshot()).await.unwrap();
        log.list.iter().any(|(_, info)| info.is_offloaded())
    };
    until("the ledger is uploaded", is_uploaded).await;
    assert!(second.released_ledgers().await.unwrap().is_empty());
    *objects.failing.lock() = Some(false);
    world.env.tier = Some(new_tier(&world, &objects));
    assert_eq!(attach(&world.topic().await).await.status(true).await.ready.messages, 5);
}

fn offload_at_once() -> OffloadPolicy {
    OffloadPolicy { threshold_bytes: Some(0), deletion_lag: Some(Duration::ZERO), ..OffloadPolicy::MANUAL }
}

fn new_tier(world: &World, objects: &MemoryObjects) -> Arc<Tier> {
    let info = StoreInfo { bucket: "bucket".into(), accepts_offloading: true, ..StoreInfo::default() };
    let settings =
        TierSettings { cache_bytes: 128 << 20, upload_bytes_per_second: 0, deletion_grace: Duration::ZERO };
    Tier::new(vec![Store::new(info, Arc::new(objects.clone()))], settings, world.clock.clone())
}

#[tokio::test]
async fn deduplication_recovers_from_a_crash_while_the_object_store_is_down() {
    let mut world = World::start().await;
    let objects = MemoryObjects::default();
    let policies =
        TopicPolicies { deduplication: true, offload: Some(offload_at_once().into()), ..Default::default() };
    world.env.policies = Arc::new(Fixed(policies));
    world.env.tier = Some(new_tier(&world, &objects));
    let connect = async |topic: &Handle| {
        let peer = Peer::new(topic);
        let ready = topic.add_producer(AddProducer { name: Some("p".into()), ..peer.add_producer(0) }).await;
        (peer, ready.unwrap().last_sequence_id)
    };
    let first = world.topic().await;
    create(&first, "s").await.unwrap();
    connect(&first).await.0.send_all(numbers(0..5)).await;

    // Each load takes the topic over from an owner that has not closed it.
    let second = world.topic().await;
    let is_released = async || {
        // Cursors are written after a short delay.
        world.clock.advance(Duration::from_micros(100));
        let log = second.run_sync(|topic| topic.state.log_snapshot()).await.unwrap();
        log.list.iter().any(|(_, info)| info.is_released())
    };
    until("only the object store has the ledger", is_released).await;
    *objects.failing.lock() = Some(false);
    world.env.tier = Some(new_tier(&world, &objects));
    assert_eq!(connect(&world.topic().await).await.1, 4);
}
