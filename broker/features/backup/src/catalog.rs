//! Names, writes and reads the objects that describe backups. Each ends with the CRC32C of its name and its content.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_log::managed_ledger::TopicImage;
use magnetar_broker_log::offload::ObjectError;
use magnetar_broker_maintenance::usage::UsageCopy;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::crc32c_parts;
use prost::Message;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::definitions::Definitions;
use super::error::BackupError;
use super::index::Chunk;
use super::job::{CONCURRENCY, Job};
use super::secrets::Secret;
use super::surroundings::Surroundings;

pub(super) const MANIFESTS: &str = "backups/manifests/";
pub(super) const PARTS: &str = "backups/parts/";
pub(super) const RESTORED: &str = "backups/restored/";

/// The format of the backups that this release writes. It reads no newer one.
pub(super) const FORMAT: u32 = 2;

/// The format of a backup that has no index and shares no images. A cluster writes it until its upgrade is finalised.
pub(super) const UNINDEXED_FORMAT: u32 = 1;

const ID_LENGTH: usize = "20261231-235959-999abcd".len();

const OBJECT_BYTES_MAX: u64 = 1 << 30;

/// The summary of a complete backup.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    pub format: u32,
    /// The name of the backup. Names sort by the time of their creation.
    pub id: String,
    pub cluster: String,
    /// The instance id of the cluster, which may have the same name as others.
    pub(super) instance: String,
    /// The only namespace in the backup, or `None` if it has all of them.
    pub namespace: Option<String>,
    /// The start of the backup, in ms since the Unix epoch. It has every message that was acknowledged by then.
    pub started_ms: u64,
    pub topics: u64,
    pub bytes: u64,
    /// The size of the ledgers that no earlier backup had.
    pub new_bytes: u64,
    /// A ledger id above all those in the backup.
    pub(super) ledger_ids_below: u64,
    /// The warnings of this job for the operator. They are not stored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) warnings: Vec<String>,
    /// The topics that the backup lacks. In the result of a restore, also those that could not be restored whole.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

/// The reason why a job has left a topic out.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    pub topic: String,
    pub reason: String,
}

impl Problem {
    pub(super) fn new(topic: &TopicName, reason: impl ToString) -> Self {
        Problem { topic: topic.to_string(), reason: reason.to_string() }
    }
}

/// The notice that clusters read their ledgers from a backup.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct RestoreNotice {
    pub(super) cluster: String,
    /// The instance ids of those clusters. An earlier release has not recorded them, which an empty id stands for.
    #[serde(default = "unknown_instance")]
    pub(super) instances: BTreeSet<String>,
}

fn unknown_instance() -> BTreeSet<String> {
    BTreeSet::from([String::new()])
}

#[derive(Serialize, Deserialize)]
pub(super) struct Contents {
    pub(super) definitions: Definitions,
    /// The offsets of each protocol's groups, by shard.
    pub(super) groups: BTreeMap<String, Vec<Vec<Value>>>,
    #[serde(default)]
    pub(super) index: Vec<Chunk>,
    /// The name of each topic, by the number of its image. Only a backup of [`UNINDEXED_FORMAT`] has them.
    pub(super) topics: BTreeMap<usize, String>,
    #[serde(default)]
    pub(super) surroundings: Surroundings,
    /// The secrets that the backup lacks, because they could not be encrypted.
    #[serde(default)]
    pub(super) omitted_secrets: Vec<Secret>,
    /// The monthly usage of all namespaces. Only a backup of the whole cluster has it.
    #[serde(default)]
    pub(super) usage: UsageCopy,
}

pub(super) fn contents_name(id: &str) -> String {
    format!("{PARTS}{id}/contents")
}

pub(super) fn image_name(id: &str, number: usize) -> String {
    format!("{PARTS}{id}/{number}")
}

pub(super) fn chunk_name(id: &str, number: usize) -> String {
    format!("{PARTS}{id}/index-{number}")
}

pub(super) fn draft_name(id: &str, number: usize) -> String {
    format!("{PARTS}{id}/draft-{number}")
}

