//! Verifies backups, and deletes old ones with the objects that no other backup needs.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_log::managed_ledger::BACKUP_LEDGERS;
use magnetar_broker_log::offload::{damage_notice, object_key};
use magnetar_common::topic_name::TopicName;
use serde::Serialize;

use super::catalog::{Contents, MANIFESTS, Manifest, PARTS, RESTORED, contents_name};
use super::error::BackupError;
use super::index::{self, Listed};
use super::job::{CONCURRENCY, Job};
use super::schedule::note_deleted_backups;
use crate::guards;

/// The backups that pruning keeps. The rules apply separately to the backups of each cluster and of each namespace.
#[derive(Clone, Debug)]
pub struct Keep {
    /// The only backup that is deleted, whatever its age.
    pub all_but: Option<String>,
    /// Number of complete backups to keep. An incomplete one is kept until this many backups are newer.
    pub newest: usize,
    pub within: Duration,
    /// Whether to keep the backups that were restored, from which a cluster may still read.
    pub restored: bool,
    /// Whether to keep all backups of other clusters that use the store.
    pub foreign: bool,
    pub is_dry_run: bool,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Pruned {
    pub deleted: Vec<String>,
    /// The backups that are kept only because they were restored.
    pub in_use: Vec<String>,
    pub freed_bytes: u64,
}

/// Reads every object of a backup and checks its checksums.
#[magnetar_common::boxed]
pub async fn verify(job: &Job, id: &str) -> Result<Manifest, BackupError> {
    let manifest = job.manifest(&job.candidates(id).await?[0]).await?;
    let contents: Contents = job.read_json(&contents_name(&manifest.id)).await?;
    let Listed { topics, problems } = index::topics(job, &manifest.id, &contents, None).await?;
    job.progress.lock().topics = topics.len() as u64;
    let check = |(image, topic): (String, TopicName)| async move {
        let outcome = job.retrying(|| verify_topic(job, &image, &topic)).await;
        let outcome = outcome.map_err(|error| error.about(&topic));
        job.progress.lock().topics_done += 1;
        match outcome {
            Err(BackupError::Refused(damage)) => Ok(Some(damage)),
            outcome => outcome.map(|()| None),
        }
    };
    let found: Vec<_> = stream::iter(topics).map(check).buffer_unordered(CONCURRENCY).try_collect().await?;
    let mut damage = Vec::from_iter(found.into_iter().flatten());
    damage.extend(problems.into_iter().map(|problem| format!("{}: {}", problem.topic, problem.reason)));
    match &damage[..] {
        [] => Ok(manifest),
        all @ [first, ..] => Err(BackupError::Refused(format!(
            "{first} (damaged topics: {}); create a new backup, which uploads the damaged ledgers again if the topics still have them",
            all.len()
        ))),
    }
}

async fn verify_topic(job: &Job, name: &str, topic: &TopicName) -> Result<(), BackupError> {
    let image = job.read_image(name).await;
    if matches!(image, Err(BackupError::Refused(_))) {
        // Later backups would share the image. The store may be read-only, and the damage is the error to report.
        _ = job.store.put(&damage_notice(name), Vec::new(), Vec::new()).await;
    }
    let image = image?;
    let progress = |bytes: u64| job.progress.lock().bytes += bytes;
    image.verify(&topic.managed_ledger_name(), &job.tier, &job.store, progress).await?;
    Ok(())
}

/// Deletes the backups that `keep` does not cover, and everything that unfinished backups have left.
#[magnetar_common::boxed]
pub async fn prune(job: &Job, keep: Keep) -> Result<Pruned, BackupError> {
    job.exclusively("prune", Box::pin(prune_locked(job, keep))).await
}

async fn prune_locked(job: &Job, keep: Keep) -> Result<Pruned, BackupError> {
    // The objects are listed first, so that a later upload is never taken for a leftover.
    let mut objects = job.store.list(PARTS).await?;
    objects.extend(job.store.list(BACKUP_LEDGERS).await?);
    let restored = job.ids(RESTORED).await?;
    let mut pruned = Pruned::default();
    let mut needed = Needed::default();
    let mut kept = BTreeSet::new();
    let mut ids = job.ids(MANIFESTS).await?;
    if let Some(id) = &keep.all_but {
        let id = job.candidates(id).await?.swap_remove(0);
        if guards::RESTORED_BACKUP_IS_KEPT.stops(keep.restored && restored.contains(&id)) {
            let reason = "the backup was restored, and a cluster may still read from it; run `magnetar backup detach` there, \
                 or pass --force";
            return Err(BackupError::Refused(reason.into()));
        }
        // Its manifest is not read, so that a damaged backup can be deleted.
        ids.retain(|other| *other != id);
        pruned.deleted.push(id);
    }
    let read = |id: String| async move { job.manifest(&id).await };
    let backups: Vec<Manifest> = stream::iter(ids).map(read).buffered(CONCURRENCY).try_collect().await?;
    let since_ms = job.service.clock.unix_ms().saturating_sub(keep.within.as_millis() as u64);
    let instance = job.instance().await?;
    for (at, backup) in backups.iter().enumerate() {
        let is_alike =
            |other: &&Manifest| (&other.instance, &other.namespace) == (&backup.instance, &backup.namespace);
        // A backup that lacks topics never takes the place of a complete one, but any backup takes its place.
        let supersedes = |other: &&Manifest| other.problems.is_empty() || !backup.problems.is_empty();
        let newer = backups[at + 1..].iter().filter(is_alike).filter(supersedes).count();
        let may_delete = keep.all_but.is_none() && !(keep.foreign && backup.instance != instance);
        let is_old = may_delete && newer >= keep.newest && backup.started_ms <= since_ms;
        if is_old && !guards::RESTORED_BACKUP_IS_KEPT.stops(keep.restored && restored.contains(&backup.id)) {
            pruned.deleted.push(backup.id.clone());
            continue;
        }
        pruned.in_use.extend(is_old.then(|| backup.id.clone()));
        kept.insert(backup.id.as_str());
        // Nothing is deleted unless every kept backup can be read, because its objects would be unknown.
        needed.add(job, &backup.id).await.map_err(|error| error.about(&backup.id))?;
    }
    let is_kept = |name: &str| {
        name.strip_prefix(PARTS)
            .and_then(|rest| rest.split_once('/'))
            .is_some_and(|(id, _)| kept.contains(id))
    };
    objects.retain(|(name, _)| !needed.keys.contains(&object_key(name)) && !is_kept(name));
    pruned.freed_bytes = objects.iter().map(|(_, bytes)| bytes).sum();
    if keep.is_dry_run {
        return Ok(pruned);
    }
    note_deleted_backups(job, &pruned.deleted, &backups).await?;
    for id in &pruned.deleted {
        job.store.delete(&format!("{MANIFESTS}{id}")).await?;
        job.store.delete(&format!("{RESTORED}{id}")).await?;
    }
    let delete = |(name, _): (String, u64)| async move { job.store.delete(&name).await };
    stream::iter(objects).map(delete).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
    Ok(pruned)
}

/// The objects that the kept backups need, apart from those in their own folders.
#[derive(Default)]
struct Needed {
    keys: BTreeSet<u64>,
    /// The names of the chunks that were read. Backups share most of them.
    chunks: BTreeSet<String>,
}

impl Needed {
    async fn add(&mut self, job: &Job, id: &str) -> Result<(), BackupError> {
        let contents: Contents = job.read_json(&contents_name(id)).await?;
        self.add_unindexed(job, contents.unindexed_topics(id)?).await?;
        let mut unread = contents.index;
        unread.retain(|chunk| self.chunks.insert(chunk.name.clone()));
        let mut chunks = stream::iter(unread).map(|chunk| index::read(job, chunk)).buffered(CONCURRENCY);
        while let Some((chunk, content)) = chunks.next().await {
            let images = content?.images;
            let mut progress = job.progress.lock();
            progress.topics += images.len() as u64;
            progress.topics_done += images.len() as u64;
            self.keys.insert(object_key(&chunk.name));
            for (_, image) in images {
                self.keys.insert(object_key(&image.name));
                self.keys.extend(image.ledgers);
            }
        }
        Ok(())
    }

    async fn add_unindexed(
        &mut self,
        job: &Job,
        topics: Vec<(String, TopicName)>,
    ) -> Result<(), BackupError> {
        job.progress.lock().topics += topics.len() as u64;
        let read = |(image, topic): (String, TopicName)| async move { job.ledger_keys(&image, &topic).await };
        let mut images = stream::iter(topics).map(read).buffer_unordered(CONCURRENCY);
        while let Some(keys) = images.try_next().await? {
            self.keys.extend(keys);
            job.progress.lock().topics_done += 1;
        }
        Ok(())
    }
}
