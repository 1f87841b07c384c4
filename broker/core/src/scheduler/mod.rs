//! Holds messages back until they are due or their producer has decided, and then appends them to their topics.
//!
//! A subscription can delay an entry by itself. Readers by offset cannot, so their messages wait in the two holding logs of
//! their namespace, which are internal topics with one subscription. An entry there is the message with the name of its
//! target, an id and a time. A delayed message is released at that time. For a half message it is the first check-back.
//!
//! A release appends the message and then acknowledges the held entry, so nothing can lose it. The target's owner
//! recognises a repeated release by the id (`arrivals`). This module must never know a protocol, which is its [`Host`].
//!
//! A delayed message whose sender has lost the permission goes to the namespace's topic of parked messages instead of its target.

mod arrivals;
mod checking;
mod held;
mod logs;
mod releasing;
mod state;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_topic::dispatch::MessageId;
use magnetar_broker_topic::{
    Acks, Handle, InitialPosition, StartPosition, SubscriptionType, TopicError, dead_letter_notes,
    is_internal_cursor,
};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;

use crate::client::Messaging;

pub use self::arrivals::{Arrivals, Release};
pub use self::held::HeldMessage;
pub use self::logs::{
    HOLDING_LOGS, KnownLogs, Log, announce, hold, keeping_policies, logs_of_this_broker, policies,
};
use self::state::State;
use crate::client::{ClientError, Consumer, ConsumerOptions};

/// The only subscription of a holding log. The name is part of the stored format.
pub const SUBSCRIPTION: &str = "rocketmq";
/// Maximum number of messages, and their size, that are being released or checked at a time.
const WORKING_MAX: usize = 256;
const WORKING_BYTES_MAX: usize = 8 << 20;
/// Maximum number of entries of one release. They must fit into one packet between brokers.
const RELEASED_MAX: usize = 128;
/// Delay before a failed step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Allowance for the difference between the clocks of two brokers.
const CLOCK_SKEW_MS: u64 = 10_000;

static FAILURES: FailureLog = FailureLog::new("release held messages");

/// The protocol whose messages are held.
pub trait Host: Send + Sync {
    type Error: From<ClientError> + Display + Send;

    fn messaging(&self) -> &Arc<Messaging>;

    fn known_logs(&self) -> &KnownLogs;

    /// Returns the time that a producer has to answer a check-back.
    fn check_interval(&self) -> Duration;

    /// Appends an entry to a holding log of any broker, which creates the log if necessary.
    fn append(
        &self,
        log: &TopicName,
        entry: Bytes,
    ) -> impl Future<Output = Result<Position, Self::Error>> + Send;

    /// Has the target's owner call [`Arrivals::store`], and returns its result.
    fn release(
        &self,
        target: &TopicName,
        release: Release,
    ) -> impl Future<Output = Result<usize, Self::Error>> + Send;

    /// Asks about a half message that has had `checks` check-backs.
    fn check_back(
        &self,
        schedule: &Schedule,
        message: &HeldMessage,
        checks: u32,
    ) -> impl Future<Output = Result<CheckBack, Self::Error>> + Send;
}

/// The next step for an undecided half message.
pub enum CheckBack {
    /// The message is checked again after a delay. Only a check that has reached a producer counts.
    Again { after: Duration, counts: bool },
    /// The message is released in this form, which may have another target.
    GiveUp(Box<HeldMessage>),
}

/// The result of a decision about a held message. Only the first one takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    First,
    /// The message was decided the same way before.
    Late,
    /// The message was decided the other way before.
    Contradicting,
    /// The message is not held, and its outcome is not remembered.
    Unknown,
    /// An operator has truncated the log since the message was held. It is unknown whether it was decided before that.
    Truncated,
}

/// A holding log at its owner.
pub struct Schedule {
    name: TopicName,
    log: Log,
    pub topic: Handle,
    /// Serializes the decisions about each message.
    turns: KeyedLocks<Position, ()>,
    state: Arc<Mutex<State>>,
    /// A message that could be released before this time may be in its target already. The time is in ms since 1970.
    doubtful_until_ms: AtomicU64,
}

