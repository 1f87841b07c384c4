//! Creates a backup while the cluster runs.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde_json::Value;

use super::catalog::{Contents, FORMAT, MANIFESTS, Manifest, contents_name, image_name};
use super::copies::{CopyState, Stage};
use super::definitions::{Definitions, namespaces};
use super::job::{BackupError, CONCURRENCY, Job, log_env};
use super::peers::{PeerRequest, call_owner};
use crate::namespace::scalable_topic_of;

/// Maximum number of times that the segments of one scalable topic are copied.
const ROUNDS_MAX: usize = 20;

/// Backs up one namespace, or all of them.
#[magnetar_common::boxed]
pub async fn create(job: &Job, namespace: Option<NamespaceName>) -> Result<Manifest, BackupError> {
    job.exclusively("create", Box::pin(create_locked(job, namespace.as_ref()))).await
}

async fn create_locked(job: &Job, only: Option<&NamespaceName>) -> Result<Manifest, BackupError> {
    let service = &job.service;
    let started_ms = service.clock.unix_ms();
    let id = new_id(started_ms, service.random.next_u64() as u16);
    // A store that cannot be reached fails the job before it has loaded any topic.
    job.ids(MANIFESTS).await?;
    // The offsets are read before the topics, so that none is ahead of its topic.
    let groups = export_groups(job, only).await?;
    let mut topics = Topics::default();
    let definitions = topics.copy_all(job, &id, only).await?;
    let ledgers = log_env(service)?.ledgers;
    let next_id = job.retrying(|| async { ledgers.reserve_id().await.map_err(BackupError::failed) }).await?;
    let progress = *job.progress.lock();
    let manifest = Manifest {
        warnings: Vec::new(),
        format: FORMAT,
        id: id.clone(),
        cluster: service.config.cluster.clone(),
        instance: job.retrying(|| job.instance()).await?,
        namespace: only.map(ToString::to_string),
        started_ms,
        topics: topics.copied.len() as u64,
        bytes: progress.bytes,
        new_bytes: progress.new_bytes,
        ledger_ids_below: next_id.0,
    };
    let topics = topics.copied.into_iter().map(|(number, topic)| (number, topic.to_string())).collect();
    let contents = Contents { definitions, groups, topics };
    let names = (contents_name(&id), format!("{MANIFESTS}{id}"));
    job.retrying(|| job.write_json(&names.0, &contents)).await?;
    job.retrying(|| job.write_json(&names.1, &manifest)).await?;
    Ok(manifest)
}

/// Returns the name of a backup: its date, its time in UTC, and a suffix that makes it unique.
fn new_id(started_ms: u64, random: u16) -> String {
    let digits: String = iso8601(started_ms).chars().filter(char::is_ascii_digit).collect();
    format!("{}-{}-{:03}{random:04x}", &digits[..8], &digits[8..14], started_ms % 1_000)
}

#[derive(Default)]
struct Topics {
    listed: BTreeSet<TopicName>,
    /// The copied topics, by the number of their image.
    copied: BTreeMap<usize, TopicName>,
    /// The number of the next image.
    next_image: usize,
}

impl Topics {
    /// Copies all topics, and returns the definitions that belong to the copies.
    ///
    /// The segments of a scalable topic fit its layout only if that has not changed while they were copied. They are
    /// therefore copied again until it has stayed the same.
    async fn copy_all(
        &mut self,
        job: &Job,
        id: &str,
        only: Option<&NamespaceName>,
    ) -> Result<Definitions, BackupError> {
        let read = || job.retrying(|| Definitions::read(&job.service, only));
        let mut before = read().await?;
        for _ in 0..ROUNDS_MAX {
            self.copy_new(job, id, only).await?;
            // The definitions are read last, so that they have the schema of every message.
            let after = read().await?;
            let changed =
                after.records.iter().filter(|(key, record)| before.records.get(*key) != Some(record));
            let reshaped = BTreeSet::from_iter(changed.filter_map(|(key, _)| scalable_topic_of(key)));
            if reshaped.is_empty() {
                return Ok(after);
            }
            self.listed.retain(|topic| !reshaped.contains(&topic.scalable()));
            self.copied.retain(|_, topic| self.listed.contains(topic));
            before = after;
        }
        Err(BackupError::Refused(format!(
            "scalable topics were split or merged during each of {ROUNDS_MAX} attempts to copy them; retry later"
        )))
    }

