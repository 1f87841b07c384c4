//! Mirrors the topics of another Kafka cluster into a namespace, with the same offsets, settings and group offsets.
//!
//! A record names the source of each mirrored namespace. Every broker runs one task for each record:
//!
//! ```text
//! source ─▶ topics    one broker creates the topics, and follows their partitions and settings
//!        ─▶ fetcher   each broker copies the partitions that it owns, with one fetcher for each of the source's leaders
//!        ─▶ groups    each broker copies the group offsets on those partitions
//! ```
//!
//! The end of a topic's own log is the mirror's only progress, so a crash loses no state. This module must never write to
//! the source.

mod api;
mod fetcher;
mod groups;
mod monitoring;
mod partition;
mod records;
mod scram;
mod source;
mod status;
mod topics;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::records::MIRRORS;
use magnetar_common::budget::ByteBudget;
use magnetar_common::memory::fitting;
use magnetar_common::shutdown::Signal;
use magnetar_common::text::printable;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};

use self::source::{Layout, Settings, Source};
use crate::state::Kafka;

/// Interval between reads of the mirrors' records.
const RECORDS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks of the source's topics, leaders and groups.
const SOURCE_INTERVAL: Duration = Duration::from_secs(2);
const MIRRORS_MAX: usize = 10_000;
/// Maximum number of characters of a reason, which may quote the source.
const REASON_CHARS_MAX: usize = 500;

/// The reason why a step of a mirror has failed. Every step is retried.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Stall(String);

fn stall(reason: impl Display) -> Stall {
    Stall(printable(&reason.to_string().chars().take(REASON_CHARS_MAX).collect::<String>()))
}

impl<E: std::error::Error> From<E> for Stall {
    fn from(error: E) -> Self {
        stall(error)
    }
}

/// The mirrors that this broker runs.
pub(crate) struct Mirrors {
    running: Mutex<BTreeMap<NamespaceName, Arc<Mirror>>>,
    /// Wakes the task that reads the records.
    changed: Notify,
    /// The memory of the responses that are being fetched or stored.
    budget: ByteBudget,
}

impl Default for Mirrors {
    fn default() -> Self {
        Mirrors {
            running: Mutex::default(),
            changed: Notify::new(),
            budget: ByteBudget::new(fitting(64 << 20)),
        }
    }
}

