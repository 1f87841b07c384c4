//! Stores batches of entries in any topics, for callers that wait for a whole batch: HTTP requests, dead letters and replays.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_pulsar::message::summarize_entry;
use tokio::sync::mpsc;

use super::{ClientError, Messaging, Producer, ProducerEvent, ProducerOptions, Stored};

/// Maximum number of topics that are written to concurrently, and of producers that stay open for the next
/// batch.
const TOPICS_MAX: usize = 16;

type Outcome = Result<Stored, ClientError>;

/// Pipelines the entries for each topic through one producer, which stays open for the next batch.
pub struct BatchWriter {
    messaging: Arc<Messaging>,
    options: ProducerOptions,
    open: HashMap<Target, OpenProducer>,
}

/// The key of an open producer. A producer declares whether it encrypts, so encrypted and unencrypted entries
/// for one topic use two producers.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Target {
    topic: TopicName,
    is_encrypted: bool,
}

struct OpenProducer {
    producer: Producer,
    events: mpsc::UnboundedReceiver<ProducerEvent>,
}

impl BatchWriter {
    /// Creates a writer. It ignores `options.is_encrypted` and reads that flag from each entry instead.
    pub fn new(messaging: &Arc<Messaging>, options: ProducerOptions) -> Self {
        BatchWriter { messaging: Arc::clone(messaging), options, open: HashMap::new() }
    }

    /// Stores each entry in its topic, which must not be partitioned. Returns the outcomes in the order of the entries.
    pub async fn write(&mut self, entries: Vec<(TopicName, Bytes)>) -> Vec<Outcome> {
        let mut outcomes: Vec<Option<Outcome>> = vec![None; entries.len()];
        let mut groups: HashMap<Target, Vec<(usize, Bytes)>> = HashMap::new();
        for (at, (topic, entry)) in entries.into_iter().enumerate() {
            let is_encrypted = summarize_entry(&entry).is_ok_and(|summary| summary.is_encrypted);
            groups.entry(Target { topic, is_encrypted }).or_default().push((at, entry));
        }
        let mut writes = Vec::with_capacity(groups.len());
        for (target, group) in groups {
            let open = self.open.remove(&target);
            writes.push(write_group(&self.messaging, &self.options, target, open, group));
        }
        let mut writes = stream::iter(writes).buffer_unordered(TOPICS_MAX);
        while let Some(written) = writes.next().await {
            for (at, outcome) in written.outcomes {
                outcomes[at] = Some(outcome);
            }
            match written.open {
                Some(open) if self.open.len() < TOPICS_MAX => drop(self.open.insert(written.target, open)),
                Some(open) => open.producer.close().await,
                None => {}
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

    /// Closes the producers; see [`Producer::close`].
    pub async fn close(self) {
        join_all(self.open.into_values().map(|open| open.producer.close())).await;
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
    open: Option<OpenProducer>,
    outcomes: Vec<(usize, Outcome)>,
}

async fn write_group(
    messaging: &Arc<Messaging>,
    options: &ProducerOptions,
    target: Target,
    open: Option<OpenProducer>,
    group: Vec<(usize, Bytes)>,
) -> WrittenGroup {
    // A pending event can only be `Closed`, because all outcomes were received. Such a producer is replaced.
    let opened = match open.filter(|open| open.events.is_empty()) {
        Some(open) => Ok(open),
        None => Box::pin(open_producer(messaging, options, &target)).await,
    };
    let mut open = match opened {
        Ok(open) => open,
        Err(error) => {
            let outcomes = group.into_iter().map(|(at, _)| (at, Err(error.clone()))).collect();
            return WrittenGroup { target, open: None, outcomes };
        }
    };
    let count = group.len();
    for (at, entry) in group {
        open.producer.send(at as u64, entry).await;
    }
    let mut outcomes = Vec::with_capacity(count);
    let mut is_closed = false;
    while outcomes.len() < count {
        match open.events.recv().await.expect("the producer holds the sender") {
            ProducerEvent::Outcome { tag, result } => outcomes.push((tag as usize, result)),
            ProducerEvent::Closed { .. } => is_closed = true,
        }
    }
    WrittenGroup { target, open: (!is_closed).then_some(open), outcomes }
}

async fn open_producer(
    messaging: &Arc<Messaging>,
    options: &ProducerOptions,
    target: &Target,
) -> Result<OpenProducer, ClientError> {
    let (sender, events) = mpsc::unbounded_channel();
    let options = ProducerOptions { is_encrypted: target.is_encrypted, ..options.clone() };
    let producer = Producer::open(messaging, &target.topic, options, sender).await?;
    Ok(OpenProducer { producer, events })
}
