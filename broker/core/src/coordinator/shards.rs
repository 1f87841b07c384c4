//! Starts the coordinators of the shards that this broker serves, and follows the number of shards.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::{LoadError, StoreError};
use magnetar_broker_topic::RateQuota;
use magnetar_common::backoff::Backoff;
use magnetar_common::layout;
use magnetar_common::runtime::chained;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};

use super::handle::{Coordinator, Unavailable};
use super::locating::Locations;
use super::machine::StateMachine;
use super::scope::Scope;
use super::task::{self, Failure};
use crate::state_topic::{SHARDS_MAX, StateTopic};

/// Maximum number of queued requests at one coordinator. Further requests wait in their connections.
const REQUESTS_MAX: usize = 256;

/// Maximum time that a request waits for a coordinator to replay its shard.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a stopped coordinator is restarted. It doubles while the shard cannot be replayed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Interval between reads of the number of shards while its record does not change. The format version also affects it.
const COUNT_INTERVAL: Duration = Duration::from_secs(60);
const COUNT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// This broker's coordinators for one state topic.
pub struct Coordinators<M: StateMachine> {
    pub(super) topic: StateTopic,
    /// All shards that the topic can ever have.
    shards: Vec<Shard<M>>,
    /// This broker's view of the number of shards.
    count: watch::Sender<u32>,
    /// Whether a watch keeps `count` up to date. A broker without a protocol's port has no watch for its topic.
    is_followed: AtomicBool,
    pub(super) locations: Mutex<Locations>,
    on_start: OnStart<M>,
}

type OnStart<M> = Box<dyn Fn(&Coordinator<M>) + Send + Sync>;

struct Shard<M: StateMachine> {
    number: u32,
    topic: TopicName,
    /// The latest coordinator, which may have stopped.
    coordinator: Mutex<Option<Coordinator<M>>>,
    started: Notify,
}

/// The action to take when a shard has never been written.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Create,
    Fail,
}

impl<M: StateMachine> Coordinators<M> {
    pub fn new(topic: StateTopic) -> Self {
        Self::with_helpers(topic, |_| {})
    }

    /// `on_start` starts the tasks that do IO on behalf of a new coordinator. They must end when its machine is dropped.
    pub fn with_helpers(
        topic: StateTopic,
        on_start: impl Fn(&Coordinator<M>) + Send + Sync + 'static,
    ) -> Self {
        let shard = |number| Shard {
            number,
            topic: topic.shard_topic(number),
            coordinator: Mutex::new(None),
            started: Notify::new(),
        };
        Coordinators {
            topic,
            shards: (0..SHARDS_MAX).map(shard).collect(),
            count: watch::Sender::new(topic.initial_shards),
            is_followed: AtomicBool::new(false),
            locations: Mutex::default(),
            on_start: Box::new(on_start),
        }
    }

    /// Returns the number of shards as this broker knows it. To reach all shards, use [`StateTopic::read_count`].
    pub fn count(&self) -> u32 {
        *self.count.borrow()
    }

    /// Works like [`Self::count`], but reads the number unless a watch follows it.
    pub(super) async fn recent_count(&self, node: &Node) -> Result<u32, StoreError> {
        if self.is_followed.load(Ordering::Relaxed) {
            return Ok(self.count());
        }
        self.topic.read_count(node).await
    }

    /// Returns whether the topic has this shard. Only the metadata store can deny that.
    pub async fn has_shard(&self, node: &Node, shard: u32) -> Result<bool, StoreError> {
        Ok(shard < self.count() || (shard < SHARDS_MAX && shard < self.topic.read_count(node).await?))
    }

    /// Returns the shard's coordinator once it has replayed the shard. The first request for a shard creates
    /// the shard.
    pub async fn get(&self, node: &Arc<Node>, shard: u32) -> Result<Coordinator<M>, Unavailable> {
        if !self.has_shard(node, shard).await.map_err(|_| Unavailable::NotLocated)? {
            return Err(Unavailable::NotCoordinator);
        }
        let shard = &self.shards[shard as usize];
        if !node.ownership.is_owned(&shard.topic) {
            let may_go_on = node.ownership.is_held(&shard.topic) && M::idle_key().is_some();
            return shard.serving().filter(|_| may_go_on).ok_or(Unavailable::NotCoordinator);
        }
        let coordinator = self.get_or_start(node, shard, IfMissing::Create);
        if !coordinator.loaded.is_triggered() {
            tokio::select! {
                () = coordinator.loaded.triggered() => {}
                () = coordinator.stopped() => return Err(Unavailable::NotCoordinator),
                () = node.clock.sleep(LOAD_TIMEOUT) => return Err(Unavailable::Loading),
            }
        }
        Ok(coordinator)
    }

    /// Returns the coordinators that are serving requests now, without starting any.
    pub fn running(&self) -> Vec<Coordinator<M>> {
        self.shards.iter().filter_map(Shard::serving).collect()
    }

    /// Runs a coordinator for each existing shard as soon as this broker acquires the shard's bundle, so that
    /// the state machine's timers fire without a request. Returns when `stop` is signalled.
    pub async fn keep_running(&self, node: &Arc<Node>, stop: &Signal) {
        tokio::select! {
            biased;
            () = stop.triggered() => {}
            () = self.follow_count(node) => {}
            _ = join_all(self.shards.iter().map(|shard| self.supervise(node, shard))) => {}
        }
    }

