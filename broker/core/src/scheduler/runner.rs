//! Consumes a log, passes its due messages to the [`Lanes`], checks their senders, and has them released.
//!
//! This module must never know how a log's entries are stored or reach their targets, which is its [`Source`].

use std::convert::Infallible;
use std::fmt::{Debug, Display};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, join, try_join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_metadata::access::{LostAccess, Permission, Scope, StoredCaller};
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_broker_topic::{Delivery, Timer};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;

use super::lanes::{Attempt, Lanes, Rank, Verdict, Verdicts};
use super::open_log::OpenLog;
use super::{FAILURES, RETRY_DELAY, logs};
use crate::client::{ClientError, Consumer, Messaging};

static REFUSALS: FailureLog = FailureLog::new("release held messages that are too large for their target");

/// One kind of log: the format of its entries, and the way in which a release takes effect exactly once.
pub trait Source: Sync {
    type Target: Ord + Clone + Debug + Send + Sync;
    type Message: Send + Sync;
    type Error: Display + Send;

    /// Whether the log is searched for due messages before the first release. That reads the log twice, and is necessary if
    /// entries are written again, because its order is then not that in which they were sent.
    const SORTS_BACKLOG: bool;

    /// Returns `None` for an entry that no broker has written.
    fn parse(&self, position: Position, stored: Bytes) -> Option<Due<Self::Target, Self::Message>>;

    /// Returns the client whose permission a message needs, if there is one.
    fn sender_of(&self, message: &Self::Message) -> Option<Sender>;

    /// Runs before the log is consumed, also after a failure. Attempts of an earlier runner may have been interrupted.
    fn prepare(&self) -> BoxFuture<'_, Result<(), Self::Error>>;

    /// Releases messages in their order, parks those whose sender has lost its access, and notes the verdicts. It must release no
    /// message behind one that gets no verdict. An error is only logged. The messages may have been cancelled meanwhile.
    fn release<'a>(
        &'a self,
        target: &'a Self::Target,
        messages: Vec<Checked<Self::Message>>,
        verdicts: &'a mut Verdicts,
    ) -> BoxFuture<'a, Result<(), Self::Error>>;
}

/// A message with its place in the lanes.
pub struct Due<T, M> {
    pub target: T,
    pub rank: Rank,
    pub message: M,
}

/// A message with the reason why its sender must not send it now, if there is one.
pub struct Checked<M> {
    pub message: M,
    pub lost_access: Option<LostAccess>,
}

/// The client that has sent a held message, and the topic to which it must be allowed to produce.
pub struct Sender {
    pub login: StoredCaller,
    pub topic: TopicName,
}

impl Sender {
    /// Returns the reason why the client must not send now, if there is one. An error means that this is not known.
    pub async fn lost_access(self, node: &Node) -> Result<Option<LostAccess>, ClientError> {
        let permission = Permission::Produce(Scope::Topic(self.topic));
        Ok(node.access.lost_access(&self.login, &permission).await?)
    }
}

/// Releases a log's messages when they are due. Runs until it is dropped.
pub fn run<'a, S: Source>(
    messaging: &'a Arc<Messaging>,
    log: &'a OpenLog,
    source: &'a S,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let runner = Runner { messaging, log, source };
        join(runner.raise_limits(), runner.keep_releasing()).await;
    })
}

struct Runner<'a, S> {
    messaging: &'a Arc<Messaging>,
    log: &'a OpenLog,
    source: &'a S,
}

type LanesOf<S> = Lanes<<S as Source>::Target, <S as Source>::Message>;

