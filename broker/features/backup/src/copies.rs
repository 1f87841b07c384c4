//! Copies the topics of this broker into a backup. A copy may take longer than a request between brokers, so it runs in
//! its own task for as long as somebody keeps asking for it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::{is_internal_cursor, uses_transactions};
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::error::BackupError;
use super::job::Job;
use super::peers::{PeerRequest, call_owner};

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
#[serde(default)]
pub(super) struct CopyState {
    pub(super) stage: Stage,
    pub(super) bytes: u64,
    pub(super) new_bytes: u64,
    /// Whether the topic has been captured. The facts below describe that moment.
    pub(super) is_captured: bool,
    pub(super) uses_transactions: bool,
    pub(super) has_open_transactions: bool,
}

/// The part of a topic that is copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Part {
    #[default]
    Whole,
    /// No image is written. The upload only makes a later copy quick.
    ClosedLedgers,
    Cursors,
    /// The subscriptions get their positions from this earlier image.
    Log {
        earlier: Option<String>,
    },
    /// The ledgers that the topic reads from a backup are copied to its own objects, or to the bookies. No image is written.
    BorrowedLedgers,
}

/// The state for which a request waits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Wait {
    #[default]
    End,
    Capture,
    /// The request fails unless the copy is running already.
    EndOfRunning,
}

/// A request to start a copy unless it is running, and to report its state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CopyRequest {
    pub(super) store: String,
    pub(super) topic: String,
    /// The name of the image, which also identifies the copy.
    pub(super) image: String,
    pub(super) part: Part,
    pub(super) wait: Wait,
}

type Report = Result<CopyState, BackupError>;

/// The copies in progress, by the name of their image, each with the time of the last request for it.
#[derive(Default)]
pub(crate) struct Copies(Mutex<HashMap<String, (watch::Receiver<Report>, Duration)>>);

impl Job {
    /// Has a topic's owner copy a part of it, and waits. Nothing is retried.
    pub(super) async fn copy_once(&self, topic: &TopicName, image: &str, part: &Part, wait: Wait) -> Report {
        let request = PeerRequest::Copy(CopyRequest {
            store: self.store.info.name.clone(),
            topic: topic.to_string(),
            image: image.into(),
            part: part.clone(),
            wait,
        });
        let mut shown_bytes = 0;
        loop {
            let state: CopyState = match call_owner(&self.service, topic, request.clone()).await {
                Err(_) if !self.service.store.topic_exists(topic).await? => {
                    CopyState { stage: Stage::Missing, ..CopyState::default() }
                }
                state => state?,
            };
            let mut progress = self.progress.lock();
            // A later copy of the topic finds these ledgers again, so only uploads count.
            progress.bytes += state.new_bytes.saturating_sub(shown_bytes);
            shown_bytes = state.new_bytes;
            if state.stage != Stage::Running {
                progress.new_bytes += state.new_bytes;
                return Ok(state);
            }
            if wait == Wait::Capture && state.is_captured {
                return Ok(state);
            }
        }
    }

    /// Works like [`Self::copy_once`], but starts again after a failure.
    pub(super) async fn copy(&self, topic: &TopicName, image: &str, part: Part) -> Report {
        self.retrying(|| self.copy_once(topic, image, &part, Wait::End)).await
    }
}