    /// Keeps this broker's view of the number of shards up to date. Returns when the metadata store is closed.
    async fn follow_count(&self, node: &Node) {
        let mut changes = node.metadata.watch(&layout::partitioned_topic(&self.topic.topic_name()));
        loop {
            let Ok(count) = self.topic.read_count(node).await else {
                node.clock.sleep(COUNT_RETRY_DELAY).await;
                continue;
            };
            let before = self.count();
            if count < before {
                // The topic was deleted, together with the state of all names.
                *self.locations.lock() = Locations::default();
            }
            if count != before {
                self.count.send_replace(count);
            }
            self.is_followed.store(true, Ordering::Relaxed);
            if matches!(within(&node.clock, COUNT_INTERVAL, changes.next()).await, Some(None)) {
                return;
            }
        }
    }

    async fn supervise(&self, node: &Arc<Node>, shard: &Shard<M>) {
        let mut count = self.count.subscribe();
        // The wait cannot fail, because `self` has the sender.
        let _ = count.wait_for(|count| shard.number < *count).await;
        let mut backoff = BACKOFF;
        loop {
            if let Some(cluster) = &node.cluster {
                cluster.wait_until_held(&shard.topic, true).await;
            }
            match node.store.topic_exists(&shard.topic).await {
                Ok(true) if node.ownership.is_owned(&shard.topic) => {
                    // A restart must not undo the deletion of the state topic.
                    let coordinator = self.get_or_start(node, shard, IfMissing::Fail);
                    coordinator.stopped().await;
                    if coordinator.loaded.is_triggered() {
                        backoff.reset();
                    }
                }
                Ok(false) => {
                    shard.wait_for_creation(node).await;
                    backoff.reset();
                }
                // The lease is in doubt, or the metadata store is unavailable.
                Ok(true) | Err(_) => {}
            }
            node.clock.sleep(backoff.after_failure()).await;
        }
    }

    fn get_or_start(&self, node: &Arc<Node>, shard: &Shard<M>, if_missing: IfMissing) -> Coordinator<M> {
        let mut latest = shard.coordinator.lock();
        if let Some(running) = latest.as_ref().filter(|coordinator| !coordinator.has_stopped()) {
            return running.clone();
        }
        let mut machine = M::new(node.clock.now());
        machine.set_shard(shard.number);
        machine.set_accounts(node.accounts.clone());
        let (requests, queue) = mpsc::channel(REQUESTS_MAX);
        let coordinator = Coordinator {
            requests,
            loaded: Signal::new(),
            shared: machine.shared(),
            scope: Arc::new(Mutex::new(Scope::new(shard.number))),
            names: Arc::default(),
            quota: RateQuota::default(),
            clock: Arc::clone(&node.clock),
        };
        (self.on_start)(&coordinator);
        let node = Arc::clone(node);
        let state_topic = self.topic;
        let topic = shard.topic.clone();
        let loaded = coordinator.loaded.clone();
        let scope = Arc::clone(&coordinator.scope);
        tokio::spawn(chained(async move {
            let name = &topic;
            let run = async move {
                if if_missing == IfMissing::Create && node.topics.get(name).is_none() {
                    state_topic.create(&node).await.map_err(LoadError::from)?;
                }
                let handle = node.topics.get_or_load_for(name, false, Purpose::Publish).await?;
                let connection = node.new_client_id();
                let clock = Arc::clone(&node.clock);
                let cluster = node.cluster.clone();
                let has_lease = move || cluster.as_ref().is_none_or(|cluster| cluster.is_in_session());
                // This takes the node, which the running task must not keep alive.
                let read_scope = async move {
                    let count = state_topic.read_count(&node).await?;
                    scope.lock().raise(count);
                    Ok::<_, LoadError>(())
                };
                task::run(machine, handle, connection, queue, read_scope, loaded, has_lease, clock).await
            };
            let outcome: Result<(), Failure> = run.await;
            if let Err(error) = outcome {
                tracing::warn!(%topic, %error, "a coordinator has failed; the broker that serves its shard restarts it");
            }
        }));
        shard.started.notify_one();
        latest.insert(coordinator).clone()
    }
}

impl<M: StateMachine> Shard<M> {
    fn serving(&self) -> Option<Coordinator<M>> {
        self.coordinator
            .lock()
            .clone()
            .filter(|coordinator| coordinator.loaded.is_triggered() && !coordinator.has_stopped())
    }

    /// Resolves when the shard may have been created: a request has started its coordinator here, or its
    /// bundle has moved to another broker.
    async fn wait_for_creation(&self, node: &Node) {
        let running = self.coordinator.lock().clone().filter(|coordinator| !coordinator.has_stopped());
        match (running, &node.cluster) {
            (Some(coordinator), _) => coordinator.stopped().await,
            (None, None) => self.started.notified().await,
            (None, Some(cluster)) => tokio::select! {
                () = self.started.notified() => {}
                () = cluster.wait_until_held(&self.topic, false) => {}
            },
        }
    }
}
