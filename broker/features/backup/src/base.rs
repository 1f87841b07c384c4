//! Finds the images and the chunks that a new backup can take over from the cluster's previous one.
//!
//! Only a backup with a manifest is used, and only under the lock that pruning needs, so none of its objects is being
//! deleted. A topic is left out here if one of its objects is missing or has a damage notice, and is then copied again.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use magnetar_broker_log::managed_ledger::BACKUP_LEDGERS;
use magnetar_broker_log::offload::object_key;
use magnetar_common::topic_name::{NamespaceName, TopicName};

use super::catalog::{Contents, FORMAT, MANIFESTS, PARTS, contents_name};
use super::error::BackupError;
use super::index::{self, Chunk, Image, IntactChunks};
use super::job::{CONCURRENCY, Job};

#[derive(Default)]
pub(super) struct Base {
    pub(super) images: BTreeMap<TopicName, Image>,
    pub(super) chunks: IntactChunks,
}

impl Base {
    pub(super) async fn read(job: &Job, only: Option<&NamespaceName>) -> Result<Base, BackupError> {
        let mut base = Base::default();
        let chunks = job.retrying(|| newest_chunks(job, only)).await?;
        if chunks.is_empty() {
            return Ok(base);
        }
        let parts = job.retrying(|| async { Ok(job.store.inventory(PARTS).await?) }).await?;
        let ledgers = job.retrying(|| async { Ok(job.store.inventory(BACKUP_LEDGERS).await?) }).await?;
        let mut chunks = stream::iter(chunks).map(|chunk| index::read(job, chunk)).buffered(CONCURRENCY);
        while let Some((chunk, content)) = chunks.next().await {
            let content = match content {
                Ok(content) => content,
                Err(BackupError::Refused(reason)) => {
                    tracing::warn!(
                        reason,
                        "could not read a part of the last backup; its topics are copied again"
                    );
                    continue;
                }
                Err(error) => return Err(error),
            };
            base.chunks.insert(content.hash, chunk.name);
            for (topic, image) in content.images {
                let is_intact = parts.has(object_key(&image.name))
                    && image.ledgers.iter().all(|key| ledgers.has_ledger(*key));
                if is_intact && image.digest.is_some() {
                    base.images.insert(topic, image);
                }
            }
        }
        Ok(base)
    }
}

/// Returns the index of this cluster's newest readable backup that covers `only`.
async fn newest_chunks(job: &Job, only: Option<&NamespaceName>) -> Result<Vec<Chunk>, BackupError> {
    let instance = job.instance().await?;
    let mut ids = job.ids(MANIFESTS).await?;
    while let Some(id) = ids.pop() {
        match chunks_if_suitable(job, &id, &instance, only).await {
            Ok(Some(chunks)) => return Ok(chunks),
            Ok(None) | Err(BackupError::Refused(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(Vec::new())
}

async fn chunks_if_suitable(
    job: &Job,
    id: &str,
    instance: &str,
    only: Option<&NamespaceName>,
) -> Result<Option<Vec<Chunk>>, BackupError> {
    let manifest = job.manifest(id).await?;
    let is_covered = manifest.namespace.is_none() || manifest.namespace == only.map(ToString::to_string);
    if manifest.format != FORMAT || manifest.instance != instance || !is_covered {
        return Ok(None);
    }
    let contents: Contents = job.read_json(&contents_name(id)).await?;
    Ok(Some(contents.chunks(only)))
}
