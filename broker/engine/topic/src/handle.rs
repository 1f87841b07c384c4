//! Defines [`Handle`], through which other tasks send requests to a topic's task.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use magnetar_common::metadata::Op;
use magnetar_proto_base::ids::Position;
use tokio::sync::oneshot;

use super::actor::Topic;
use super::client::ConnectionId;
use super::departed::Departed;
use super::error::TopicError;
use super::gauges::{Gauges, SharedStatus};
use super::mailbox::{AdmissionReply, Message, Reply, Sender};
use super::request::{
    Acks, AddProducer, CloseReason, ConsumerKey, Origin, ProducerKey, ProducerReady, Publish, Subscribe,
};
use super::subscription::AckWaiter;
use crate::policies::TopicPolicies;

/// A handle to a loaded topic. It is cheap to clone.
///
/// One caller's requests are handled in call order, except that `flow`, `ack` and `redeliver` overtake other
/// queued requests, and that a request which needs IO does not hold up later ones. A request to a closed topic fails with [`TopicError::NotReady`]; a caller that caches
/// handles then drops the handle and loads the topic again.
///
/// The topic is the source of truth for its producers and consumers. Once it has removed one, the key is
/// free, whatever state the connection still has. A connection therefore forwards every producer and
/// subscribe request, even for ids that it knows. A request for a key that is still registered succeeds
/// again.
#[derive(Clone, magnetar_common::ThreadSafe)]
pub struct Handle {
    status: Arc<SharedStatus>,
    mailbox: Sender,
}

impl Handle {
    pub(super) fn new(status: Arc<SharedStatus>, mailbox: Sender) -> Self {
        Handle { status, mailbox }
    }

    /// Returns the handle of a topic whose task never runs. Dropping the second value ends the topic.
    #[cfg(any(test, feature = "testing"))]
    pub fn without_task(name: &str) -> (Self, impl Send + use<>) {
        let (sender, mailbox) = super::mailbox::mailbox();
        (Handle::new(SharedStatus::new(name.into()), sender), mailbox)
    }

    /// Returns the topic's full name.
    pub fn name(&self) -> &str {
        &self.status.name
    }

    /// Returns the gauges as last written, and whether [`Self::gauges`] may have newer values. Does not wake
    /// the topic's task.
    pub fn last_gauges(&self, now: Duration) -> (Gauges, bool) {
        self.status.read(now)
    }

    pub async fn gauges(&self) -> Result<Gauges, TopicError> {
        self.run_sync(|topic| Ok(topic.write_gauges(topic.meter.deadline()))).await
    }

    /// Returns whether the topic is terminated. Does not wake the topic's task.
    pub fn is_terminated(&self) -> bool {
        self.status.is_terminated.load(Ordering::SeqCst)
    }

    /// Returns whether the topic's task has ended or is about to end. If so, the caller must load the topic
    /// again.
    pub fn is_closed(&self) -> bool {
        self.mailbox.is_closed()
    }

    /// Resolves when the topic's task has ended and its ledgers are closed.
    pub async fn closed(&self) {
        self.mailbox.closed().await;
    }

    /// Returns whether a publish rate limit applies to the topic.
    pub fn is_limited(&self) -> bool {
        self.mailbox.is_limited()
    }

    /// Returns whether both handles refer to the same topic task.
    pub fn same_topic(&self, other: &Handle) -> bool {
        self.mailbox.is_same(&other.mailbox)
    }

    /// Waits until the topic's mailbox has capacity for publishes and requests. A connection awaits this
    /// before it reads more from its socket, which bounds the queue. Cancel-safe.
    pub async fn ready(&self) {
        self.mailbox.ready(false).await;
    }

    /// Waits until the topic's mailbox has capacity for flow, acknowledgement and redelivery commands. Queued
    /// publishes do not delay this.
    pub async fn ready_for_consumers(&self) {
        self.mailbox.ready(true).await;
    }

    /// Queues a message that has no reply.
    pub(super) fn send(&self, message: Message) {
        self.mailbox.send(message);
    }

    pub(super) async fn ask<T>(&self, message: impl FnOnce(Reply<T>) -> Message) -> Result<T, TopicError> {
        let (reply, answer) = oneshot::channel();
        self.mailbox.send(message(reply));
        answer.await.unwrap_or_else(|_| Err(TopicError::closed()))
    }

