//! Stores dead letters in their topics, and single entries on behalf of other brokers.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};

use axum::http::Method;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_topic::{Origin, StoreElsewhere};
use magnetar_common::topic_name::{TopicName, encode};
use magnetar_proto::checksum::crc32c;
use magnetar_proto::pulsar::message::summarize_entry;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::BrokerService;
use super::peers::topic_path;
use crate::client::{BatchWriter, ClientError, EntrySchema, Producer, ProducerEvent, ProducerOptions};
use crate::namespace::Purpose;

/// This subscription keeps the entries of a dead-letter topic; without one they would be deleted at once.
const KEEPER: &str = "dead-letters";

const STOPPING: &str = "the broker is stopping";

/// Stores the dead letters of this broker's topics. Topics are given it before the service exists.
#[derive(Default)]
pub struct EntryStore {
    service: OnceLock<Weak<BrokerService>>,
    waiting: Arc<Waiting>,
}

/// The letters that wait for each topic. A topic is listed while a task writes to it. Each subscription limits its own letters.
type Waiting = Mutex<HashMap<TopicName, Vec<Letter>>>;

struct Letter {
    entry: Bytes,
    reply: oneshot::Sender<Result<(), String>>,
}

impl EntryStore {
    /// Must be called once, before topics are opened.
    pub fn belongs_to(&self, service: &Arc<BrokerService>) {
        let _ = self.service.set(Arc::downgrade(service));
    }
}

impl StoreElsewhere for EntryStore {
    fn store(&self, topic: TopicName, entry: Bytes) -> BoxFuture<'static, Result<(), String>> {
        let (reply, outcome) = oneshot::channel();
        if let Some(service) = self.service.get().and_then(Weak::upgrade) {
            let start_writer = |topic: &TopicName| {
                tokio::spawn(write_letters(service, Arc::clone(&self.waiting), topic.clone()));
                Vec::new()
            };
            self.waiting.lock().entry(topic).or_insert_with_key(start_writer).push(Letter { entry, reply });
        }
        outcome.map(|outcome| outcome.unwrap_or_else(|_| Err(STOPPING.into()))).boxed()
    }
}

/// Writes a topic's letters in order until none waits. The producer is closed then, because it would keep the topic in use.
async fn write_letters(service: Arc<BrokerService>, waiting: Arc<Waiting>, topic: TopicName) {
    let mut writer = BatchWriter::new(&service, copy_options(Some(KEEPER)));
    while let Some(letters) = take_letters(&waiting, &topic) {
        let entries = letters.iter().map(|letter| (topic.clone(), letter.entry.clone())).collect();
        let outcomes = writer.write_to_any_partition(entries).await;
        for (Letter { entry, reply }, outcome) in letters.into_iter().zip(outcomes) {
            let outcome = match outcome {
                // The notes of a dead letter can make it larger than a client's message may be.
                Err(ClientError::TooLarge { .. }) => {
                    service.store_entry(&topic, entry, Some(KEEPER)).await.map(drop)
                }
                other => other.map(drop).map_err(|error| error.to_string()),
            };
            // The letter's topic may have been closed.
            let _ = reply.send(outcome);
        }
    }
    writer.close().await;
}

fn take_letters(waiting: &Waiting, topic: &TopicName) -> Option<Vec<Letter>> {
    let mut waiting = waiting.lock();
    let letters = std::mem::take(waiting.get_mut(topic)?);
    if letters.is_empty() {
        waiting.remove(topic);
        return None;
    }
    Some(letters)
}

/// Returns the options of a producer whose entries are copies of stored messages.
fn copy_options(subscription: Option<&str>) -> ProducerOptions {
    let subscription = subscription.map(str::to_owned);
    ProducerOptions { schema: EntrySchema::Accepted, subscription, ..ProducerOptions::default() }
}

impl BrokerService {
    /// Stores one entry in a topic of any broker, and returns its position as `ledger:entry` once it is durable. A partitioned
    /// topic gets it in one partition. A missing topic is created if its namespace allows auto-creation. A missing `subscription`
    /// is created first. After an error or a cancellation the entry may be stored.
    ///
    /// Another broker gets the entry in one HTTP call, which accepts larger entries than the relay does.
    pub async fn store_entry(
        &self,
        topic: &TopicName,
        entry: Bytes,
        subscription: Option<&str>,
    ) -> Result<String, String> {
        let partitions =
            self.topics.partitions_for_use(topic, true).await.map_err(|error| error.to_string())?;
        let topic = match partitions {
            0 => topic.clone(),
            // A retry chooses the same partition.
            n => topic.with_partition(crc32c(&entry) % n),
        };
        let owner = self.remote_owner(&topic).await.map_err(|error| error.to_string())?;
        let Some(owner) = owner else { return self.store_here(&topic, entry, subscription).await };
        let query = subscription.map(|name| format!("?subscription={}", encode(name))).unwrap_or_default();
        let path = format!("{}/entry{query}", topic_path(&topic));
        let answer =
            self.call_broker(&owner, Method::PUT, &path, entry).await.map_err(|error| error.to_string())?;
        match answer.status {
            200..300 => Ok(String::from_utf8_lossy(&answer.body).into_owned()),
            status => Err(format!("{status} {}", String::from_utf8_lossy(&answer.body))),
        }
    }

    /// Does the same as [`Self::store_entry`] for a topic that this broker serves.
    pub async fn store_here(
        &self,
        topic: &TopicName,
        entry: Bytes,
        subscription: Option<&str>,
    ) -> Result<String, String> {
        let is_encrypted = summarize_entry(&entry).map_err(|error| error.to_string())?.is_encrypted;
        let options = ProducerOptions { is_encrypted, ..copy_options(subscription) };
        let stored = async {
            let handle = self.topics.get_or_load_for(topic, true, Purpose::Publish).await?;
            let budget = self.budget_for(&handle);
            let (sender, mut events) = mpsc::unbounded_channel();
            let client = self.new_client_id();
            let mut producer =
                Producer::with_budget(handle, client, Origin::User, &options, budget, sender).await?;
            producer.send(0, entry).await;
            match events.recv().await {
                Some(ProducerEvent::Outcome { result, .. }) => result,
                _ => Err(ClientError::Detached),
            }
        };
        let position = stored.await.map_err(|error| error.to_string())?.position;
        position.map(|position| position.to_string()).ok_or_else(|| "the topic has this entry already".into())
    }
}