    /// Copies the topics that have not been listed yet.
    async fn copy_new(
        &mut self,
        job: &Job,
        id: &str,
        only: Option<&NamespaceName>,
    ) -> Result<(), BackupError> {
        let (service, first, mut new) = (&job.service, self.next_image, Vec::new());
        for namespace in job.retrying(|| namespaces(service, only)).await? {
            let stored =
                job.retrying(|| async { Ok(service.store.stored_topics(&namespace).await?) }).await?;
            new.extend(stored.into_iter().filter(|topic| self.listed.insert(topic.clone())));
        }
        self.next_image += new.len();
        job.progress.lock().topics = self.next_image as u64;
        let copy = |(number, topic): (usize, TopicName)| async move {
            let exists = copy_topic(job, &topic, &image_name(id, number))
                .await
                .map_err(|error| error.about(&topic))?;
            Ok::<_, BackupError>(exists.then_some((number, topic)))
        };
        // A broker's own topic may hold messages back for other topics. If it is copied first, a message that moves on
        // meanwhile is in both copies, and never in neither.
        let waves: (Vec<_>, Vec<_>) =
            (first..).zip(new).partition(|(_, topic)| topic.local().starts_with("__"));
        for wave in <[_; 2]>::from(waves) {
            let copied: Vec<_> =
                stream::iter(wave).map(copy).buffer_unordered(CONCURRENCY).try_collect().await?;
            self.copied.extend(copied.into_iter().flatten());
        }
        Ok(())
    }
}

/// Has a topic's owner copy it. Returns false if the topic no longer exists.
async fn copy_topic(job: &Job, topic: &TopicName, image: &str) -> Result<bool, BackupError> {
    let request = PeerRequest::Copy {
        store: job.store.info.name.clone(),
        topic: topic.to_string(),
        image: image.into(),
    };
    let counted = parking_lot::Mutex::new(CopyState::default());
    let attempt = || async {
        loop {
            let state: CopyState = match call_owner(&job.service, topic, request.clone()).await {
                Err(_) if !job.service.store.topic_exists(topic).await? => return Ok(false),
                state => state?,
            };
            let (mut progress, before) =
                (job.progress.lock(), std::mem::replace(&mut *counted.lock(), state));
            progress.bytes = progress.bytes - before.bytes + state.bytes;
            progress.new_bytes = progress.new_bytes - before.new_bytes + state.new_bytes;
            if state.stage != Stage::Running {
                return Ok(state.stage == Stage::Done);
            }
        }
    };
    let exists = job.retrying(attempt).await?;
    job.progress.lock().topics_done += 1;
    Ok(exists)
}

async fn export_groups(
    job: &Job,
    only: Option<&NamespaceName>,
) -> Result<BTreeMap<String, Vec<Vec<Value>>>, BackupError> {
    let (service, mut exported) = (&job.service, BTreeMap::<_, Vec<_>>::new());
    for protocol in &service.protocols {
        for (shard, topic) in (0..).zip(protocol.groups().map(|groups| groups.shards()).unwrap_or_default()) {
            let namespace = only.map(ToString::to_string);
            let request = PeerRequest::ExportGroups { protocol: protocol.name().into(), shard, namespace };
            let export = || async {
                let is_used = service.store.topic_exists(&topic).await?;
                if is_used { call_owner(service, &topic, request.clone()).await } else { Ok(Vec::new()) }
            };
            let offsets = job.retrying(export).await.map_err(|error| error.about(&topic))?;
            exported.entry(protocol.name().to_owned()).or_default().push(offsets);
        }
    }
    Ok(exported)
}
