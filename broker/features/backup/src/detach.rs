//! Makes a restored cluster independent of its backup, while clients go on. Each topic copies the ledgers that it reads
//! from the backup to objects of its own, or to the bookies. The leader does that after every restore.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_cluster::jobs::{self, JobError, JobKind, Scope};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_log::managed_ledger::{BorrowedLedger, Capture};
use magnetar_broker_topic::Handle;
use magnetar_common::metadata::{Expect, Version};
use magnetar_common::topic_name::{TopicName, decode, encode};
use serde::Serialize;

use super::catalog::{PARTS, Problem, RESTORED, RestoreNotice};
use super::copies::Part;
use super::error::BackupError;
use super::job::{CONCURRENCY, Job, is_restoring, log_env};

/// The parent of one key for each store from which restored topics may still read.
const REQUESTS: &str = "/magnetar/detach-requests";
const REQUESTS_MAX: usize = 64;
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Copies leave the bookies' capacity divided by this number to the producers.
const SPARE_DISK_DIVISOR: u64 = 20;

#[derive(Debug, Default, Serialize)]
pub struct Detached {
    pub bytes: u64,
    /// The topics that still read from a backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

#[magnetar_common::boxed]
pub async fn detach(job: &Job) -> Result<Detached, BackupError> {
    job.exclusively("detach", Box::pin(detach_locked(job))).await
}

async fn detach_locked(job: &Job) -> Result<Detached, BackupError> {
    let mut detached = copy_all(job).await?;
    if detached.problems.is_empty()
        && let Err(error) = withdraw_notices(job).await
    {
        detached
            .warnings
            .push(format!("the store may still say that this cluster reads from a backup: {error}"));
    }
    Ok(detached)
}

async fn copy_all(job: &Job) -> Result<Detached, BackupError> {
    let topics = job.stored_topics().await?;
    job.progress.lock().topics = topics.len() as u64;
    let run = job.service.random.next_u64();
    let copy = |(number, topic): (usize, TopicName)| async move {
        let mut outcome = Ok(());
        if job.stored_state(&topic).await?.is_some_and(|state| state.has_borrowed_ledgers) {
            let name = format!("{PARTS}detach-{run:x}/{number}");
            outcome = job.copy(&topic, &name, Part::BorrowedLedgers).await.map(drop);
        }
        job.progress.lock().topics_done += 1;
        match outcome {
            Ok(()) => Ok(None),
            Err(BackupError::Refused(reason)) => Ok(Some(Problem::new(&topic, reason))),
            Err(error) => Err(error.about(&topic)),
        }
    };
    let problems: Vec<_> =
        stream::iter((0..).zip(topics)).map(copy).buffer_unordered(CONCURRENCY).try_collect().await?;
    let bytes = job.progress.lock().new_bytes;
    Ok(Detached { bytes, problems: problems.into_iter().flatten().collect(), warnings: Vec::new() })
}

/// Copies one ledger on its topic's owner: to the store to which the topic would offload, or else to the bookies.
pub(super) async fn copy_ledger(
    job: &Job,
    topic: &TopicName,
    handle: &Handle,
    capture: &Capture,
    ledger: BorrowedLedger,
) -> Result<(), BackupError> {
    let policies = job.service.policies.of(topic).await?;
    let copy = if let Ok(store) = job.tier.for_offloading(policies.offload().store.as_deref()) {
        capture.copy_to_store(ledger, &job.tier, store).await?
    } else {
        let space = log_env(&job.service)?.ledgers.space_of_pool(&policies.isolation.servers.pool).await;
        let needed = ledger.bytes().saturating_mul(capture.write_quorum().into());
        if space.is_some_and(|(space, _)| space.free_bytes < needed + space.total_bytes / SPARE_DISK_DIVISOR)
        {
            return Err(BackupError::Refused("the bookies have too little free space for its copy".into()));
        }
        let (claim, empty) = capture.begin_copy_to_bookies(ledger).await?;
        if let Err(error) = handle.use_own_copy(claim).await {
            // The first error is the one to report.
            _ = capture.abandon(empty).await;
            return Err(BackupError::failed(error));
        }
        capture.fill(empty, &job.tier).await?
    };
    handle.use_own_copy(copy).await.map_err(BackupError::failed)
}

/// Makes the leader copy the topics that are being restored from the job's store.
pub(super) async fn request(job: &Job) -> Result<(), BackupError> {
    let key = format!("{REQUESTS}/{}", encode(&job.store.info.name));
    job.service.metadata.put(&key, Default::default(), Expect::Any).await?;
    Ok(())
}

/// The job that detaches the topics of each restore.
pub struct DetachRestored {
    service: Arc<BrokerService>,
    /// The requests that the last round has found, each with its version.
    seen: Vec<(String, Version)>,
}

impl DetachRestored {
    pub fn new(service: &Arc<BrokerService>) -> Self {
        DetachRestored { service: Arc::clone(service), seen: Vec::new() }
    }
}

impl jobs::Job for DetachRestored {
    const KIND: JobKind =
        JobKind::new("detaching", "copy restored topics out of their backup", CHECK_INTERVAL);
    const SCOPE: Scope = Scope::Leader;

    fn interval(&mut self, _: &Node) -> Duration {
        CHECK_INTERVAL
    }

    async fn round(&mut self, _: &Arc<Node>) -> Result<(), JobError> {
        let service = &Arc::clone(&self.service);
        Ok(Box::pin(self.serve_requests(service)).await?)
    }
}

impl DetachRestored {
    async fn serve_requests(&mut self, service: &Arc<BrokerService>) -> Result<(), BackupError> {
        let prefix = format!("{REQUESTS}/");
        let requests = service.metadata.scan(&prefix, None, REQUESTS_MAX).await?;
        let requests = requests.into_iter().map(|(key, value)| (key, value.version)).collect();
        let earlier = std::mem::replace(&mut self.seen, requests);
        // A new request waits for one round, in which the returning clients have the store to themselves.
        for (key, version) in self.seen.iter().filter(|request| earlier.contains(request)) {
            if is_restoring(service).await? {
                return Ok(());
            }
            let job = Job::new(service, decode(&key[prefix.len()..]).as_deref())?;
            // The copying may take hours, so it does not hold the lock that backups need.
            let mut detached = copy_all(&job).await?;
            if detached.problems.is_empty() {
                detached = detach(&job).await?;
            }
            if let Some(Problem { topic, reason, .. }) = detached.problems.first() {
                return Err(BackupError::Refused(format!("{topic}: {reason}")));
            }
            service.metadata.delete(key, Expect::Version(*version)).await?;
            tracing::info!(bytes = detached.bytes, "the restored topics no longer need their backup");
        }
        Ok(())
    }
}

async fn withdraw_notices(job: &Job) -> Result<(), BackupError> {
    let instance = job.instance().await?;
    for id in job.ids(RESTORED).await? {
        let name = format!("{RESTORED}{id}");
        let mut notice: RestoreNotice = job.read_json(&name).await?;
        if !notice.instances.remove(&instance) {
            continue;
        }
        if notice.instances.is_empty() {
            job.store.delete(&name).await?;
        } else {
            job.write_json(&name, &notice).await?;
        }
    }
    Ok(())
}