/// Returns the complete backups in the job's store, oldest first.
#[magnetar_common::boxed]
pub async fn list(job: &Job) -> Result<Vec<Manifest>, BackupError> {
    let read = |id: String| async move { job.manifest(&id).await };
    stream::iter(job.ids(MANIFESTS).await?).map(read).buffered(CONCURRENCY).try_collect().await
}

impl Job {
    /// Returns the sorted ids that name objects in a folder. Other objects, such as a file manager's, are ignored.
    pub(super) async fn ids(&self, folder: &str) -> Result<Vec<String>, BackupError> {
        let mut ids = Vec::from_iter(
            self.store.list(folder).await?.into_iter().map(|(name, _)| name[folder.len()..].to_owned()),
        );
        ids.retain(|id| id.len() == ID_LENGTH && id.chars().all(|c| c.is_ascii_hexdigit() || c == '-'));
        ids.sort();
        Ok(ids)
    }

    /// Returns the ids that `id` can mean, newest first. `latest` means any backup.
    pub(super) async fn candidates(&self, id: &str) -> Result<Vec<String>, BackupError> {
        let mut ids = self.ids(MANIFESTS).await?;
        ids.retain(|known| id == "latest" || known == id);
        ids.reverse();
        if ids.is_empty() {
            let store = &self.store.info.name;
            return Err(BackupError::Refused(format!(
                "store {store} has no backup {id:?}; see `magnetar backup list`"
            )));
        }
        Ok(ids)
    }

    pub(super) async fn manifest(&self, id: &str) -> Result<Manifest, BackupError> {
        let manifest: Value =
            self.read_json(&format!("{MANIFESTS}{id}")).await.map_err(|error| match error {
                BackupError::Refused(reason) => BackupError::Refused(format!(
                    "{reason}; repair the object, or delete it to give that backup up"
                )),
                error => error,
            })?;
        if manifest["format"] != FORMAT && manifest["format"] != UNINDEXED_FORMAT {
            return Err(BackupError::Refused(format!("backup {id} has the format of a newer release")));
        }
        serde_json::from_value(manifest).map_err(|error| damaged(id, error))
    }

    pub(super) async fn read_image(&self, name: &str) -> Result<TopicImage, BackupError> {
        TopicImage::decode(self.read(name).await?).map_err(|error| damaged(name, error))
    }

    /// Returns the object keys of the ledgers in a topic's image.
    pub(super) async fn ledger_keys(&self, image: &str, topic: &TopicName) -> Result<Vec<u64>, BackupError> {
        Ok(self.read_image(image).await?.ledger_keys(&topic.managed_ledger_name(), &self.store)?)
    }

    pub(super) async fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<T, BackupError> {
        serde_json::from_slice(&self.read(name).await?).map_err(|error| damaged(name, error))
    }

    pub(super) async fn write_json(&self, name: &str, value: &impl Serialize) -> Result<(), BackupError> {
        self.write(name, serde_json::to_vec(value).map_err(BackupError::failed)?).await
    }

    pub(super) async fn write(&self, name: &str, content: Vec<u8>) -> Result<(), BackupError> {
        let checksum = Bytes::copy_from_slice(&checksum(name, &content));
        Ok(self.store.put(name, vec![content.into(), checksum], Vec::new()).await?)
    }

    pub(super) async fn read(&self, name: &str) -> Result<Bytes, BackupError> {
        let object = self.store.get(name, 0..OBJECT_BYTES_MAX).await?;
        match object.split_last_chunk() {
            Some((content, stored)) if *stored == checksum(name, content) => {
                Ok(object.slice(..content.len()))
            }
            _ => Err(damaged(name, "it does not match its checksum")),
        }
    }
}

fn checksum(name: &str, content: &[u8]) -> [u8; 4] {
    crc32c_parts(&[name.as_bytes(), content]).to_be_bytes()
}

pub(super) fn damaged(name: &str, reason: impl ToString) -> BackupError {
    ObjectError::Damaged { name: name.to_owned(), reason: reason.to_string() }.into()
}
