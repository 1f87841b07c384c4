//! Attaches a producer to a topic on one broker. The attachment ends when the topic is unloaded there or the
//! connection breaks.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_broker_message::Format;
use magnetar_broker_topic::transactions::Claim;
use magnetar_broker_topic::{
    AddProducer, ConnectionId, Handle, Origin, PUBLISH_COST_BYTES, ProducerKey, Publish, client_with_callback,
};
use magnetar_common::budget::ByteBudget;
use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;

use super::producer::Events;
use super::receipts::Receipts;
use super::relay::RemoteProducer;
use super::{ClientError, EntrySchema, Messaging, ProducerOptions};

/// Identifies a producer across its attachments. A topic replaces an attachment with one that has the same
/// name and a higher epoch, and drops entries that still arrive from the old one. This prevents entries that
/// were delayed in a broken connection from being stored after newer ones.
#[derive(Clone, Default)]
pub(super) struct Incarnation {
    /// The producer's name, or `None` until a topic has chosen one.
    pub(super) name: Option<String>,
    pub(super) epoch: u64,
}

/// The budget that entries for a local topic are charged to until they are durable.
pub(super) enum Budget {
    /// The broker chooses the budget for each entry, because a topic's policies can change.
    OfTenant(Arc<Messaging>),
    Given(ByteBudget),
}

pub(super) struct Attachment {
    link: Link,
    receipts: Arc<Mutex<Receipts>>,
    /// The producer's name on the topic.
    pub(super) name: String,
}

enum Link {
    Local(LocalProducer),
    Remote(RemoteProducer),
}

/// A producer on a topic of this broker. Dropping it removes the producer from the topic.
struct LocalProducer {
    topic: Handle,
    key: ProducerKey,
    format: Format,
    budget: Budget,
}

impl Drop for LocalProducer {
    fn drop(&mut self) {
        self.topic.connection_closed(self.key.connection);
    }
}

impl Attachment {
    /// Makes one attempt to join the topic on the broker that owns it.
    pub(super) async fn at_owner(
        messaging: &Arc<Messaging>,
        name: &TopicName,
        options: &ProducerOptions,
        incarnation: Incarnation,
        events: Events,
    ) -> Result<Self, ClientError> {
        let Some(owner) = messaging.node.calls.owner_of(name).await? else {
            let topic = messaging.load_for_producer(name).await?;
            return Self::here(messaging, name, topic, options, incarnation, events).await;
        };
        let receipts = Arc::new(Mutex::new(Receipts::new(options.id, events)));
        let answered = Arc::clone(&receipts);
        let listener = Arc::new(move |event| answered.lock().on_event(event));
        let opened = RemoteProducer::open(messaging, &owner, name, options, incarnation, listener).await;
        let (remote, name) = opened.inspect_err(|_| messaging.node.calls.forget_owner(name))?;
        Ok(Attachment { link: Link::Remote(remote), receipts, name })
    }

    /// Attaches a user's producer to a loaded topic of this broker.
    pub(super) async fn here(
        messaging: &Arc<Messaging>,
        name: &TopicName,
        topic: Handle,
        options: &ProducerOptions,
        incarnation: Incarnation,
        events: Events,
    ) -> Result<Self, ClientError> {
        super::check_writable(name)?;
        if options.schema == EntrySchema::Absent {
            messaging.producer_schema(name, None).await?;
        }
        let connection = messaging.node.new_client_id();
        let budget = Budget::OfTenant(Arc::clone(messaging));
        Self::local(topic, connection, Origin::User, budget, options, incarnation, events).await
    }

    pub(super) async fn local(
        topic: Handle,
        connection: ConnectionId,
        origin: Origin,
        budget: Budget,
        options: &ProducerOptions,
        incarnation: Incarnation,
        events: Events,
    ) -> Result<Self, ClientError> {
        let receipts = Arc::new(Mutex::new(Receipts::new(options.id, events)));
        let answered = Arc::clone(&receipts);
        let client = client_with_callback(
            connection,
            options.address.clone(),
            options.client_version.clone(),
            move |event| {
                answered.lock().on_event(event);
            },
        );
        let key = ProducerKey { connection, producer_id: options.id };
        let request = AddProducer {
            name: incarnation.name,
            epoch: incarnation.epoch,
            encrypted: options.is_encrypted,
            initial_subscription: options.subscription.clone(),
            metadata: options.properties().collect(),
            ..AddProducer::shared(key, client)
        };
        // The `LocalProducer` is created before the request, so that its drop removes the producer if this
        // call is cancelled.
        let local = LocalProducer { topic, key, format: options.format, budget };
        let ready = local.topic.add_producer_of(origin, request).await?;
        Ok(Attachment { link: Link::Local(local), receipts, name: ready.name })
    }

    /// Waits for memory budget and sends one entry. Cancel-safe: a cancelled call has sent nothing.
    pub(super) async fn send(&mut self, tag: u64, entry: Bytes) {
        self.send_in(tag, entry, None).await;
    }

    /// Sends an entry like [`Self::send`]. Only a producer on a topic of this broker may pass a claim.
    pub(super) async fn send_in(&mut self, tag: u64, entry: Bytes, claim: Option<Claim>) {
        let cost = entry.len() + PUBLISH_COST_BYTES;
        match &self.link {
            Link::Local(local) => {
                let ticket = match &local.budget {
                    Budget::OfTenant(messaging) => {
                        local.topic.ready().await;
                        messaging.budget_for(&local.topic).acquire(cost).await
                    }
                    Budget::Given(budget) => budget.acquire(cost).await,
                };
                let Some(sequence_id) = self.receipts.lock().begin(tag, None) else { return };
                let publish = Publish {
                    key: local.key,
                    sequence_id,
                    highest_sequence_id: None,
                    is_chunk: false,
                    format: local.format,
                    headers_and_payload: entry,
                    ticket,
                    transaction: claim.map(Box::new),
                };
                local.topic.publish(publish);
            }
            Link::Remote(remote) => {
                assert!(claim.is_none(), "the relay does not carry transactions");
                let ticket = Arc::new(remote.budget().acquire(cost).await);
                let begun = self.receipts.lock().begin(tag, Some(Arc::clone(&ticket)));
                let Some(sequence_id) = begun else { return };
                if let Err(error) = remote.send(sequence_id, entry, ticket) {
                    self.receipts.lock().finish(sequence_id, Err(error));
                }
            }
        }
    }

    pub(super) async fn close(self) {
        // A local producer only needs to be dropped, because the topic processes the drop before any later
        // request.
        if let Link::Remote(remote) = self.link {
            remote.close().await;
        }
    }
}
