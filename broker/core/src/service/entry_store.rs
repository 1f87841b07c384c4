//! Stores dead letters in their topics, and single entries on behalf of other brokers.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_cluster::calls::{CallError, routes};
use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_maintenance::inventory::group_lag;
use magnetar_broker_maintenance::readers;
use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_topic::replication::{LinkStatus, Replicators};
use magnetar_broker_topic::retention::{ReaderChange, TopicRecord};
use magnetar_broker_topic::transactions::{
    Claim, Coordinators, Participant, Status, TransactionError, TransactionId, TransactionInfo,
};
use magnetar_broker_topic::{DeadLetterWriter, GroupsAnswer, Origin, ReaderRegistry};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::message::summarize_entry;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::BrokerService;
use crate::client::{
    BatchWriter, ClientError, EntrySchema, Producer, ProducerEvent, ProducerOptions, partition_for,
};
use crate::transactions;

/// The subscription that retains the entries of a dead-letter topic. Without a subscription they would
/// expire.
pub const DEAD_LETTER_SUBSCRIPTION: &str = "dead-letters";

pub(super) const STOPPING: &str = "the broker is stopping";

/// The link from this broker's topics to other topics, to coordinators and to replicators. It is created
/// before the service, because topics need it when they are loaded.
#[derive(Default)]
pub struct EntryStore {
    service: OnceLock<Weak<BrokerService>>,
    waiting: Arc<LetterQueues>,
}

/// The queued dead letters for each destination topic. A topic has an entry while a task writes to it. Each
/// subscription limits the number of its own queued letters.
type LetterQueues = Mutex<HashMap<TopicName, Vec<Letter>>>;

struct Letter {
    entry: Bytes,
    must_exist: bool,
    reply: oneshot::Sender<Result<(), String>>,
}

impl EntryStore {
    /// Connects the store to the broker's service. Must be called once, before any topic is loaded.
    pub fn belongs_to(&self, service: &Arc<BrokerService>) {
        let _ = self.service.set(Arc::downgrade(service));
    }
}

impl Replicators for EntryStore {
    fn cluster(&self) -> String {
        self.service
            .get()
            .and_then(Weak::upgrade)
            .map(|service| service.config.cluster.clone())
            .unwrap_or_default()
    }

    fn wake(&self, topic: &str, has_changed: bool) {
        if let Some((service, topic)) = self.service.get().and_then(Weak::upgrade).zip(topic.parse().ok())
            && let Some(replication) = service.features.replication
        {
            replication.wake(&service, &topic, has_changed);
        }
    }

    fn status(&self, topic: &str, cluster: &str) -> LinkStatus {
        let found = self.service.get().and_then(Weak::upgrade).zip(topic.parse().ok());
        found
            .and_then(|(service, topic)| service.features.replication?.status(&service, &topic, cluster))
            .unwrap_or_default()
    }
}

impl EntryStore {
    fn with_topic(&self, topic: &str) -> Result<(Arc<BrokerService>, TopicName), String> {
        let service = self.service.get().and_then(Weak::upgrade).ok_or(STOPPING)?;
        Ok((service, topic.parse::<TopicName>().map_err(|error| error.to_string())?))
    }
}

impl ReaderRegistry for EntryStore {
    fn read(&self, topic: &str) -> BoxFuture<'static, Result<TopicRecord, String>> {
        let found = self.with_topic(topic);
        Box::pin(async move {
            let (service, topic) = found?;
            service.store.topic_record(&topic).await.map_err(|error| error.to_string())
        })
    }

    fn change(&self, topic: &str, change: ReaderChange) -> BoxFuture<'static, Result<TopicRecord, String>> {
        let found = self.with_topic(topic);
        Box::pin(async move {
            let (service, topic) = found?;
            readers::change(&service.readers, &topic, &[change]).await.map_err(|error| error.to_string())
        })
    }

    fn groups(&self, topic: &str) -> BoxFuture<'static, Result<GroupsAnswer, String>> {
        let found = self.with_topic(topic);
        Box::pin(async move {
            let (service, topic) = found?;
            readers::groups::of_partition(&service.readers, &topic).await
        })
    }

    fn fastest_reported(&self, topic: &str) -> Option<u64> {
        group_lag::fastest(&self.service.get()?.upgrade()?.inventory, &topic.parse().ok()?)
    }
}

