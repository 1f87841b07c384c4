//! Copies the topics and the groups' offsets so that they fit each other, while clients go on.
//!
//! A client may acknowledge a message in one topic because it has published another elsewhere. All positions are therefore
//! captured before any log, and no message is deleted in between. A restore then repeats messages, and loses none. The
//! topics that transactions use have both captures while commits wait, so each transaction is in all of them or in none.
//!
//! Most data is uploaded before that, so the moment itself is short. A topic whose records have not changed keeps its
//! image, which may be that of an earlier backup, and is not loaded.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_metadata::namespace::scalable_topic_of;
use magnetar_broker_topic::uses_transactions;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;
use serde_json::Value;

use super::catalog::{Problem, draft_name, image_name};
use super::copies::{CopyState, Part, Stage, Wait};
use super::definitions::Definitions;
use super::error::BackupError;
use super::hold;
use super::index::Image;
use super::job::{CONCURRENCY, Job};
use super::peers::{PeerRequest, call_owner};

const ATTEMPTS_MAX: u32 = 20;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The longest pause of commits. Each topic and each failed attempt add to it.
const PAUSE: Duration = Duration::from_secs(2);
const PAUSE_PER_TOPIC: Duration = Duration::from_millis(2);
const PAUSE_PER_ATTEMPT: Duration = Duration::from_millis(250);

/// Number of topics that are captured at a time while commits wait.
const PAUSED_CONCURRENCY: usize = 256;

/// Number of topics that a backup may lack. More of them have a common cause.
const PROBLEMS_MAX: usize = 100;

/// The offsets of each protocol's groups, by shard.
pub(super) type GroupOffsets = BTreeMap<String, Vec<Vec<Value>>>;

pub(super) struct Results {
    pub(super) images: BTreeMap<TopicName, Image>,
    pub(super) problems: BTreeMap<TopicName, Problem>,
    next_image: usize,
    next_draft: usize,
}

impl Results {
    /// Starts with the images of an earlier backup.
    pub(super) fn new(images: BTreeMap<TopicName, Image>) -> Self {
        Results { images, problems: BTreeMap::new(), next_image: 0, next_draft: 0 }
    }
}

/// The copying of one backup.
pub(super) struct Copying<'a> {
    pub(super) job: &'a Job,
    pub(super) id: &'a str,
    pub(super) only: Option<&'a NamespaceName>,
    pub(super) results: Mutex<Results>,
}

/// The state of a topic after the first step of an attempt, unless its image has the positions of that time.
enum Positions {
    /// The positions are in the draft of this name.
    Captured(String),
    /// The positions are captured while commits wait.
    Transactional,
}

/// Runs `step` for each item, some at a time, and returns the results that exist.
async fn each<I, T, F: Future<Output = Result<Option<T>, BackupError>>>(
    items: Vec<I>,
    concurrency: usize,
    step: impl Fn(I) -> F,
) -> Result<Vec<T>, BackupError> {
    let steps = stream::iter(items).map(|item| Box::pin(step(item)));
    let results: Vec<_> = steps.buffer_unordered(concurrency).try_collect().await?;
    Ok(results.into_iter().flatten().collect())
}