    /// Queues a closure that runs in the topic's task, and returns its result.
    pub(super) async fn run_sync<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Topic) -> Result<T, TopicError> + Send + 'static,
    ) -> Result<T, TopicError> {
        // The send fails if the caller has stopped waiting, which is harmless.
        self.ask(|reply| Message::Request(Box::new(move |topic| drop(reply.send(request(topic)))))).await
    }

    /// Registers a user's producer. A change of the topic epoch is durable before this returns.
    pub async fn add_producer(&self, request: AddProducer) -> Result<ProducerReady, TopicError> {
        self.add_producer_of(Origin::User, request).await
    }

    /// Registers a producer like [`Self::add_producer`]. `origin` says whether it publishes users' messages or
    /// the broker's own records.
    pub async fn add_producer_of(
        &self,
        origin: Origin,
        mut request: AddProducer,
    ) -> Result<ProducerReady, TopicError> {
        let welcome = std::mem::take(&mut request.welcome);
        self.ask(|reply| Message::AddProducer(Box::new(request), origin, AdmissionReply { welcome, reply }))
            .await
    }

    /// Appends an entry. The producer's client gets the receipt once the entry is durable, in call order.
    /// After a failure the topic sends no receipt and disconnects the producer instead. Entries of an
    /// unregistered producer are dropped, because that producer has already been notified of its removal.
    pub fn publish(&self, publish: Publish) {
        // A queued entry would hold its share of the publish budget until the topic has closed, and then be
        // dropped anyway.
        if self.mailbox.is_closed() {
            return;
        }
        self.mailbox.send(Message::Publish(publish));
    }

    /// Closes a producer. Returns when all its earlier messages are durable and their receipts are sent. An
    /// unknown key is ignored.
    pub async fn close_producer(&self, key: ProducerKey) -> Result<(), TopicError> {
        self.ask(|reply| Message::CloseProducer(key, reply)).await
    }

    /// Registers a consumer, creating the subscription durably first where needed. No message is sent before `flow`.
    pub async fn subscribe(&self, mut request: Subscribe) -> Result<(), TopicError> {
        let rolled_back = match request.rollback {
            Some(rollback) => self.mark_by_age(rollback).await?,
            None => None,
        };
        let welcome = std::mem::take(&mut request.welcome);
        self.ask(|reply| {
            Message::Subscribe(Box::new(request), rolled_back, AdmissionReply { welcome, reply })
        })
        .await
    }

    /// Grants a consumer more permits, counted in messages.
    pub fn flow(&self, key: ConsumerKey, permits: u32) {
        self.mailbox.send(Message::Flow(key, permits));
    }

    /// Acknowledges messages. The waiter, if any, is notified when the cursor is durable or when that fails.
    pub fn ack(&self, key: ConsumerKey, acks: Acks, waiter: Option<AckWaiter>) {
        self.mailbox.send(Message::Ack(key, acks, waiter.map(Box::new)));
    }

    /// Requests redelivery of the given entries, or of all the consumer's unacknowledged entries if `ids` is
    /// empty.
    pub fn redeliver(&self, key: ConsumerKey, ids: Vec<Position>, epoch: Option<u64>) {
        self.mailbox.send(Message::Redeliver(key, ids, epoch));
    }

    /// Removes a consumer. Its unacknowledged messages are redelivered to the other consumers. An unknown key
    /// is ignored.
    pub async fn close_consumer(&self, key: ConsumerKey) -> Result<(), TopicError> {
        self.ask(|reply| Message::CloseConsumer(key, reply)).await
    }

    /// Removes all producers and consumers of a closed connection.
    pub fn connection_closed(&self, connection: ConnectionId) {
        self.mailbox.send(Message::ConnectionClosed(connection));
    }

    /// Reports that a full connection has capacity again, so that dispatch to it resumes.
    pub fn writable(&self, connection: ConnectionId) {
        self.mailbox.send(Message::Writable(connection));
    }

    /// Replaces the topic's policies.
    pub fn set_policies(&self, policies: TopicPolicies) {
        self.mailbox.send(Message::Policies(Box::new(policies)));
    }

    /// Closes the topic like [`Self::close`] with `Unload`, but returns the clients without notifying them,
    /// so that the caller can redirect them to the next owner. Returns no clients if the topic was already
    /// closed.
    pub async fn hand_over(&self) -> Departed {
        self.ask(Message::HandOver).await.unwrap_or_default()
    }

    /// Closes the topic if another broker has opened it since it was loaded here. Its clients then reconnect
    /// to a reloaded topic.
    ///
    /// # Errors
    ///
    /// Fails only if the metadata store could not be read, in which case the topic stays open.
    pub async fn close_if_taken_over(&self) -> Result<(), TopicError> {
        match self.check_owner().await {
            Err(error @ TopicError::Metadata(_)) => Err(error),
            // Every other error means that the topic is closing or is not persistent.
            _ => Ok(()),
        }
    }

    /// Disconnects producers and consumers, persists the cursors, closes the ledger (or deletes all data) and
    /// ends the task. Closing a closed topic succeeds, unless `reason` is a deletion.
    pub async fn close(&self, reason: CloseReason) -> Result<(), TopicError> {
        self.close_marking(reason, None).await
    }

    /// Closes the topic like [`Self::close`]. A deletion writes `mark` after the topic has agreed to it and
    /// has stopped serving, and before anything is deleted. The write fails if another broker has taken the
    /// topic over.
    pub async fn close_marking(&self, reason: CloseReason, mark: Option<Op>) -> Result<(), TopicError> {
        if let CloseReason::Inactive { before } = reason {
            let question = self.run_sync(move |topic| {
                let (upkeep, parts) = topic.upkeep_parts();
                upkeep.check_deletable(before, &parts, Vec::new())?;
                Ok(topic.state.ask_groups())
            });
            if let Some(request) = question.await? {
                let (record, groups) = request.await.map_err(|error| {
        TopicError::InUse(format!("the topic cannot be deleted as inactive: the offsets of its groups are unknown: {error}"))
    })?;
                let check = self.run_sync(move |topic| {
                    topic.state.set_record(record);
                    let (upkeep, parts) = topic.upkeep_parts();
                    upkeep.check_deletable(before, &parts, groups)
                });
                check.await?;
            }
        }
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
