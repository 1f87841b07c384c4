//! The broker as a client of its own topics: it hears through a channel.

use std::any::TypeId;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use magnetar_broker_message::Entry;
use magnetar_proto::ids::Position;
use tokio::sync::mpsc;

use super::client::{
    AckError, Addressee, Attached, Client, ConnectionId, Delivery, Encoded, Receipt, TakesRuns,
};
use super::error::TopicError;
use super::handle::Handle;
use super::request::ProducerReady;

/// Bytes delivered and not yet taken at which no more are.
pub(super) const QUEUED_BYTES_MAX: usize = 1 << 20;

/// What a topic said.
#[derive(Debug)]
pub enum Told {
    Receipt(Receipt),
    Refused { producer_id: u64, sequence_id: u64, error: TopicError },
    Admitted { request_id: u64, outcome: Result<ProducerReady, TopicError> },
    Acknowledged { consumer_id: u64, request_id: u64, outcome: Result<(), AckError> },
    Delivered(Delivery),
    Active { consumer_id: u64, is_active: bool },
    ReachedEnd { consumer_id: u64 },
    Detached { attached: Attached, next: Option<String> },
}

/// A connection of the broker to one of its topics. Leaves the topic when dropped.
pub struct InProcess {
    topic: Handle,
    client: Arc<Sender>,
    told: mpsc::UnboundedReceiver<Told>,
}

struct Sender {
    connection: ConnectionId,
    /// Address and version, for stats.
    names: [String; 2],
    on_told: Box<dyn Fn(Told) + Send + Sync>,
    queued_bytes: AtomicUsize,
    /// The topic was refused, and waits for room.
    is_awaited: AtomicBool,
}

impl InProcess {
    pub fn new(topic: Handle, connection: ConnectionId) -> Self {
        let (sender, told) = mpsc::unbounded_channel();
        // Sending fails once the receiver has left the topic, which does not know that yet.
        let client =
            Sender::new(connection, ["broker".into(), String::new()], move |told| drop(sender.send(told)));
        InProcess { topic, client, told }
    }

    pub fn topic(&self) -> &Handle {
        &self.topic
    }

    pub fn client(&self) -> Arc<dyn Client> {
        self.client.clone()
    }

    /// Delivered and not taken yet.
    pub fn queued_bytes(&self) -> usize {
        self.client.queued_bytes.load(Ordering::SeqCst)
    }

    /// What the topic says next. Cancel-safe.
    pub async fn next(&mut self) -> Told {
        let told = self.told.recv().await.expect("a sender is kept beside it");
        self.took(&told);
        told
    }

    /// The same, if it was said already.
    pub fn try_next(&mut self) -> Option<Told> {
        let told = self.told.try_recv().ok()?;
        self.took(&told);
        Some(told)
    }

    fn took(&self, told: &Told) {
        let Told::Delivered(delivery) = told else { return };
        let before = self.client.queued_bytes.fetch_sub(delivery.bytes.len(), Ordering::SeqCst);
        let has_room = before - delivery.bytes.len() < QUEUED_BYTES_MAX / 2;
        if has_room && self.client.is_awaited.swap(false, Ordering::SeqCst) {
            self.topic.writable(self.client.connection);
        }
    }
}

impl Drop for InProcess {
    fn drop(&mut self) {
        self.topic.connection_closed(self.client.connection);
    }
}

/// Returns a client for producers only. The topic's task calls `on_told`, which must not block. The caller leaves the topic itself.
pub fn client_with_callback(
    connection: ConnectionId,
    address: String,
    version: String,
    on_told: impl Fn(Told) + Send + Sync + 'static,
) -> Arc<dyn Client> {
    Sender::new(connection, [address, version], on_told)
}

impl Sender {
    fn new(
        connection: ConnectionId,
        names: [String; 2],
        on_told: impl Fn(Told) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let (queued_bytes, is_awaited) = Default::default();
        Arc::new(Sender { connection, names, on_told: Box::new(on_told), queued_bytes, is_awaited })
    }

    fn tell(&self, told: Told) {
        (self.on_told)(told);
    }
}

impl Client for Sender {
    fn connection(&self) -> ConnectionId {
        self.connection
    }

    fn address(&self) -> &str {
        &self.names[0]
    }

    fn version(&self) -> &str {
        &self.names[1]
    }

    fn receipt(&self, receipt: Receipt) {
        self.tell(Told::Receipt(receipt));
    }

    fn refuse(&self, producer_id: u64, sequence_id: u64, error: &TopicError) {
        self.tell(Told::Refused { producer_id, sequence_id, error: error.clone() });
    }

    fn admit(&self, request_id: u64, outcome: Result<ProducerReady, TopicError>) {
        self.tell(Told::Admitted { request_id, outcome });
    }

    fn acknowledged(&self, consumer_id: u64, request_id: u64, outcome: Result<(), AckError>) {
        self.tell(Told::Acknowledged { consumer_id, request_id, outcome });
    }

    fn takes_more(&self) -> bool {
        let has_room = || self.queued_bytes.load(Ordering::SeqCst) < QUEUED_BYTES_MAX;
        if has_room() {
            return true;
        }
        self.is_awaited.store(true, Ordering::SeqCst);
        // Everything may have been taken meanwhile, unseen.
        self.queued_bytes.load(Ordering::SeqCst) < QUEUED_BYTES_MAX / 2
    }

    fn deliver(&self, delivery: Delivery) {
        self.queued_bytes.fetch_add(delivery.bytes.len(), Ordering::SeqCst);
        self.tell(Told::Delivered(delivery));
    }

    fn runs(&self) -> Option<&dyn TakesRuns> {
        Some(self)
    }

    fn set_active(&self, consumer_id: u64, is_active: bool) {
        self.tell(Told::Active { consumer_id, is_active });
    }

    fn reached_end(&self, consumer_id: u64) {
        self.tell(Told::ReachedEnd { consumer_id });
    }

    fn detach(&self, attached: Attached, next: Option<&str>) {
        self.tell(Told::Detached { attached, next: next.map(str::to_owned) });
    }
}

/// Entries as they are, and whom they are for.
struct Run {
    to: Addressee,
    entries: Vec<(Position, Bytes)>,
}

impl TakesRuns for Sender {
    fn form(&self) -> TypeId {
        TypeId::of::<Run>()
    }

    fn encode(&self, entries: &[&Entry], to: &Addressee) -> Encoded {
        let bytes = entries.iter().map(|entry| entry.bytes.len()).sum();
        let entries = entries.iter().map(|entry| (entry.position, entry.bytes.clone())).collect();
        Encoded { form: Arc::new(Run { to: *to, entries }), bytes }
    }

    fn deliver_run(&self, encoded: &Encoded, entries: Range<usize>) {
        let run = encoded.form.downcast_ref::<Run>().expect("topics keep the forms apart");
        for (position, bytes) in &run.entries[entries] {
            self.deliver(Delivery {
                consumer_id: run.to.consumer_id,
                position: *position,
                bytes: bytes.clone(),
                partition: run.to.partition,
                redelivery_count: 0,
                ack_set: Vec::new(),
                epoch: run.to.epoch,
            });
        }
    }
}
