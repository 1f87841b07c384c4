//! Stores entries in topics, here or at the owner: dead letters, replayed ones, and messages published over HTTP.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::http::Method;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_message::Format;
use magnetar_broker_topic::{
    AddProducer, InProcess, PUBLISH_COST_BYTES, ProducerKey, Publish, Receipt, StoreElsewhere, Told,
    TopicError,
};
use magnetar_common::clock::SharedClock;
use magnetar_common::topic_name::TopicName;
use magnetar_proto::pulsar::message::summarize_entry;

use super::BrokerService;
use super::peers::topic_path;
use crate::namespace::Purpose;

/// For a topic that must be opened, at another broker, while bookies are slow.
const PATIENCE: Duration = Duration::from_secs(30);

/// This subscription keeps the entries of a dead-letter topic; without one they would be deleted at once.
const KEEPER: &str = "dead-letters";

/// For topics, which are opened with it before there is a service.
pub struct EntryStore {
    clock: SharedClock,
    service: OnceLock<Weak<BrokerService>>,
}

impl EntryStore {
    pub fn new(clock: SharedClock) -> Self {
        EntryStore { clock, service: OnceLock::new() }
    }

    /// Once, before topics are opened.
    pub fn belongs_to(&self, service: &Arc<BrokerService>) {
        let _ = self.service.set(Arc::downgrade(service));
    }
}

impl StoreElsewhere for EntryStore {
    fn store(&self, topic: TopicName, entry: Bytes) -> BoxFuture<'static, Result<(), String>> {
        let service = self.service.get().and_then(Weak::upgrade);
        let clock = Arc::clone(&self.clock);
        async move {
            let service = service.ok_or("the broker is stopping")?;
            tokio::select! {
                stored = service.store_entry(&topic, entry, Some(KEEPER)) => stored.map(drop),
                () = clock.sleep(PATIENCE) => Err(format!("{topic} did not take it within {PATIENCE:?}")),
            }
        }
        .boxed()
    }
}

impl BrokerService {
    /// Resolves once the entry is durable in the topic, wherever that is served; of a partitioned topic, in one of its
    /// partitions. A missing topic is created if the namespace's policies let first use do that, and so is the subscription.
    /// After an error, and when cancelled, the entry may be there. Gives its place, `ledger:entry`.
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
            // Which one does not matter, only that a repeated try takes the same.
            n => topic.with_partition(magnetar_proto::checksum::crc32c(&entry) % n),
        };
        let owner = self.remote_owner(&topic).await.map_err(|error| error.to_string())?;
        let Some(owner) = owner else { return self.store_here(&topic, entry, subscription).await };
        let query = subscription.map(|name| format!("?subscription={name}")).unwrap_or_default();
        let path = format!("{}/entry{query}", topic_path(&topic));
        let answer =
            self.call_broker(&owner, Method::PUT, &path, entry).await.map_err(|error| error.to_string())?;
        match answer.status {
            200..300 => Ok(String::from_utf8_lossy(&answer.body).into_owned()),
            status => Err(format!("{status} {}", String::from_utf8_lossy(&answer.body))),
        }
    }

    /// The same for a topic that this broker serves, or may claim.
    pub async fn store_here(
        &self,
        topic: &TopicName,
        entry: Bytes,
        subscription: Option<&str>,
    ) -> Result<String, String> {
        let summary = summarize_entry(&entry).map_err(|error| error.to_string())?;
        let handle = self.topics.get_or_load_for(topic, true, Purpose::Publish).await;
        let handle = handle.map_err(|error| error.to_string())?;
        let ticket = self.budget_for(&handle).acquire(entry.len() + PUBLISH_COST_BYTES).await;
        let mut connection = InProcess::new(handle, self.connections.next_id());
        let key = enter(&connection, subscription).await.map_err(|error| error.to_string())?;
        connection.topic().publish(Publish {
            key,
            sequence_id: 0,
            highest_sequence_id: None,
            is_chunk: summary.chunk.is_some(),
            format: Format::Pulsar,
            headers_and_payload: entry,
            ticket,
        });
        match connection.next().await {
            Told::Receipt(Receipt { position: Some(position), .. }) => Ok(position.to_string()),
            Told::Refused { error, .. } => Err(error.to_string()),
            _ => Err("the topic was closed".into()),
        }
    }
}

/// Adds a producer, and the subscription if there is to be one.
async fn enter(connection: &InProcess, subscription: Option<&str>) -> Result<ProducerKey, TopicError> {
    let client = connection.client();
    let key = ProducerKey { connection: client.connection(), producer_id: 0 };
    let request = AddProducer {
        // What was encrypted still is; what was not was allowed where it came from.
        encrypted: true,
        initial_subscription: subscription.map(str::to_owned),
        ..AddProducer::shared(key, client)
    };
    connection.topic().add_producer(request).await?;
    Ok(key)
}
