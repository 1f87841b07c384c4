//! The way to a topic's task.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_common::metadata::Op;
use magnetar_proto::ids::Position;
use tokio::sync::oneshot;

use super::actor::Topic;
use super::client::ConnectionId;
use super::departed::Departed;
use super::error::TopicError;
use super::gauges::{Gauges, Label};
use super::mailbox::{LetIn, Message, Reply, Request, Sender};
use super::request::{
    Acks, AddProducer, CloseReason, ConsumerKey, Origin, ProducerKey, ProducerReady, Publish, Subscribe,
};
use super::subscription::AckWaiter;
use crate::policies::TopicPolicies;

/// Cheap to clone. Requests of one caller are handled in the order of the calls,
/// but for `flow`, `ack` and `redeliver`, which overtake whatever else still waits. A request to a topic that closed is
/// answered [`TopicError::NotReady`]; a caller that keeps handles drops a closed one and loads the topic anew.
///
/// The topic is the truth about who is connected to it: after it has let go of a producer or consumer a
/// key is free at once, whatever a connection still remembers. So a connection passes every request to join on,
/// also for ids it knows; for a key that lives here the answer is success again.
#[derive(Clone)]
pub struct Handle {
    label: Arc<Label>,
    mailbox: Sender,
}

impl Handle {
    pub(super) fn new(label: Arc<Label>, mailbox: Sender) -> Self {
        Handle { label, mailbox }
    }

    /// Returns the handle of a topic whose task never runs. Dropping the second value ends the topic.
    #[cfg(any(test, feature = "testing"))]
    pub fn of_nobody(name: &str) -> (Self, impl Send + use<>) {
        let (sender, mailbox) = super::mailbox::mailbox();
        (Handle::new(Label::new(name.into()), sender), mailbox)
    }

    /// Full name of the topic.
    pub fn name(&self) -> &str {
        &self.label.name
    }

    /// As the topic wrote them last, and whether [`Self::gauges`] may tell newer ones. Does not wake it.
    pub fn last_gauges(&self, now: Duration) -> (Gauges, bool) {
        self.label.read(now)
    }

    pub async fn gauges(&self) -> Result<Gauges, TopicError> {
        self.look(|topic| Ok(topic.write_gauges(topic.meter.deadline()))).await
    }

    /// It takes no more messages. Does not wake it.
    pub fn is_terminated(&self) -> bool {
        self.label.is_terminated.load(Ordering::SeqCst)
    }

    /// The topic's task has ended, or is about to: load the topic anew.
    pub fn is_closed(&self) -> bool {
        self.mailbox.is_closed()
    }

    /// Resolves when the topic's task has ended and its ledgers are closed.
    pub async fn closed(&self) {
        self.mailbox.closed().await;
    }

    /// What is published may have to wait for a rate.
    pub fn is_limited(&self) -> bool {
        self.mailbox.is_limited()
    }

    /// Two handles lead to the same task.
    pub fn same_topic(&self, other: &Handle) -> bool {
        self.mailbox.is_same(&other.mailbox)
    }

    /// Waits until there is room for publishes and requests. A connection awaits it before it reads on from its socket: that
    /// is what bounds the queue. Cancel-safe.
    pub async fn ready(&self) {
        self.mailbox.ready(false).await;
    }

    /// The same, for what consumers send without waiting for an answer. It does not wait behind publishes.
    pub async fn ready_for_consumers(&self) {
        self.mailbox.ready(true).await;
    }

    /// Queues a message that has no answer.
    pub(super) fn send(&self, message: Message) {
        self.mailbox.send(message);
    }

    async fn ask<T>(&self, message: impl FnOnce(Reply<T>) -> Message) -> Result<T, TopicError> {
        let (reply, answer) = oneshot::channel();
        self.mailbox.send(message(reply));
        answer.await.unwrap_or_else(|_| Err(TopicError::closed()))
    }

