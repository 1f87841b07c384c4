//! Copies the topics of this broker into a backup. A copy may take longer than a request between brokers, so it runs in
//! its own task for as long as somebody keeps asking for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::job::{BackupError, Job};
use crate::namespace::LoadError;

/// Maximum time that a request waits for a copy before it returns the progress.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Time without a request after which a copy is cancelled and forgotten.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Stage {
    #[default]
    Running,
    Done,
    /// The topic was deleted after the backup had listed it.
    Missing,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct CopyState {
    pub(super) stage: Stage,
    pub(super) bytes: u64,
    pub(super) new_bytes: u64,
}

type Report = Result<CopyState, BackupError>;

/// The copies in progress, by the name of their image, each with the time of the last request for it.
#[derive(Default)]
pub(crate) struct Copies(Mutex<HashMap<String, (watch::Receiver<Report>, Duration)>>);

/// Starts the copy of a topic to the object `image`, unless it is running, and returns its state.
pub(super) async fn poll(job: Job, topic: TopicName, image: String) -> Report {
    let service = Arc::clone(&job.service);
    let (copies, now) = (&service.backup_copies.0, service.clock.now());
    let mut state = {
        let mut copies = copies.lock();
        let (state, asked_at) = copies.entry(image.clone()).or_insert_with(|| {
            let (report, state) = watch::channel(Ok(CopyState::default()));
            tokio::spawn(run(job, topic, image.clone(), report));
            (state, now)
        });
        *asked_at = now;
        state.clone()
    };
    let is_over = |report: &Report| !matches!(report, Ok(CopyState { stage: Stage::Running, .. }));
    tokio::select! {
        _ = state.wait_for(is_over) => {}
        () = service.clock.sleep(WAIT_MAX) => {}
    }
    let report = state.borrow().clone();
    if is_over(&report) {
        copies.lock().retain(|_, (other, _)| !other.same_channel(&state));
    }
    report
}

async fn run(job: Job, topic: TopicName, image: String, report: watch::Sender<Report>) {
    let service = &job.service;
    let was_loaded = service.topics.get(&topic).is_some();
    let abandoned = async || {
        while !report.is_closed() {
            tokio::select! {
                () = report.closed() => {}
                () = service.clock.sleep(ABANDONED_AFTER) => {
                    let now = service.clock.now();
                    service.backup_copies.0.lock().retain(|_, (_, asked_at)| now < *asked_at + ABANDONED_AFTER);
                }
            }
        }
    };
    let outcome = tokio::select! {
        outcome = copy(&job, &topic, &image, &report) => outcome,
        () = abandoned() => Ok(Stage::Missing),
    };
    // The capture has held back trimming. Both requests may fail, because the topic's own maintenance does the same later.
    if let Some(handle) = service.topics.get(&topic) {
        _ = handle.trim().await;
        if !was_loaded {
            _ = service.topics.unload_unused(&topic).await;
        }
    }
    report.send_modify(|report| {
        *report = report.clone().and_then(|state| Ok(CopyState { stage: outcome?, ..state }))
    });
    abandoned().await;
}

async fn copy(
    job: &Job,
    topic: &TopicName,
    image: &str,
    report: &watch::Sender<Report>,
) -> Result<Stage, BackupError> {
    let handle = match job.service.topics.get_or_load(topic, false).await {
        Ok(handle) => handle,
        Err(LoadError::NotFound(_) | LoadError::UnknownNamespace(_)) => return Ok(Stage::Missing),
        Err(error) => return Err(BackupError::failed(error)),
    };
    let progress = |bytes: u64, is_new: bool| {
        report.send_modify(|report| {
            for state in report.iter_mut() {
                state.bytes += bytes;
                state.new_bytes += if is_new { bytes } else { 0 };
            }
        });
    };
    let capture = handle.capture().await.map_err(BackupError::failed)?;
    job.write(image, capture.copy(&job.tier, &job.store, &progress).await?.encode_to_vec()).await?;
    Ok(Stage::Done)
}