impl Copying<'_> {
    /// Copies everything at one moment, and returns the definitions and the offsets that belong to the images.
    pub(super) async fn copy_consistently(&self) -> Result<(Definitions, GroupOffsets), BackupError> {
        let job = self.job;
        let topics = self.changed_topics().await?;
        job.progress.lock().topics = topics.len() as u64;
        each(topics, CONCURRENCY, |topic| self.upload_early(topic)).await?;
        let mut attempt = 0;
        loop {
            attempt += 1;
            match hold::without_trimming(&job.service, Box::pin(self.take_moment(attempt))).await {
                Err(BackupError::Failed(reason)) if attempt < ATTEMPTS_MAX => {
                    *job.retried_error.lock() = Some(reason)
                }
                outcome => return outcome,
            }
            job.service.clock.sleep(RETRY_DELAY).await;
        }
    }

    async fn definitions(&self) -> Result<Definitions, BackupError> {
        self.job.retrying(|| Definitions::read(&self.job.service, self.only)).await
    }

    /// Reads the definitions after the topics, so that they have the schema of every message. The segments of a scalable
    /// topic fit its layout only if that has not changed since `before`.
    async fn definitions_since(&self, before: &Definitions) -> Result<Definitions, BackupError> {
        let after = self.definitions().await?;
        let mut changed =
            after.records.iter().filter(|(key, record)| before.records.get(*key) != Some(record));
        match changed.find_map(|(key, _)| scalable_topic_of(key)) {
            Some(topic) => Err(BackupError::Failed(format!("{topic} was split or merged meanwhile"))),
            None => Ok(after),
        }
    }

    fn new_image(&self) -> String {
        let mut results = self.results.lock();
        results.next_image += 1;
        image_name(self.id, results.next_image - 1)
    }

    fn new_draft(&self) -> String {
        let mut results = self.results.lock();
        results.next_draft += 1;
        draft_name(self.id, results.next_draft)
    }

    /// Turns the failure of one topic into a problem of the backup, unless the store fails too.
    async fn tolerate<T>(
        &self,
        topic: &TopicName,
        outcome: Result<T, BackupError>,
    ) -> Result<Option<T>, BackupError> {
        let error = match outcome {
            Ok(result) => return Ok(Some(result)),
            Err(error) => error,
        };
        let store_works = self.job.write(&self.new_draft(), Vec::new()).await.is_ok();
        let mut results = self.results.lock();
        if !store_works || results.problems.len() >= PROBLEMS_MAX {
            return Err(BackupError::Refused(error.to_string()).about(topic));
        }
        results.images.remove(topic);
        results.problems.insert(topic.clone(), Problem::new(topic, error));
        Ok(None)
    }

    /// Copies a part of a topic. Returns `None` if the topic is gone or cannot be copied.
    async fn copy(
        &self,
        topic: &TopicName,
        image: &str,
        part: Part,
    ) -> Result<Option<CopyState>, BackupError> {
        let state = self.tolerate(topic, self.job.copy(topic, image, part).await).await?;
        Ok(state.filter(|state| state.stage == Stage::Done))
    }

    /// Copies a topic into an image that replaces its earlier one. `digest` was read before the call.
    async fn copy_image(
        &self,
        topic: &TopicName,
        part: Part,
        digest: Option<u64>,
    ) -> Result<Option<CopyState>, BackupError> {
        let name = self.new_image();
        let state = self.copy(topic, &name, part).await?;
        self.note_image(topic, name, state, digest);
        Ok(state)
    }

    fn note_image(&self, topic: &TopicName, name: String, state: Option<CopyState>, digest: Option<u64>) {
        let images = &mut self.results.lock().images;
        images.remove(topic);
        if let Some(state) = state {
            // The outcome of a transaction changes the image before it changes the records.
            let digest = digest.filter(|_| !state.has_open_transactions);
            let image = Image { name, bytes: state.bytes, digest, ledgers: Vec::new(), is_found: true };
            images.insert(topic.clone(), image);
        }
    }

    /// Returns the digest of a topic's records and whether transactions use it, or `None` if it is gone or unreadable.
    async fn inspect(&self, topic: &TopicName) -> Result<Option<(Option<u64>, bool)>, BackupError> {
        let state = self.tolerate(topic, self.job.stored_state(topic).await).await?.flatten();
        Ok(state.map(|state| (state.digest, uses_transactions(&state.properties))))
    }

    async fn upload_early(&self, topic: TopicName) -> Result<Option<()>, BackupError> {
        match self.inspect(&topic).await? {
            Some((digest @ Some(_), _)) => _ = self.copy_image(&topic, Part::Whole, digest).await?,
            Some((None, _)) => _ = self.copy(&topic, &self.new_draft(), Part::ClosedLedgers).await?,
            None => {}
        }
        self.job.progress.lock().topics_done += 1;
        Ok(None)
    }

    /// Makes one attempt. The caller keeps the topics from deleting messages.
    async fn take_moment(&self, attempt: u32) -> Result<(Definitions, GroupOffsets), BackupError> {
        let before = self.definitions().await?;
        let topics = self.changed_topics().await?;
        let positions = each(topics, CONCURRENCY, |topic| self.capture_positions(topic)).await?;
        let positions = BTreeMap::from_iter(positions);
        let transactional =
            positions.iter().filter(|(_, positions)| matches!(positions, Positions::Transactional));
        let transactional = Vec::from_iter(transactional.map(|(topic, _)| topic.clone()));
        let groups = if transactional.is_empty() {
            self.export_groups().await?
        } else {
            Box::pin(self.copy_transactional(transactional, attempt)).await?
        };
        let topics = self.changed_topics().await?;
        let positions = &positions;
        each(topics, CONCURRENCY, |topic| async move { self.copy_log(&topic, positions.get(&topic)).await })
            .await?;
        Ok((self.definitions_since(&before).await?, groups))
    }

    async fn capture_positions(
        &self,
        topic: TopicName,
    ) -> Result<Option<(TopicName, Positions)>, BackupError> {
        // After this step, only the topics that have not changed have an image.
        let known = self.results.lock().images.remove(&topic);
        let Some((digest, uses_transactions)) = self.inspect(&topic).await? else { return Ok(None) };
        if let Some(image) = known.filter(|image| digest.is_some() && image.digest == digest) {
            self.results.lock().images.insert(topic, image);
            return Ok(None);
        }
        if uses_transactions {
            return Ok(Some((topic, Positions::Transactional)));
        }
        let draft = self.new_draft();
        let state = self.copy(&topic, &draft, Part::Cursors).await?;
        Ok(state.map(|_| (topic, Positions::Captured(draft))))
    }

    /// Copies the log of a changed topic after all positions were captured, unless that was done while commits waited.
    async fn copy_log(
        &self,
        topic: &TopicName,
        positions: Option<&Positions>,
    ) -> Result<Option<()>, BackupError> {
        let earlier = match positions {
            Some(Positions::Transactional) => return Ok(None),
            Some(Positions::Captured(draft)) => Some(draft.clone()),
            // The topic is new, or has changed only since the first step.
            None => self.results.lock().images.get(topic).map(|image| image.name.clone()),
        };
        match self.copy_image(topic, Part::Log { earlier }, None).await? {
            Some(state) if state.uses_transactions => {
                Err(BackupError::Failed(format!("a transaction may have begun to use {topic} meanwhile")))
            }
            _ => Ok(None),
        }
    }

    /// Copies the topics that transactions use, and exports the groups' offsets. The uploads follow the pause of commits.
    async fn copy_transactional(
        &self,
        topics: Vec<TopicName>,
        attempt: u32,
    ) -> Result<GroupOffsets, BackupError> {
        let job = self.job;
        let failed = Mutex::new(None);
        let failed = &failed;
        let copy = |topic: TopicName, image: String, part: Part, wait: Wait| async move {
            let state = job.copy_once(&topic, &image, &part, wait).await;
            state.map_err(|error| {
                *failed.lock() = Some(topic.clone());
                BackupError::failed(error).about(&topic)
            })
        };
        let capture_cursors = |topic: TopicName| async move {
            let draft = self.new_draft();
            let state = copy(topic.clone(), draft.clone(), Part::Cursors, Wait::End).await?;
            Ok(Some((topic, (state.stage == Stage::Done).then_some(draft))))
        };
        let capture_log = |(topic, earlier): (TopicName, Option<String>)| async move {
            let name = self.new_image();
            let state = copy(topic.clone(), name.clone(), Part::Log { earlier }, Wait::Capture).await?;
            Ok(Some((topic, name, state)))
        };
        let finish = |(topic, name, mut state): (TopicName, String, CopyState)| async move {
            if state.stage == Stage::Running {
                state = copy(topic.clone(), name.clone(), Part::Whole, Wait::EndOfRunning).await?;
            }
            self.note_image(&topic, name, Some(state).filter(|state| state.stage == Stage::Done), None);
            Ok(None::<()>)
        };
        let time = PAUSE + PAUSE_PER_TOPIC * topics.len() as u32 + PAUSE_PER_ATTEMPT * (attempt - 1);
        let paused = async {
            let (drafts, groups) =
                try_join(each(topics, PAUSED_CONCURRENCY, capture_cursors), self.export_groups()).await?;
            Ok((each(drafts, PAUSED_CONCURRENCY, capture_log).await?, groups))
        };
        let copied = async {
            let (captured, groups) = hold::without_commits(&job.service, time, Box::pin(paused)).await?;
            each(captured, CONCURRENCY, finish).await.map(|_| groups)
        };
        let outcome = copied.await;
        // A topic that cannot be copied even with retries is left out of the next attempt.
        let failed = failed.lock().take();
        if let Some(topic) = failed {
            self.copy(&topic, &self.new_draft(), Part::Whole).await?;
        }
        outcome
    }

    async fn export_groups(&self) -> Result<GroupOffsets, BackupError> {
        let service = &self.job.service;
        let mut exported = GroupOffsets::new();
        for (protocol, groups) in service.groups.all() {
            let export = |(shard, topic): (u32, TopicName)| async move {
                let namespace = self.only.map(ToString::to_string);
                let request = PeerRequest::ExportGroups { protocol: protocol.into(), shard, namespace };
                let attempt = || async {
                    let is_used = service.store.topic_exists(&topic).await?;
                    if is_used { call_owner(service, &topic, request.clone()).await } else { Ok(Vec::new()) }
                };
                self.job.retrying(attempt).await.map_err(|error| error.about(&topic))
            };
            let shards = groups.shards().await?;
            exported.insert(protocol.to_owned(), try_join_all((0..).zip(shards).map(export)).await?);
        }
        Ok(exported)
    }
}
