//! Makes a restored cluster independent of its backup, while clients go on. Each topic copies the ledgers that it reads
//! from the backup to objects of its own.

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::topic_name::TopicName;
use serde::Serialize;

use super::catalog::{PARTS, Problem, RESTORED, RestoreNotice};
use super::copies::Part;
use super::error::BackupError;
use super::job::{CONCURRENCY, Job};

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
    job.tier
        .for_offloading(None)
        .map_err(|error| BackupError::Refused(format!("the copies need a store: {error}")))?;
    if !super::hold::is_supported(&job.service).await? {
        return Err(BackupError::Refused("some brokers run an earlier release; upgrade them first".into()));
    }
    let topics = job.stored_topics(None).await?;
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
    let mut detached =
        Detached { bytes, problems: problems.into_iter().flatten().collect(), warnings: Vec::new() };
    if detached.problems.is_empty()
        && let Err(error) = withdraw_notices(job).await
    {
        detached
            .warnings
            .push(format!("the store may still say that this cluster reads from a backup: {error}"));
    }
    Ok(detached)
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
