//! Replicates topics and the positions of their subscriptions to other clusters, with Apache Pulsar's protocol.
//!
//! A topic keeps a subscription for each remote cluster. While the topic is loaded, one task runs a link for each of
//! them, which consumes that subscription and produces to the remote topic:
//!
//! ```text
//! topic ─▶ link ─▶ window ─▶ remote ─(relay)─▶ the other cluster
//!           ▲ ▼
//!        snapshots
//! ```
//!
//! A link acknowledges an entry only after the remote receipt, and starts again at its subscription after any failure.
//! The remote topic recognizes the repeated entries by their source position. An entry that came from another cluster is
//! never sent on.

mod link;
mod markers;
mod remote;
mod snapshots;
mod stall;
mod window;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::features::Replication;
use magnetar_broker_core::service::protocol::Metric;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::replication::LinkStatus;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};

use self::snapshots::Snapshots;

/// Interval between snapshots, and between checks of the replicated subscriptions.
const TICK: Duration = Duration::from_secs(1);
/// Maximum number of topics that are loaded for their replicators at a time.
const LOADS_MAX: usize = 16;
const LOAD_RETRY_DELAY: Duration = Duration::from_secs(5);

/// The links of this broker's topics.
pub struct Links {
    topics: Mutex<HashMap<TopicName, Arc<Shared>>>,
    remotes: remote::Remotes,
    loads: Semaphore,
}

/// The state that a topic's task and its links share.
#[derive(Default)]
struct Shared {
    statuses: Mutex<BTreeMap<String, LinkStatus>>,
    snapshots: Mutex<Snapshots>,
    /// Wakes the topic's task because the topic has asked for it.
    requested: Notify,
    /// Wakes the topic's task because the snapshots need its ticks.
    needs_ticks: Notify,
    /// Wakes the links, because one may have entries or markers to send.
    work: watch::Sender<()>,
}

impl Default for Links {
    fn default() -> Self {
        Links {
            topics: Mutex::default(),
            remotes: remote::Remotes::default(),
            loads: Semaphore::new(LOADS_MAX),
        }
    }
}

impl Links {
    pub(crate) fn status(&self, topic: &TopicName, cluster: &str) -> Option<LinkStatus> {
        self.topics.lock().get(topic)?.statuses.lock().get(cluster).cloned()
    }

    pub fn metrics(&self) -> Vec<Metric> {
        let mut counts = BTreeMap::<(String, String), [u64; 2]>::new();
        for (topic, shared) in self.topics.lock().iter() {
            for (cluster, status) in shared.statuses.lock().iter() {
                let count = counts.entry((topic.namespace().to_string(), cluster.clone())).or_default();
                count[usize::from(status.failure.is_some())] += 1;
            }
        }
        let by_link = |index: usize| {
            let labels = |(namespace, cluster): &(String, String)| {
                vec![("namespace", namespace.clone()), ("remote_cluster", cluster.clone())]
            };
            Vec::from_iter(counts.iter().map(|(key, count)| (labels(key), count[index])))
        };
        vec![
            Metric {
                name: "pulsar_replication_connected_count",
                help: "Number of loaded topics whose replication works",
                values: by_link(0),
            },
            Metric {
                name: "pulsar_replication_disconnected_count",
                help: "Number of loaded topics whose replication has stalled",
                values: by_link(1),
            },
            Metric {
                name: "magnetar_replication_stalled_links",
                help: "Number of this broker's links to other clusters that have stalled",
                values: vec![(Vec::new(), counts.values().map(|count| count[1]).sum())],
            },
        ]
    }
}

impl Links {
    pub fn of(service: &BrokerService) -> &Links {
        service.features.state()
    }
}

/// The links as the topics call them.
pub struct GeoReplication;

impl Replication for GeoReplication {
    fn wake(&self, service: &Arc<BrokerService>, topic: &TopicName, have_changed: bool) {
        if have_changed { wake(service, topic) } else { nudge(service, topic) }
    }

    fn status(&self, service: &BrokerService, topic: &TopicName, cluster: &str) -> Option<LinkStatus> {
        Links::of(service).status(topic, cluster)
    }
}

/// Makes a topic's running links look for work, without a request to the topic. Starts the links if there are none.
fn nudge(service: &Arc<BrokerService>, topic: &TopicName) {
    let running = Links::of(service).topics.lock().get(topic).cloned();
    match running {
        Some(shared) => shared.work.send_replace(()),
        None => wake(service, topic),
    }
}

/// Makes a topic's links look for work. The topic is loaded if this broker owns it.
fn wake(service: &Arc<BrokerService>, topic: &TopicName) {
    let mut topics = Links::of(service).topics.lock();
    let shared = topics.entry(topic.clone()).or_insert_with(|| {
        let shared = Arc::<Shared>::default();
        tokio::spawn(run(Arc::clone(service), topic.clone(), Arc::clone(&shared)));
        shared
    });
    shared.requested.notify_one();
}

/// Serves a topic until it is closed or no longer replicated, and nothing has asked for the task since.
async fn run(service: Arc<BrokerService>, name: TopicName, shared: Arc<Shared>) {
    let links = Links::of(&service);
    loop {
        {
            let mut topics = links.topics.lock();
            if futures::FutureExt::now_or_never(shared.requested.notified()).is_none() {
                topics.remove(&name);
                return;
            }
        }
        let loaded = async {
            let _turn = links.loads.acquire().await;
            service.topics.get_or_load_for(&name, false, Purpose::Read).await
        };
        match Box::pin(loaded).await {
            Ok(topic) => drop(Box::pin(serve(&service, &name, &topic, &shared)).await),
            Err(error @ (LoadError::Store(_) | LoadError::Topic(_))) => {
                tracing::debug!(topic = %name, %error, "could not load a topic for its replicators; retrying");
                service.clock.sleep(LOAD_RETRY_DELAY).await;
                shared.requested.notify_one();
            }
            Err(_) => {}
        }
        shared.statuses.lock().clear();
        *shared.snapshots.lock() = Snapshots::default();
    }
}

async fn serve(
    service: &Arc<BrokerService>,
    name: &TopicName,
    topic: &Handle,
    shared: &Arc<Shared>,
) -> Result<(), TopicError> {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<String, AbortHandle>::new();
    let mut wakes_links = true;
    loop {
        let wanted = topic.replication().await?;
        if wanted.clusters.is_empty() {
            return Ok(());
        }
        for (cluster, task) in running.extract_if(.., |cluster, _| !wanted.clusters.contains(cluster)) {
            task.abort();
            shared.statuses.lock().remove(&cluster);
        }
        while tasks.try_join_next().is_some() {}
        for cluster in &wanted.clusters {
            running.entry(cluster.clone()).or_insert_with(|| {
                shared.statuses.lock().insert(cluster.clone(), LinkStatus::default());
                tasks.spawn(link::run(
                    Arc::clone(service),
                    name.clone(),
                    topic.clone(),
                    Arc::clone(shared),
                    cluster.clone(),
                ))
            });
        }
        let (has_markers, is_ticking) = {
            let mut snapshots = shared.snapshots.lock();
            (snapshots.tick(&wanted, service.clock.now(), service.random.next_u64()), snapshots.is_ticking())
        };
        if has_markers || wakes_links {
            shared.work.send_replace(());
        }
        wakes_links = tokio::select! {
            biased;
            () = topic.closed() => return Ok(()),
            () = shared.requested.notified() => true,
            () = shared.needs_ticks.notified() => false,
            () = service.clock.sleep(TICK), if is_ticking => false,
        };
    }
}