impl DeadLetterWriter for EntryStore {
    fn store(
        &self,
        topic: TopicName,
        entry: Bytes,
        must_exist: bool,
    ) -> BoxFuture<'static, Result<(), String>> {
        let (reply, outcome) = oneshot::channel();
        if let Some(service) = self.service.get().and_then(Weak::upgrade) {
            let start_writer = |topic: &TopicName| {
                tokio::spawn(write_letters(service, Arc::clone(&self.waiting), topic.clone()));
                Vec::new()
            };
            self.waiting.lock().entry(topic).or_insert_with_key(start_writer).push(Letter {
                entry,
                must_exist,
                reply,
            });
        }
        outcome.map(|outcome| outcome.unwrap_or_else(|_| Err(STOPPING.into()))).boxed()
    }
}

impl EntryStore {
    fn running(&self) -> Result<Arc<BrokerService>, TransactionError> {
        self.service
            .get()
            .and_then(Weak::upgrade)
            .ok_or_else(|| TransactionError::Unavailable(STOPPING.into()))
    }
}

impl Coordinators for EntryStore {
    fn join(
        &self,
        claim: Claim,
        participant: Participant,
        seen: Option<TransactionId>,
    ) -> BoxFuture<'static, Result<TransactionInfo, TransactionError>> {
        let service = self.running();
        async move { transactions::join(&service?.transactions, claim, participant, seen).await }.boxed()
    }

    fn status(&self, id: TransactionId) -> BoxFuture<'static, Result<Status, TransactionError>> {
        let service = self.running();
        async move { transactions::status(&service?.transactions, id).await }.boxed()
    }
}

/// Writes a topic's queued dead letters in order until the queue is empty. The producer is then closed,
/// because it would keep the topic in use.
async fn write_letters(service: Arc<BrokerService>, waiting: Arc<LetterQueues>, topic: TopicName) {
    let mut writer = BatchWriter::new(&service.messaging, copy_options(Some(DEAD_LETTER_SUBSCRIPTION)));
    while let Some(letters) = take_letters(&waiting, &topic) {
        if letters.iter().any(|letter| letter.must_exist) {
            create_if_missing(&service, &topic).await;
        }
        let entries = letters.iter().map(|letter| (topic.clone(), letter.entry.clone())).collect();
        let outcomes = writer.write_to_any_partition(entries).await;
        for (Letter { entry, reply, .. }, outcome) in letters.into_iter().zip(outcomes) {
            let outcome = match outcome {
                // The properties added to a dead letter can push it over the message size limit, so it is
                // sent over HTTP instead.
                Err(ClientError::TooLarge { .. }) => {
                    service.store_entry(&topic, entry, Some(DEAD_LETTER_SUBSCRIPTION)).await.map(drop)
                }
                other => other.map(drop).map_err(|error| error.to_string()),
            };
            // The dead letter's source topic may have been closed.
            let _ = reply.send(outcome);
        }
    }
    writer.close().await;
}

/// Creates a topic that its namespace does not auto-create. It gets one partition, because any broker can create that.
async fn create_if_missing(service: &BrokerService, topic: &TopicName) {
    if let Err(LoadError::NotFound(_)) = service.topics.partitions_for_use(topic, true).await
        && let Err(error) = service.store.create_with_policies(topic, 1, &Default::default(), 1).await
    {
        tracing::debug!(%topic, %error, "could not create a dead-letter topic; the next attempt to store a letter retries");
    }
}

fn take_letters(waiting: &LetterQueues, topic: &TopicName) -> Option<Vec<Letter>> {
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
    let writes_dead_letters = subscription == Some(DEAD_LETTER_SUBSCRIPTION);
    let subscription = subscription.map(str::to_owned);
    ProducerOptions {
        schema: EntrySchema::Accepted,
        subscription,
        writes_dead_letters,
        ..ProducerOptions::default()
    }
}

impl BrokerService {
    /// Stores one entry in a topic of any broker, and returns its position as `ledger:entry` once it is
    /// durable. For a partitioned topic, the entry goes to one partition. A missing topic is created if its
    /// namespace allows auto-creation, and a missing `subscription` is created first. After an error or a
    /// cancellation the entry may still have been stored.
    ///
    /// The entry is sent to another broker in one HTTP call, which accepts larger entries than the relay
    /// does.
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
            n => topic.with_partition(partition_for(&entry, n)),
        };
        let call = routes::store_entry(&topic, entry.clone(), subscription);
        let here = || async {
            self.store_here(&topic, entry.clone(), subscription).await.map_err(CallError::unavailable)
        };
        self.calls.call_owner(&topic, &call, here).await.required().map_err(|error| error.to_string())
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
            crate::client::check_writable(topic)?;
            let handle = self.topics.get_or_load_for(topic, true, Purpose::Publish).await?;
            let budget = self.messaging.budget_for(&handle);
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
        position
            .map(|position| position.to_string())
            .ok_or_else(|| "the topic discarded the entry as a duplicate".into())
    }
}
