//! Creates a backup while the cluster runs.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_maintenance::secrets::key_in_use;
use magnetar_broker_maintenance::usage::{self, UsageCopy};
use magnetar_broker_topic::timestamp::iso8601;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use parking_lot::Mutex;

use super::base::Base;
use super::catalog::{
    Contents, FORMAT, MANIFESTS, Manifest, PARTS, Problem, UNINDEXED_FORMAT, contents_name,
};
use super::error::BackupError;
use super::index::{self, Image};
use super::job::{CONCURRENCY, Job, log_env};
use super::moment::{Copying, Results};
use super::surroundings::Surroundings;
use super::{schedule, secrets};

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
    // The previous release must be able to restore and prune the backups for as long as the cluster can go back to it.
    let version = job.retrying(|| async { Ok(format_version::read(&service.metadata).await?) }).await?;
    let is_indexed = version >= FormatVersion::SHARED_IMAGES;
    let base = if is_indexed { Box::pin(Base::read(job, only)).await? } else { Base::default() };
    let copying = Copying { job, id: &id, only, results: Mutex::new(Results::new(base.images)) };
    let (mut definitions, groups) = Box::pin(copying.copy_consistently()).await?;
    let mut results = copying.results.into_inner();
    // A topic without its policies or its partitions would be restored as something else.
    for (name, reason) in std::mem::take(&mut definitions.damaged) {
        let topic: TopicName = name.parse().map_err(BackupError::failed)?;
        results.images.retain(|stored, _| stored.whole() != topic.whole());
        results.problems.entry(topic.clone()).or_insert_with(|| Problem::new(&topic, reason));
    }
    let folder = format!("{PARTS}{id}/");
    keep_only_images(job, &folder, &results.images).await?;
    let surroundings = job.retrying(|| Surroundings::read(service, &definitions, only.is_none())).await?;
    let ledgers = log_env(service)?.ledgers;
    let next_id = job.retrying(|| async { ledgers.reserve_id().await.map_err(BackupError::failed) }).await?;
    let bytes = results.images.values().map(|image| image.bytes).sum();
    let new_bytes = job.progress.lock().new_bytes.min(bytes);
    let mut manifest = Manifest {
        warnings: Vec::new(),
        problems: results.problems.into_values().collect(),
        format: if is_indexed { FORMAT } else { UNINDEXED_FORMAT },
        id: id.clone(),
        cluster: service.config.cluster.clone(),
        instance: job.retrying(|| job.instance()).await?,
        namespace: only.map(ToString::to_string),
        started_ms,
        topics: results.images.len() as u64,
        bytes,
        new_bytes,
        ledger_ids_below: next_id.0,
    };
    let (index, topics) = if is_indexed {
        add_ledger_keys(job, &folder, &mut results.images).await?;
        (index::write(job, &id, results.images, &base.chunks).await?, BTreeMap::new())
    } else {
        (Vec::new(), by_image_number(&folder, results.images))
    };
    let usage = if only.is_none() {
        job.retrying(|| async { usage::copy(&service.metadata).await.map_err(BackupError::failed) }).await?
    } else {
        UsageCopy::new()
    };
    let mut contents =
        Contents { definitions, groups, index, topics, surroundings, omitted_secrets: Vec::new(), usage };
    let key = key_in_use(service);
    secrets::protect(&mut contents, &service.config.secret_keys, key)?;
    let names = (contents_name(&id), format!("{MANIFESTS}{id}"));
    job.retrying(|| job.write_json(&names.0, &contents)).await?;
    job.retrying(|| job.write_json(&names.1, &manifest)).await?;
    if only.is_none() && manifest.problems.is_empty() {
        job.retrying(|| schedule::note_good_backup(service, started_ms)).await?;
    }
    manifest.warnings.extend(contents.definitions.warning_of_damage());
    manifest.warnings.extend(secrets::warnings_of_backup(&contents));
    Ok(manifest)
}

/// Checks that this broker sees the images that the topics' owners have written, and deletes the drafts.
async fn keep_only_images(
    job: &Job,
    folder: &str,
    images: &BTreeMap<TopicName, Image>,
) -> Result<(), BackupError> {
    let listed = job.retrying(|| async { Ok(job.store.list(folder).await?) }).await?;
    let mut names = BTreeSet::from_iter(listed.into_iter().map(|(name, _)| name));
    for (topic, image) in images {
        if image.name.starts_with(folder) && !names.remove(&image.name) {
            return Err(BackupError::Refused(format!(
                "the brokers do not share store {}: the owner of {topic} has written a copy that this broker cannot see; \
                 give all brokers the same bucket or network file system",
                job.store.info.name
            )));
        }
    }
    // A store may forbid deletions. Pruning then removes the drafts with their backup.
    let delete = |name: String| async move { job.store.delete(&name).await };
    stream::iter(names).map(delete).buffer_unordered(CONCURRENCY).count().await;
    Ok(())
}

/// Notes the ledgers of the new images, so that neither a later backup nor pruning has to read an image.
async fn add_ledger_keys(
    job: &Job,
    folder: &str,
    images: &mut BTreeMap<TopicName, Image>,
) -> Result<(), BackupError> {
    let mut new = Vec::new();
    for (topic, image) in &*images {
        if image.name.starts_with(folder) {
            new.push((image.name.clone(), topic.clone()));
        }
    }
    let read = |(name, topic): (String, TopicName)| async move {
        let keys = job.retrying(|| job.ledger_keys(&name, &topic)).await?;
        Ok::<_, BackupError>((topic, keys))
    };
    let mut found = stream::iter(new).map(read).buffer_unordered(CONCURRENCY);
    while let Some((topic, keys)) = found.try_next().await? {
        images.get_mut(&topic).expect("the topic was listed above").ledgers = keys;
    }
    Ok(())
}

fn by_image_number(folder: &str, images: BTreeMap<TopicName, Image>) -> BTreeMap<usize, String> {
    let mut topics = BTreeMap::new();
    for (topic, image) in images {
        let number = image.name.strip_prefix(folder).and_then(|number| number.parse::<usize>().ok());
        topics.insert(number.expect("a backup without an index has only its own images"), topic.to_string());
    }
    topics
}

/// Returns the name of a backup: its date, its time in UTC, and a suffix that makes it unique.
fn new_id(started_ms: u64, random: u16) -> String {
    format!("{}{random:04x}", id_prefix(started_ms))
}

/// Returns the start of the id of a backup that began at this time.
pub(super) fn id_prefix(started_ms: u64) -> String {
    let digits: String = iso8601(started_ms).chars().filter(char::is_ascii_digit).collect();
    format!("{}-{}-{:03}", &digits[..8], &digits[8..14], started_ms % 1_000)
}