    /// Runs a request in the topic's task, in its turn.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        request: impl for<'a> FnOnce(&'a mut Topic) -> BoxFuture<'a, Result<T, TopicError>> + Send + 'static,
    ) -> Result<T, TopicError> {
        let request = |reply: Reply<T>| -> Request {
            // The caller may be gone by the end.
            Box::new(move |topic| async move { drop(reply.send(request(topic).await)) }.boxed())
        };
        self.ask(|reply| Message::Request(request(reply))).await
    }

    /// The same for a request that waits for nothing.
    pub(super) async fn look<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Topic) -> Result<T, TopicError> + Send + 'static,
    ) -> Result<T, TopicError> {
        self.run(move |topic| ready(request(topic)).boxed()).await
    }

    /// Registers a user's producer. A change of the topic epoch is durable before this returns.
    pub async fn add_producer(&self, request: AddProducer) -> Result<ProducerReady, TopicError> {
        self.add_producer_of(Origin::User, request).await
    }

    /// Does the same as [`Self::add_producer`] for a producer of any origin.
    pub async fn add_producer_of(
        &self,
        origin: Origin,
        mut request: AddProducer,
    ) -> Result<ProducerReady, TopicError> {
        let welcome = std::mem::take(&mut request.welcome);
        self.ask(|reply| Message::AddProducer(Box::new(request), origin, LetIn { welcome, reply })).await
    }

    /// Appends an entry. The receipt goes to the producer's client once the entry is durable, in order of the calls.
    /// After a failure no receipt comes: the topic lets go of the producer instead. Entries of a producer that is not here are dropped: it was told so before.
    pub fn publish(&self, publish: Publish) {
        // It would lie there with its share of the publish budget until the topic has closed, and be dropped.
        if self.mailbox.is_closed() {
            return;
        }
        self.mailbox.send(Message::Publish(publish));
    }

    /// Returns when everything the producer sent before is durable and receipted. An unknown key is fine.
    pub async fn close_producer(&self, key: ProducerKey) -> Result<(), TopicError> {
        self.ask(|reply| Message::CloseProducer(key, reply)).await
    }

    /// Registers a consumer, creating the subscription durably first where needed. No message is sent before `flow`.
    pub async fn subscribe(&self, mut request: Subscribe) -> Result<(), TopicError> {
        let welcome = std::mem::take(&mut request.welcome);
        self.ask(|reply| Message::Subscribe(Box::new(request), LetIn { welcome, reply })).await
    }

    /// Grants permits, counted in messages.
    pub fn flow(&self, key: ConsumerKey, permits: u32) {
        self.mailbox.send(Message::Flow(key, permits));
    }

    /// Acknowledges. The one who waits is answered once the cursor is durable, or with an error.
    pub fn ack(&self, key: ConsumerKey, acks: Acks, waiter: Option<AckWaiter>) {
        self.mailbox.send(Message::Ack(key, acks, waiter.map(Box::new)));
    }

    /// Asks for entries again: those given, or all when `ids` is empty.
    pub fn redeliver(&self, key: ConsumerKey, ids: Vec<Position>, epoch: Option<u64>) {
        self.mailbox.send(Message::Redeliver(key, ids, epoch));
    }

    /// Takes a consumer away; what it held goes to the others. An unknown key is fine.
    pub async fn close_consumer(&self, key: ConsumerKey) -> Result<(), TopicError> {
        self.ask(|reply| Message::CloseConsumer(key, reply)).await
    }

    /// Takes away all producers and consumers of a connection that ended.
    pub fn connection_closed(&self, connection: ConnectionId) {
        self.mailbox.send(Message::ConnectionClosed(connection));
    }

    /// The connection has room again, after it took no more: dispatch to it goes on.
    pub fn writable(&self, connection: ConnectionId) {
        self.mailbox.send(Message::Writable(connection));
    }

    /// These policies hold from now on.
    pub fn set_policies(&self, policies: TopicPolicies) {
        self.mailbox.send(Message::Policies(Box::new(policies)));
    }

    /// Like [`Self::close`] with `Unload`, but the clients are not told: that is up to the caller, who knows where the topic
    /// is served next. A topic closed before has no clients left.
    pub async fn hand_over(&self) -> Departed {
        self.ask(Message::HandOver).await.unwrap_or_default()
    }

    /// Tells producers and consumers to go, makes cursors durable, closes the ledger (or deletes all of it), and ends
    /// the task. A topic closed before is fine, unless it was to be deleted.
    pub async fn close(&self, reason: CloseReason) -> Result<(), TopicError> {
        self.close_marking(reason, None).await
    }

    /// Does the same as [`Self::close`]. A deletion writes `mark` after the topic has agreed to it and has stopped serving,
    /// and before anything is deleted. The write fails if another broker has taken the topic over.
    pub async fn close_marking(&self, reason: CloseReason, mark: Option<Op>) -> Result<(), TopicError> {
        match self.ask(|reply| Message::Close(reason, mark.map(Box::new), reply)).await {
            Err(TopicError::NotReady(_))
                if !matches!(reason, CloseReason::Delete { .. } | CloseReason::Inactive { .. }) =>
            {
                Ok(())
            }
            answer => answer,
        }
    }
}