impl<S: Source> Runner<'_, S> {
    async fn raise_limits(&self) {
        let node = &self.messaging.node;
        while let Err(error) = logs::raise_limits(node, &self.log.name).await {
            tracing::debug!(topic = %self.log.name, %error, "could not update the policies of a log of held messages; retrying");
            node.clock.sleep(RETRY_DELAY).await;
        }
    }

    async fn keep_releasing(&self) {
        loop {
            let prepared = self.source.prepare().await;
            let reason = match prepared {
                Ok(()) => {
                    let Err(error) = self.release_when_due().await;
                    error.to_string()
                }
                Err(error) => error.to_string(),
            };
            self.log.consumer.send_replace(None);
            tracing::debug!(topic = %self.log.name, %reason, "could not consume a log of held messages; retrying");
            self.messaging.node.clock.sleep(RETRY_DELAY).await;
        }
    }

    /// A failure drops all attempts, and the next consumer gets their entries again.
    async fn release_when_due(&self) -> Result<Infallible, ClientError> {
        let node = &self.messaging.node;
        let account = node.accounts.of_tenant(self.log.name.namespace().tenant());
        let mut charge = account.charge(Purpose::Queues, 0);
        let mut lanes: LanesOf<S> = Lanes::new();
        if S::SORTS_BACKLOG {
            self.add_backlog(&mut lanes, &mut charge).await?;
        }
        let mut consumer = self.log.consume(self.messaging).await?;
        self.log.consumer.send_replace(consumer.local_key());
        let mut timer = Timer::new(Arc::clone(&node.clock));
        let mut attempts = FuturesUnordered::new();
        loop {
            while let Some(attempt) = lanes.poll_attempt(node.clock.now()) {
                attempts.push(self.carry_out(attempt));
            }
            timer.set(lanes.next_attempt_at());
            charge.set(lanes.memory_bytes());
            let has_room = lanes.has_room(charge.is_scarce());
            tokio::select! {
                biased;
                Some((target, verdicts)) = attempts.next() => {
                    lanes.on_attempt_ended(&target, &verdicts, node.clock.now());
                }
                delivery = next_delivery(&mut consumer, has_room) => self.add_delivery(&mut lanes, delivery?),
                () = timer.expired() => {}
            }
        }
    }

    /// Adds the messages that are due already, so that each lane starts with its first one.
    async fn add_backlog(&self, lanes: &mut LanesOf<S>, charge: &mut Charge) -> Result<(), ClientError> {
        let mut backlog = self.log.topic.backlog(self.log.subscription).await?;
        while lanes.has_room(charge.is_scarce()) && !backlog.was_left() {
            let entries = backlog.next().await?;
            if entries.is_empty() && !backlog.was_left() {
                return Ok(());
            }
            let now_ms = self.messaging.node.clock.unix_ms();
            for entry in entries {
                let bytes = entry.headers_and_payload.len();
                if let Some(due) = self.source.parse(entry.position, entry.headers_and_payload)
                    && due.rank.due_ms <= now_ms
                {
                    lanes.add(&due.target, due.rank, bytes, None);
                }
            }
            charge.set(lanes.memory_bytes());
        }
        tracing::warn!(topic = %self.log.name, "a log of held messages is too long to be searched; its overdue messages may lose their order");
        Ok(())
    }

    fn add_delivery(&self, lanes: &mut LanesOf<S>, delivery: Delivery) {
        let position = delivery.position;
        let bytes = delivery.bytes.len();
        let Some(due) = self.source.parse(position, delivery.bytes) else {
            tracing::warn!(topic = %self.log.name, %position, "keeping an entry that is no held message; only brokers may write to this topic");
            return;
        };
        lanes.add(&due.target, due.rank, bytes, Some(due.message));
    }

    async fn carry_out(&self, attempt: Attempt<S::Target, S::Message>) -> (S::Target, Verdicts) {
        let Attempt { target, messages } = attempt;
        let mut verdicts = Verdicts::new();
        let checked = self.check(messages, &mut verdicts).await;
        let failure = match checked {
            Ok(messages) if messages.is_empty() => None,
            Ok(messages) => {
                let released = self.source.release(&target, messages, &mut verdicts).await;
                released.err().map(|error| error.to_string())
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(reason) = failure {
            let has_refusal = verdicts.values().any(|verdict| *verdict == Verdict::Refused);
            let failures = if has_refusal { &REFUSALS } else { &FAILURES };
            let now = self.messaging.node.clock.now();
            failures.failed(now, self.log.name.as_str(), &format!("{target:?}: {reason}"));
        }
        (target, verdicts)
    }

    /// Returns the messages that are still held, each with the check of its sender.
    async fn check(
        &self,
        messages: Vec<(Position, Option<S::Message>)>,
        verdicts: &mut Verdicts,
    ) -> Result<Vec<Checked<S::Message>>, ClientError> {
        let mut positions = Vec::new();
        for (position, _) in &messages {
            positions.push(*position);
        }
        let are_held = self.log.are_held(positions.clone()).await?;
        let mut loads = Vec::new();
        for ((position, loaded), is_held) in messages.into_iter().zip(are_held) {
            loads.push(self.load(position, loaded, is_held));
        }
        let loaded = try_join_all(loads).await?;
        let mut checked = Vec::new();
        for (position, message) in positions.into_iter().zip(loaded) {
            let Some(message) = message else {
                verdicts.insert(position, Verdict::Ended);
                continue;
            };
            let sender = self.source.sender_of(&message);
            let lost_access = match sender {
                Some(sender) => sender.lost_access(&self.messaging.node).await?,
                None => None,
            };
            checked.push(Checked { message, lost_access });
        }
        Ok(checked)
    }

    /// Returns `None` if the log no longer has the message.
    async fn load(
        &self,
        position: Position,
        loaded: Option<S::Message>,
        is_held: bool,
    ) -> Result<Option<S::Message>, ClientError> {
        if !is_held {
            return Ok(None);
        }
        if loaded.is_some() {
            return Ok(loaded);
        }
        let Some(stored) = self.log.read(position).await? else { return Ok(None) };
        Ok(self.source.parse(position, stored).map(|due| due.message))
    }
}

/// Returns the next entry if there is room for it. Fails when the consumer is detached. Cancel-safe.
async fn next_delivery(consumer: &mut Consumer, has_room: bool) -> Result<Delivery, ClientError> {
    if !has_room {
        consumer.detached().await;
    }
    let delivery = consumer.receive().await?;
    consumer.grant(1);
    Ok(delivery)
}
