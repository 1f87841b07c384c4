//! Stores batches of entries in any topics, for callers that wait for a whole batch: HTTP requests, dead letters and replays.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_pulsar::message::summarize_entry;

use super::following::BatchProducer;
use super::{ClientError, Messaging, ProducerOptions, Stored};

/// Maximum number of topics that are written to concurrently, and of producers that stay open for the next
/// batch.
const TOPICS_MAX: usize = 16;

type Outcome = Result<Stored, ClientError>;

/// Pipelines the entries for each topic through one producer, which stays open for the next batch.
pub struct BatchWriter {
    messaging: Arc<Messaging>,
    options: ProducerOptions,
    open: HashMap<Target, BatchProducer>,
}

/// The key of an open producer. A producer declares whether it encrypts, so encrypted and unencrypted entries
/// for one topic use two producers.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Target {
    topic: TopicName,
    is_encrypted: bool,
}

impl BatchWriter {
    /// Creates a writer. It ignores `options.is_encrypted` and reads that flag from each entry instead.
    pub fn new(messaging: &Arc<Messaging>, options: ProducerOptions) -> Self {
        BatchWriter { messaging: Arc::clone(messaging), options, open: HashMap::new() }
    }

    /// Stores each entry in its topic, which must not be partitioned. Returns the outcomes in the order of the entries.
    #[magnetar_common::boxed]
    pub async fn write(&mut self, entries: Vec<(TopicName, Bytes)>) -> Vec<Outcome> {
        let mut outcomes: Vec<Option<Outcome>> = vec![None; entries.len()];
        let mut groups: HashMap<Target, Vec<(u64, Bytes)>> = HashMap::new();
        for (at, (topic, entry)) in entries.into_iter().enumerate() {
            let is_encrypted = summarize_entry(&entry).is_ok_and(|summary| summary.is_encrypted);
            groups.entry(Target { topic, is_encrypted }).or_default().push((at as u64, entry));
        }
        let mut writes = Vec::with_capacity(groups.len());
        let mut room = TOPICS_MAX - self.open.len();
        for (target, group) in groups {
            let open = self.open.remove(&target);
            let stays_open = open.is_some() || room > 0;
            if open.is_none() {
                room = room.saturating_sub(1);
            }
            writes.push(write_group(&self.messaging, &self.options, target, open, group, stays_open));
        }
        let mut writes = stream::iter(writes).buffer_unordered(TOPICS_MAX);
        while let Some(written) = writes.next().await {
            for (at, outcome) in written.outcomes {
                outcomes[at as usize] = Some(outcome);
            }
            if let Some(open) = written.open {
                self.open.insert(written.target, open);
            }
        }
        outcomes.into_iter().map(|outcome| outcome.expect("every entry belongs to a group")).collect()
    }

    /// Does the same as [`Self::write`] for topics that may be partitioned. A retry of an entry chooses the same partition.
    pub async fn write_to_any_partition(&mut self, entries: Vec<(TopicName, Bytes)>) -> Vec<Outcome> {
        let mut partitions: HashMap<TopicName, Result<u32, ClientError>> = HashMap::new();
        let mut failures = Vec::with_capacity(entries.len());
        let mut routed = Vec::with_capacity(entries.len());
        for (topic, entry) in entries {
            if !partitions.contains_key(&topic) {
                let count = self.messaging.node.topics.partitions_for_use(&topic, true).await;
                partitions.insert(topic.clone(), count.map_err(ClientError::from));
            }
            let count = &partitions[&topic];
            failures.push(count.as_ref().err().cloned());
            match count {
                Ok(0) => routed.push((topic, entry)),
                Ok(count) => routed.push((topic.with_partition(partition_for(&entry, *count)), entry)),
                Err(_) => {}
            }
        }
        let mut written = self.write(routed).await.into_iter();
        let outcome = |failure| match failure {
            Some(error) => Err(error),
            None => written.next().expect("every routed entry has an outcome"),
        };
        failures.into_iter().map(outcome).collect()
    }

    /// Closes the producers; see [`Producer::close`](super::Producer::close).
    #[magnetar_common::boxed]
    pub async fn close(self) {
        join_all(self.open.into_values().map(BatchProducer::close)).await;
    }
}

/// Chooses one of `count` partitions. A retry gets the same one, and so do all chunks of a message.
pub(crate) fn partition_for(entry: &Bytes, count: u32) -> u32 {
    let hash = match summarize_entry(entry).ok().and_then(|summary| summary.chunk) {
        Some(chunk) => crc32c(&chunk.uuid),
        None => crc32c(entry),
    };
    hash % count
}

struct WrittenGroup {
    target: Target,
    /// The producer, or `None` if it could not be opened or has closed.
    open: Option<BatchProducer>,
    outcomes: Vec<(u64, Outcome)>,
}

async fn write_group(
    messaging: &Arc<Messaging>,
    options: &ProducerOptions,
    target: Target,
    open: Option<BatchProducer>,
    group: Vec<(u64, Bytes)>,
    stays_open: bool,
) -> WrittenGroup {
    let opened = match open {
        Some(open) => Ok(open),
        None => {
            let options = ProducerOptions { is_encrypted: target.is_encrypted, ..options.clone() };
            Box::pin(BatchProducer::open(Arc::clone(messaging), target.topic.clone(), options)).await
        }
    };
    let mut open = match opened {
        Ok(open) => open,
        Err(error) => {
            let outcomes = group.into_iter().map(|(at, _)| (at, Err(error.clone()))).collect();
            return WrittenGroup { target, open: None, outcomes };
        }
    };
    let outcomes = open.write(group).await;
    if stays_open && !open.has_failed() {
        return WrittenGroup { target, open: Some(open), outcomes };
    }
    open.close().await;
    WrittenGroup { target, open: None, outcomes }
}
