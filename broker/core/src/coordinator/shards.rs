//! Starts the coordinators of the shards that this broker serves.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::RateQuota;
use magnetar_common::backoff::Backoff;
use magnetar_common::runtime::chained;
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use super::handle::{Coordinator, Unavailable};
use super::machine::StateMachine;
use super::task::{self, Failure};
use crate::state_topic::StateTopic;

/// Maximum number of queued requests at one coordinator. Further requests wait in their connections.
const REQUESTS_MAX: usize = 256;

/// Maximum time that a request waits for a coordinator to replay its shard.
const LOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a stopped coordinator is restarted. It doubles while the shard cannot be replayed.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// This broker's coordinators for one state topic.
pub struct Coordinators<M: StateMachine> {
    topic: StateTopic,
    shards: Vec<Shard<M>>,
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
        Coordinators { topic, shards: (0..topic.shards).map(shard).collect(), on_start: Box::new(on_start) }
    }

    /// Returns the shard's coordinator once it has replayed the shard. The first request for a shard creates
    /// the shard.
    pub async fn get(&self, node: &Arc<Node>, shard: u32) -> Result<Coordinator<M>, Unavailable> {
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
            _ = join_all(self.shards.iter().map(|shard| self.supervise(node, shard))) => {}
        }
    }

    async fn supervise(&self, node: &Arc<Node>, shard: &Shard<M>) {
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
            quota: RateQuota::default(),
            clock: Arc::clone(&node.clock),
        };
        (self.on_start)(&coordinator);
        let node = Arc::clone(node);
        let state_topic = self.topic;
        let topic = shard.topic.clone();
        let loaded = coordinator.loaded.clone();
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
                drop(node);
                task::run(machine, handle, connection, queue, loaded, has_lease, clock).await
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
