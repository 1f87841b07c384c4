//! Writes and reads the index of a backup, which names the image of each topic.
//!
//! The index is split into chunks. A chunk has topics of one namespace, and the names decide where it ends, so a changed,
//! new or deleted topic affects only its own chunk. A later backup refers to the other chunks instead of writing them.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde::{Deserialize, Serialize};

use super::catalog::{Contents, Problem, chunk_name, damaged, image_name};
use super::error::BackupError;
use super::job::{CONCURRENCY, Job};

/// Smaller chunks make a change cheaper to write, and the index dearer to read.
const CHUNK_TOPICS_AVERAGE: u32 = 256;
const CHUNK_TOPICS_MAX: usize = 4_096;

/// The entry of a topic in the index.
#[derive(Serialize, Deserialize)]
pub(super) struct Image {
    /// The name of the image's object, which may be in the folder of an earlier backup.
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The digest of the topic's records, if the image is up to date for as long as they have it.
    pub(super) digest: Option<u64>,
    /// The object keys of the image's ledgers. A new image gets them when the index is written.
    pub(super) ledgers: Vec<u64>,
    /// Whether the running backup's latest survey has found the topic.
    #[serde(skip)]
    pub(super) is_found: bool,
}

/// The reference to a chunk in the contents of a backup.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Chunk {
    /// The name of the chunk's object, which may be in the folder of an earlier backup.
    pub(super) name: String,
    namespace: String,
    first_topic: String,
    topics: usize,
}

pub(super) struct ChunkContent {
    pub(super) hash: u64,
    pub(super) images: Vec<(TopicName, Image)>,
}

/// The names of chunks that were just read without an error, by the hash of their content.
pub(super) type IntactChunks = BTreeMap<u64, String>;

/// The topics that a backup lists.
#[derive(Default)]
pub(super) struct Listed {
    /// Each topic follows the name of its image.
    pub(super) topics: Vec<(String, TopicName)>,
    /// The chunks that are missing or damaged, each under the name of its first topic.
    pub(super) problems: Vec<Problem>,
}

impl Contents {
    /// Returns the chunks of one namespace, or all of them.
    pub(super) fn chunks(&self, only: Option<&NamespaceName>) -> Vec<Chunk> {
        let mut chunks = self.index.clone();
        chunks.retain(|chunk| only.is_none_or(|only| only.as_str() == chunk.namespace));
        chunks
    }

    /// Returns the topics of the backup `id` if it has no index, each after the name of its image.
    pub(super) fn unindexed_topics(&self, id: &str) -> Result<Vec<(String, TopicName)>, BackupError> {
        let mut topics = Vec::new();
        for (number, name) in &self.topics {
            topics.push((image_name(id, *number), name.parse().map_err(BackupError::failed)?));
        }
        Ok(topics)
    }
}

/// Returns the topics of the backup `id`. It may leave out those outside the namespace `only`.
pub(super) async fn topics(
    job: &Job,
    id: &str,
    contents: &Contents,
    only: Option<&NamespaceName>,
) -> Result<Listed, BackupError> {
    let mut listed = Listed { topics: contents.unindexed_topics(id)?, problems: Vec::new() };
    let mut chunks = stream::iter(contents.chunks(only)).map(|chunk| read(job, chunk)).buffered(CONCURRENCY);
    while let Some((chunk, content)) = chunks.next().await {
        match content {
            Ok(content) => {
                for (topic, image) in content.images {
                    listed.topics.push((image.name, topic));
                }
            }
            Err(BackupError::Refused(damage)) => {
                let reason =
                    format!("the index of {} topics from this one on is lost: {damage}", chunk.topics);
                listed.problems.push(Problem { topic: chunk.first_topic, reason });
            }
            Err(error) => return Err(error),
        }
    }
    Ok(listed)
}

/// Reads a chunk, and returns the outcome with its reference. A chunk that is missing or damaged gives `Refused`.
pub(super) async fn read(job: &Job, chunk: Chunk) -> (Chunk, Result<ChunkContent, BackupError>) {
    let bytes = job.retrying(|| job.read(&chunk.name)).await;
    let content = bytes.and_then(|bytes| decode(&chunk.name, &bytes));
    (chunk, content)
}

fn decode(name: &str, bytes: &[u8]) -> Result<ChunkContent, BackupError> {
    let entries: Vec<(String, Image)> =
        serde_json::from_slice(bytes).map_err(|error| damaged(name, error))?;
    let mut images = Vec::new();
    for (topic, image) in entries {
        images.push((topic.parse::<TopicName>().map_err(|error| damaged(name, error))?, image));
    }
    Ok(ChunkContent { hash: hash(bytes), images })
}

/// Writes the chunks of the backup `id` that are not among the `intact` ones, and returns its whole index.
pub(super) async fn write(
    job: &Job,
    id: &str,
    images: BTreeMap<TopicName, Image>,
    intact: &IntactChunks,
) -> Result<Vec<Chunk>, BackupError> {
    let write = |(number, images): (usize, Vec<(TopicName, Image)>)| async move {
        let namespace = images[0].0.namespace().to_string();
        let first_topic = images[0].0.to_string();
        let topics = images.len();
        let content = encode(images)?;
        let name = match intact.get(&hash(&content)) {
            Some(name) => name.clone(),
            None => {
                let name = chunk_name(id, number);
                job.retrying(|| job.write(&name, content.clone())).await?;
                name
            }
        };
        Ok::<_, BackupError>(Chunk { name, namespace, first_topic, topics })
    };
    stream::iter(split(images).into_iter().enumerate()).map(write).buffered(CONCURRENCY).try_collect().await
}

fn encode(images: Vec<(TopicName, Image)>) -> Result<Vec<u8>, BackupError> {
    let entries = Vec::from_iter(images.into_iter().map(|(topic, image)| (topic.to_string(), image)));
    serde_json::to_vec(&entries).map_err(BackupError::failed)
}

fn hash(content: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(content);
    hasher.finish()
}

/// Splits topics into chunks, none of which is empty.
fn split<T>(topics: BTreeMap<TopicName, T>) -> Vec<Vec<(TopicName, T)>> {
    let mut chunks: Vec<Vec<(TopicName, T)>> = Vec::new();
    for (topic, value) in topics {
        let is_boundary = topic.bundle_hash().is_multiple_of(CHUNK_TOPICS_AVERAGE);
        match chunks.last_mut() {
            Some(chunk)
                if !is_boundary
                    && chunk.len() < CHUNK_TOPICS_MAX
                    && chunk[0].0.namespace() == topic.namespace() =>
            {
                chunk.push((topic, value));
            }
            _ => chunks.push(vec![(topic, value)]),
        }
    }
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(namespace: &str, number: usize) -> (TopicName, ()) {
        (format!("persistent://{namespace}/t-{number}").parse().unwrap(), ())
    }

    #[test]
    fn a_deleted_topic_changes_only_one_chunk() {
        let mut topics = BTreeMap::from_iter((0..5_000).map(|number| topic("shop/eu", number)));
        let before = split(topics.clone());
        topics.remove(&topic("shop/eu", 1_000).0);
        let after = split(topics);
        assert!(before.len() > 10);
        assert_eq!(after.iter().filter(|chunk| !before.contains(chunk)).count(), 1);
    }

    #[test]
    fn a_chunk_has_topics_of_one_namespace() {
        let topics = [topic("shop/eu", 1), topic("shop/us", 1)];
        assert_eq!(split(BTreeMap::from(topics.clone())), topics.map(|topic| vec![topic]));
    }
}