/// The state that one mirror's tasks on this broker share.
struct Mirror {
    namespace: NamespaceName,
    source: Source,
    /// The partitions that this broker copies.
    partitions: Mutex<BTreeMap<TopicName, Progress>>,
    /// The reason why the last check of the source's topics and groups has failed.
    failure: Mutex<Option<String>>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Progress {
    /// The offset after the last durable record, once the partition is open.
    end: Option<u64>,
    /// The source's end at the last Fetch.
    source_end: u64,
    stalled_because: Option<String>,
    /// Number of offsets that the source has deleted before this broker could copy them.
    #[serde(default)]
    skipped: u64,
}

impl Progress {
    fn lag(&self) -> u64 {
        self.source_end.saturating_sub(self.end.unwrap_or(0))
    }
}

fn record_key(namespace: &NamespaceName) -> String {
    format!("{MIRRORS}/{namespace}/kafka")
}

/// Runs the mirrors that have a record, until `stop` is signalled.
pub(crate) async fn run(kafka: Kafka, stop: &Signal) {
    let mirrors = &kafka.state.mirrors;
    let mut tasks = JoinSet::new();
    let mut handles = BTreeMap::<NamespaceName, AbortHandle>::new();
    let follow = async {
        loop {
            match read_records(&kafka).await {
                Ok(wanted) => {
                    let mut running = mirrors.running.lock();
                    running
                        .retain(|namespace, mirror| wanted.get(namespace) == Some(&mirror.source.settings));
                    for (_, task) in handles.extract_if(.., |namespace, _| !running.contains_key(namespace)) {
                        task.abort();
                    }
                    for (namespace, settings) in wanted {
                        running.entry(namespace.clone()).or_insert_with(|| {
                            let mirror = Arc::new(Mirror::new(&kafka, namespace.clone(), settings));
                            handles.insert(
                                namespace,
                                tasks.spawn(supervise(kafka.clone(), Arc::clone(&mirror))),
                            );
                            mirror
                        });
                    }
                }
                Err(Stall(reason)) => {
                    tracing::debug!(reason, "could not read the records of Kafka mirrors; retrying")
                }
            }
            while tasks.try_join_next().is_some() {}
            tokio::select! {
                biased;
                () = mirrors.changed.notified() => {}
                () = kafka.service.clock.sleep(RECORDS_INTERVAL) => {}
            }
        }
    };
    tokio::select! {
        biased;
        () = stop.triggered() => {}
        () = follow => {}
    }
}

async fn read_records(kafka: &Kafka) -> Result<BTreeMap<NamespaceName, Settings>, Stall> {
    let prefix = format!("{MIRRORS}/");
    let records = kafka.service.metadata.scan(&prefix, None, MIRRORS_MAX).await?;
    let parsed = records.iter().filter_map(|(key, value)| {
        Some((
            key[prefix.len()..].strip_suffix("/kafka")?.parse().ok()?,
            serde_json::from_slice(&value.bytes).ok()?,
        ))
    });
    Ok(parsed.collect())
}

/// The partitions that this broker owns, by the address of their leader in the source.
type Assignments = BTreeMap<String, BTreeSet<TopicName>>;

/// Runs until it is aborted.
async fn supervise(kafka: Kafka, mirror: Arc<Mirror>) {
    let mut tasks = JoinSet::new();
    let mut fetchers = BTreeMap::<String, (BTreeSet<TopicName>, AbortHandle)>::new();
    let mut keeper = topics::Keeper::default();
    loop {
        let step = async {
            let layout = mirror.source.layout().await?;
            let kept = keeper.keep(&kafka, &mirror, &layout).await;
            let wanted = mirror.assign(&kafka, &layout).await?;
            let outdated =
                fetchers.extract_if(.., |leader, (partitions, _)| wanted.get(leader) != Some(&*partitions));
            for (_, (_, task)) in outdated {
                task.abort();
            }
            for (leader, partitions) in wanted {
                fetchers.entry(leader.clone()).or_insert_with(|| {
                    let fetcher =
                        fetcher::run(kafka.clone(), Arc::clone(&mirror), leader, partitions.clone());
                    (partitions, tasks.spawn(fetcher))
                });
            }
            groups::copy(&kafka, &mirror, &layout).await.and(kept)
        };
        let failure = Box::pin(step).await.err().map(|Stall(reason)| reason);
        let before = std::mem::replace(&mut *mirror.failure.lock(), failure.clone());
        if let Some(reason) = failure.filter(|_| before.is_none()) {
            tracing::warn!(namespace = %mirror.namespace, reason, "could not follow the source of a Kafka mirror; retrying");
        }
        while tasks.try_join_next().is_some() {}
        kafka.service.clock.sleep(SOURCE_INTERVAL).await;
    }
}

impl Mirror {
    fn new(kafka: &Kafka, namespace: NamespaceName, settings: Settings) -> Mirror {
        let source = Source::new(kafka.service.environment.clone(), settings);
        Mirror { namespace, source, partitions: Mutex::default(), failure: Mutex::default() }
    }

    fn report(&self, partition: &TopicName, change: impl FnOnce(&mut Progress)) {
        if let Some(progress) = self.partitions.lock().get_mut(partition) {
            change(progress);
        }
    }

    /// Finds the mirrored partitions that this broker owns. Those that it cannot copy get their reason, and no fetcher.
    async fn assign(&self, kafka: &Kafka, layout: &Layout) -> Result<Assignments, Stall> {
        let mut assignments = Assignments::new();
        let mut own = BTreeMap::new();
        for (name, topic) in &layout.topics {
            let Ok(local) = topics::local_name(&self.namespace, name) else { continue };
            let Some(source_id) = topics::mirrored_id(&*kafka.service.policies.own(&local).await?) else {
                continue;
            };
            for (number, leader) in (0..).zip(&topic.leaders) {
                let partition = local.with_partition(number);
                if !matches!(kafka.service.calls.owner_of(&partition).await, Ok(None)) {
                    continue;
                }
                let obstacle = match leader {
                    _ if topic.is_other_than(source_id) => Some(topics::RECREATED),
                    None => Some("the partition has no leader in the source"),
                    Some(leader) => {
                        assignments.entry(leader.clone()).or_default().insert(partition.clone());
                        None
                    }
                };
                own.insert(partition, obstacle);
            }
        }
        let mut partitions = self.partitions.lock();
        partitions.retain(|partition, _| own.contains_key(partition));
        for (partition, obstacle) in own {
            let progress = partitions.entry(partition).or_default();
            progress.stalled_because = obstacle.map(str::to_owned).or(progress.stalled_because.take());
        }
        Ok(assignments)
    }
}
