//! Holds what all jobs have in common: the store, the progress, retries, and the cluster's lock.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_log::managed_ledger::{MlEnv, StoredState};
use magnetar_broker_log::offload::{ObjectError, Store, Tier};
use magnetar_broker_maintenance::unloaded::TopicRecords;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError};
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use serde::Serialize;

use super::definitions::namespaces;
use super::error::BackupError;

/// The ephemeral key of the running job that changes a store. Pruning must not delete what a new backup reuses.
const LOCK: &str = "/magnetar/backup-lock";
const LOCK_TTL: Duration = Duration::from_secs(10);

/// Number of topics that a job handles concurrently.
pub(super) const CONCURRENCY: usize = 32;

/// Time for which a step is retried. It outlasts the failover of a broker.
const RETRY_TIME: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub topics: u64,
    pub topics_done: u64,
    /// The size of the ledgers that are done, and of those among them that had to be uploaded.
    pub bytes: u64,
    pub new_bytes: u64,
}

/// One job on the backups of one store.
pub struct Job {
    pub(super) service: Arc<BrokerService>,
    pub(super) tier: Arc<Tier>,
    pub(super) store: Arc<Store>,
    pub progress: Mutex<Progress>,
    /// The latest error that is being retried. The reporter of the progress takes it.
    pub retried_error: Mutex<Option<String>>,
}

impl Job {
    /// Selects a store by its name. The name may be omitted if the broker has only one.
    pub fn new(service: &Arc<BrokerService>, store: Option<&str>) -> Result<Job, BackupError> {
        let tier = service.tier.clone().ok_or(ObjectError::NoStore)?;
        let stores = tier.stores();
        let found =
            stores.iter().find(|known| store.map_or(stores.len() == 1, |name| name == known.info.name));
        let store = found.cloned().ok_or_else(|| {
            let names = Vec::from_iter(stores.iter().map(|store| store.info.name.as_str())).join(", ");
            BackupError::Refused(format!("choose one of the brokers' object stores with --store: {names}"))
        })?;
        Ok(Job {
            service: Arc::clone(service),
            tier,
            store,
            progress: Mutex::default(),
            retried_error: Mutex::default(),
        })
    }

    /// Returns the id that distinguishes this cluster from others of the same name.
    pub(super) async fn instance(&self) -> Result<String, BackupError> {
        let found = self.service.metadata.get(layout::INSTANCE_ID).await?;
        Ok(found.map(|id| String::from_utf8_lossy(&id.bytes).into_owned()).unwrap_or_default())
    }

    /// Runs `work` while no other job of the cluster holds the lock, and cancels it if the lock is lost.
    pub(super) async fn exclusively<T>(
        &self,
        name: &'static str,
        work: impl Future<Output = Result<T, BackupError>>,
    ) -> Result<T, BackupError> {
        let metadata = &self.service.metadata;
        let clock = &self.service.clock;
        let lease = metadata.grant_lease(LOCK_TTL).await?;
        // The lock of a job that was cancelled or killed ends within its time to live.
        let give_up = clock.now() + LOCK_TTL + LOCK_TTL / 2;
        loop {
            match metadata.put_ephemeral(LOCK, name.into(), Expect::Missing, lease.id()).await {
                Ok(_) => break,
                Err(MetadataError::Conflict { .. }) if clock.now() < give_up => {
                    clock.sleep(RETRY_DELAY).await
                }
                Err(MetadataError::Conflict { .. }) => {
                    return Err(BackupError::Refused("another backup, restore or pruning is running".into()));
                }
                Err(error) => return Err(error.into()),
            }
        }
        let lock_lost = "the broker lost its lock in the metadata store; run the command again";
        let outcome = tokio::select! {
            biased;
            () = lease.lost() => Err(BackupError::failed(lock_lost)),
            outcome = work => outcome,
        };
        lease.revoke().await;
        outcome
    }

    /// Returns what the records of a topic show, or `None` if the topic does not exist.
    pub(super) async fn stored_state(&self, topic: &TopicName) -> Result<Option<StoredState>, BackupError> {
        let metadata = &self.service.metadata;
        let read = || async {
            let TopicRecords { ledgers: Some(record), cursors } = TopicRecords::read(metadata, topic).await?
            else {
                return Ok(None);
            };
            Ok(Some(
                StoredState::read(metadata, &topic.managed_ledger_name(), &record.bytes, &cursors).await?,
            ))
        };
        self.retrying(read).await
    }

    /// Lists the stored topics of all tenants.
    pub(super) async fn stored_topics(&self) -> Result<Vec<TopicName>, BackupError> {
        let service = &self.service;
        let mut topics = Vec::new();
        for namespace in self.retrying(|| namespaces(service, None)).await? {
            topics.extend(
                self.retrying(|| async { Ok(service.store.stored_topics(&namespace).await?) }).await?,
            );
        }
        Ok(topics)
    }

    /// Repeats an idempotent step until it succeeds, is refused, or has failed for [`RETRY_TIME`].
    pub(super) async fn retrying<T, F: Future<Output = Result<T, BackupError>>>(
        &self,
        step: impl Fn() -> F,
    ) -> Result<T, BackupError> {
        let clock = &self.service.clock;
        let mut give_up = None;
        loop {
            let outcome = step().await;
            let now = clock.now();
            match outcome {
                Err(BackupError::Failed(reason)) if now < *give_up.get_or_insert(now + RETRY_TIME) => {
                    *self.retried_error.lock() = Some(reason)
                }
                outcome => return outcome,
            }
            clock.sleep(RETRY_DELAY).await;
        }
    }
}

pub(super) fn log_env(node: &Node) -> Result<MlEnv, BackupError> {
    let ledgers =
        node.ledgers.clone().ok_or_else(|| BackupError::Refused("the broker has no bookies".into()))?;
    let metadata = node.metadata.clone();
    let clock = node.clock.clone();
    let random = node.random.clone();
    let failing_jobs = node.failing_jobs.clone();
    Ok(MlEnv { ledgers, metadata, clock, random, failing_jobs })
}

/// Returns whether a restore is running, so that some of its topics may not exist yet.
pub async fn is_restoring(node: &Node) -> Result<bool, MetadataError> {
    Ok(node.metadata.get(LOCK).await?.is_some_and(|lock| lock.bytes == "restore"))
}