impl Schedule {
    /// Creates the log's subscription if necessary, which must happen before anything is appended.
    #[magnetar_common::boxed]
    pub async fn open(name: TopicName, log: Log, topic: Handle, now_ms: u64) -> Result<Schedule, TopicError> {
        // Earlier releases let pattern consumers subscribe. Their subscriptions would keep every entry for ever.
        for other in topic.subscriptions().await? {
            if other != SUBSCRIPTION && !is_internal_cursor(&other) {
                topic.delete_subscription(&other, true).await?;
            }
        }
        match topic.copy_subscription(SUBSCRIPTION, StartPosition::Earliest, Default::default()).await {
            Ok(()) | Err(TopicError::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        let doubtful_until_ms = AtomicU64::new(now_ms + CLOCK_SKEW_MS);
        let mut state = State::decode(topic.protocol_state(SUBSCRIPTION).await?);
        let checked = state.checked_messages();
        for (position, held) in checked.iter().zip(topic.unacknowledged(SUBSCRIPTION, checked.clone()).await?)
        {
            if held.is_none() {
                state.forget_checks(*position);
            }
        }
        let state = Arc::new(Mutex::new(state));
        Ok(Schedule { name, log, topic, turns: KeyedLocks::default(), state, doubtful_until_ms })
    }

    /// Releases the messages that are due, or checks the undecided ones. Runs until it is dropped.
    pub async fn run(&self, host: &impl Host) {
        loop {
            let Err(error) = match self.log {
                Log::Delayed => self.release_when_due(host).await,
                Log::Half => self.check_when_due(host).await,
            };
            tracing::debug!(topic = %self.name, %error, "could not consume a holding log; retrying");
            self.note_doubt(host);
            host.messaging().node.clock.sleep(RETRY_DELAY).await;
        }
    }

    /// Returns a held message, or `None` if it was decided already or has never existed.
    #[magnetar_common::boxed]
    pub async fn read(&self, position: Position) -> Result<Option<HeldMessage>, ClientError> {
        if !self.are_held(vec![position]).await?[0] {
            return Ok(None);
        }
        let found = self.topic.read(position).await?.filter(|entry| entry.position == position);
        Ok(found.and_then(|entry| HeldMessage::parse(&self.name, position, entry.headers_and_payload)))
    }

    /// Releases or drops a held message, after `check` has accepted it.
    pub async fn decide<H: Host>(
        &self,
        host: &H,
        position: Position,
        releases: bool,
        check: impl FnOnce(&HeldMessage) -> Result<(), H::Error>,
    ) -> Result<Decision, H::Error> {
        let _turn = self.turns.lock(&position).await;
        let Some(message) = self.read(position).await? else {
            if self.topic.has_skipped(SUBSCRIPTION, position).await.map_err(ClientError::from)? {
                return Ok(Decision::Truncated);
            }
            // The write of the first decision may have failed or be in progress.
            self.acknowledge(Vec::new()).await?;
            return Ok(match self.state.lock().outcome(position) {
                Some(was_released) if was_released == releases => Decision::Late,
                Some(_) => Decision::Contradicting,
                None => Decision::Unknown,
            });
        };
        check(&message)?;
        // A commit must last although the target is full, because its producer does not wait for a response.
        if releases && self.release(host, std::slice::from_ref(&message)).await.is_err() {
            logs::append(host, Log::Delayed, &message.target, message.incarnation(), message.overdue())
                .await?;
        }
        self.finish(position, releases).await?;
        Ok(Decision::First)
    }

    /// Appends the first messages to their common target, and returns how many need no retry. That is at least one.
    async fn release<H: Host>(&self, host: &H, messages: &[HeldMessage]) -> Result<usize, H::Error> {
        let first = &messages[0];
        // A message without an id goes alone, because a repeated release would not be recognised.
        let is_alike = |next: &&HeldMessage| {
            first.id().is_some() && next.id().is_some() && next.incarnation() == first.incarnation()
        };
        let messages =
            &messages[..1 + messages[1..].iter().take(RELEASED_MAX - 1).take_while(is_alike).count()];
        if !first.has_target(&host.messaging().node).await? {
            tracing::debug!(topic = %first.target, "dropping held messages, because their topic was deleted");
            return Ok(messages.len());
        }
        let mut permitted_count = 0;
        let mut parked = Vec::new();
        for message in messages {
            match message.lost_access(&host.messaging().node).await? {
                None if parked.is_empty() => permitted_count += 1,
                Some(lost) if permitted_count == 0 => parked.push(message.parked(&lost)),
                _ => break,
            }
        }
        if !parked.is_empty() {
            return self.park(host, &parked).await;
        }
        let messages = &messages[..permitted_count];
        let now_ms = host.messaging().node.clock.unix_ms();
        let earliest_ms =
            messages.iter().map(|message| message.earliest_release_ms(self.log)).min().unwrap_or(0);
        let release = Release {
            entries: messages.iter().map(|message| message.released(now_ms)).collect(),
            ids: messages.iter().map(HeldMessage::id).collect(),
            since_ms: earliest_ms.saturating_sub(CLOCK_SKEW_MS),
            may_be_repeated: messages.iter().any(HeldMessage::is_overdue)
                || earliest_ms <= self.doubtful_until_ms.load(Ordering::Relaxed),
        };
        let stored = host.release(&first.target, release).await;
        if !stored.as_ref().is_ok_and(|count| *count == messages.len()) {
            self.note_doubt(host);
        }
        stored
    }

    /// Holds messages again for their new target, so that a failure there delays no message of the old one. Returns their number.
    async fn park<H: Host>(&self, host: &H, parked: &[HeldMessage]) -> Result<usize, H::Error> {
        let mut appends = Vec::new();
        for message in parked {
            appends.push(logs::append(host, Log::Delayed, &message.target, None, message.overdue()));
        }
        try_join_all(appends).await?;
        let reason = parked[0].property(dead_letter_notes::REASON);
        tracing::warn!(topic = %parked[0].target, count = parked.len(), reason, "parked delayed messages; an administrator can replay or skip them");
        Ok(parked.len())
    }

    /// Ends a message, and returns when that is durable together with its outcome.
    async fn finish(&self, position: Position, was_released: bool) -> Result<(), ClientError> {
        let state = Arc::clone(&self.state);
        let save = move || {
            let mut state = state.lock();
            state.note_outcome(position, was_released);
            state.encode()
        };
        Ok(self.topic.acknowledge_and_save(SUBSCRIPTION, acks_of(vec![position]), save).await?)
    }

    fn note_doubt(&self, host: &impl Host) {
        self.doubtful_until_ms
            .fetch_max(host.messaging().node.clock.unix_ms() + CLOCK_SKEW_MS, Ordering::Relaxed);
    }

    fn note_failure(&self, host: &impl Host, error: &impl Display) {
        FAILURES.failed(host.messaging().node.clock.now(), self.name.as_str(), error);
    }

    async fn consume(&self, messaging: &Arc<Messaging>) -> Result<Consumer, ClientError> {
        let options = ConsumerOptions {
            subscription: SUBSCRIPTION.into(),
            consumer_name: Some("scheduler".into()),
            kind: SubscriptionType::Shared,
            initial_position: InitialPosition::Earliest,
            is_durable: true,
            start: None,
        };
        let mut consumer = Consumer::attach(messaging, &self.name, self.topic.clone(), options).await?;
        consumer.grant(WORKING_MAX as u32);
        Ok(consumer)
    }

    async fn are_held(&self, positions: Vec<Position>) -> Result<Vec<bool>, ClientError> {
        Ok(self.topic.unacknowledged(SUBSCRIPTION, positions).await?.iter().map(Option::is_some).collect())
    }

    async fn acknowledge(&self, positions: Vec<Position>) -> Result<(), ClientError> {
        Ok(self.topic.acknowledge_for(SUBSCRIPTION, acks_of(positions)).await?)
    }

    /// Removes an entry that is no held message.
    async fn skip(&self, position: Position) -> Result<(), ClientError> {
        tracing::warn!(topic = %self.name, %position, "skipping an entry that no broker has written; only brokers may write to this topic");
        self.acknowledge(vec![position]).await
    }
}

fn acks_of(positions: Vec<Position>) -> Acks {
    let entries = positions.into_iter().map(|position| MessageId::from(position).into()).collect();
    Acks { cumulative: false, entries }
}