pub(super) async fn poll(
    job: Job,
    topic: TopicName,
    CopyRequest { image, part, wait, .. }: CopyRequest,
) -> Report {
    let service = Arc::clone(&job.service);
    let copies = &service.features.state::<Copies>().0;
    let now = service.clock.now();
    let mut state = {
        let mut copies = copies.lock();
        if wait == Wait::EndOfRunning && !copies.contains_key(&image) {
            return Err(BackupError::failed("the topic has moved since it was captured"));
        }
        let (state, asked_at) = copies.entry(image.clone()).or_insert_with(|| {
            let (report, state) = watch::channel(Ok(CopyState::default()));
            tokio::spawn(run(job, topic, image.clone(), part, report));
            (state, now)
        });
        *asked_at = now;
        state.clone()
    };
    let is_over = |report: &Report| !matches!(report, Ok(CopyState { stage: Stage::Running, .. }));
    let is_reached = |report: &Report| {
        is_over(report) || (wait == Wait::Capture && report.as_ref().is_ok_and(|state| state.is_captured))
    };
    tokio::select! {
        _ = state.wait_for(is_reached) => {}
        () = service.clock.sleep(WAIT_MAX) => {}
    }
    let report = state.borrow().clone();
    if is_over(&report) {
        copies.lock().retain(|_, (other, _)| !other.same_channel(&state));
    }
    report
}

async fn run(job: Job, topic: TopicName, image: String, part: Part, report: watch::Sender<Report>) {
    let service = &job.service;
    let was_loaded = service.topics.get(&topic).is_some();
    let abandoned = async || {
        while !report.is_closed() {
            tokio::select! {
                () = report.closed() => {}
                () = service.clock.sleep(ABANDONED_AFTER) => {
                    let now = service.clock.now();
                    // A job that holds the brokers is alive, and may have captured more topics than it asks for at a time.
                    if !service.backup_hold.is_held(now) {
                        service.features.state::<Copies>().0.lock().retain(|_, (_, asked_at)| now < *asked_at + ABANDONED_AFTER);
                    }
                }
            }
        }
    };
    let outcome = tokio::select! {
        outcome = copy(&job, &topic, &image, &part, &report) => outcome,
        () = abandoned() => Ok(Stage::Missing),
    };
    let name = topic.managed_ledger_name();
    let outcome =
        outcome.map_err(|error| match job.tier.unreadable().iter().find(|(owner, _)| *owner == name) {
            Some((_, ledger)) if error.to_string().contains(&format!("could not read ledger {ledger}:")) => {
                BackupError::Refused(format!(
                    "{error}; put its objects back, or use `magnetar admin topics give-up-ledger`"
                ))
            }
            _ => error,
        });
    // The capture has held back trimming. Both requests may fail, because the topic's own maintenance does the same later.
    if let Some(handle) = service.topics.get(&topic) {
        _ = handle.trim().await;
        // The topic stays for the capture of its log, which follows that of its cursors.
        if !was_loaded && part != Part::Cursors {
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
    part: &Part,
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
    let (mut capture, has_open_transactions) = handle.capture().await.map_err(BackupError::failed)?;
    let uses_transactions = uses_transactions(capture.properties());
    report.send_modify(|report| {
        *report = Ok(CopyState {
            is_captured: true,
            uses_transactions,
            has_open_transactions,
            ..CopyState::default()
        })
    });
    let copied = match part {
        Part::Whole => capture.copy(&job.tier, &job.store, &progress).await?,
        Part::Cursors => capture.into_cursors(),
        Part::Log { earlier } => {
            let mut copied = capture.copy(&job.tier, &job.store, &progress).await?;
            let earlier = match earlier {
                Some(name) => Some(job.read_image(name).await?),
                None => None,
            };
            let taken = copied.take_subscriptions(&topic.managed_ledger_name(), earlier, is_internal_cursor);
            taken.map_err(BackupError::failed)?;
            copied
        }
        Part::ClosedLedgers => {
            capture.drop_open_ledger();
            capture.copy(&job.tier, &job.store, &progress).await?;
            return Ok(Stage::Done);
        }
        Part::BorrowedLedgers => {
            for ledger in capture.borrowed_ledgers() {
                super::detach::copy_ledger(job, topic, &handle, &capture, ledger).await?;
                progress(ledger.bytes(), true);
            }
            return Ok(Stage::Done);
        }
    };
    job.write(image, copied.encode_to_vec()).await?;
    Ok(Stage::Done)
}
