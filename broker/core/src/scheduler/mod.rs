//! Holds messages back until they are due or their producer has decided, and then appends them to their topics.
//!
//! A subscription can delay an entry by itself. Other messages wait in a log of their namespace, which is an internal topic with
//! one subscription. One runner serves every kind of log: it orders each target's messages (`lanes`), retries them, and checks
//! their senders' permissions. A [`Source`] supplies the format of the entries, and makes a release take effect once.
//!
//! The two holding logs are one kind. An entry there is the message with the name of its target, an id and a time. A delayed
//! message is released at that time. For a half message it is the first check-back. A release appends the message and then
//! acknowledges the held entry, so nothing can lose it. The target's owner recognises a repeated release by the id (`arrivals`).
//! The queue layer's schedules are the other kind, which repeats messages and releases them in transactions.
//!
//! This module must never know a protocol, which is its [`Host`].

mod arrivals;
mod checking;
mod held;
mod lanes;
mod logs;
mod open_log;
mod releasing;
mod runner;
mod state;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_metadata::keyed_locks::KeyedLocks;
use magnetar_broker_topic::{Handle, TopicError, is_internal_cursor};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;

pub use self::arrivals::{Arrivals, Release};
pub use self::held::HeldMessage;
pub use self::lanes::{Rank, Verdict, Verdicts};
pub use self::logs::{
    HOLDING_LOGS, KnownLogs, Log, announce, hold, keeping_policies, logs_of_this_broker, policies,
};
pub use self::open_log::{OpenLog, acks_of};
use self::releasing::Delayed;
pub use self::runner::{Checked, Due, Sender, Source, run};
use self::state::State;
use crate::client::{ClientError, Messaging};

/// The only subscription of a holding log. The name is part of the stored format.
pub const SUBSCRIPTION: &str = "rocketmq";
/// Maximum number of messages, and their size, that are being delivered or checked at a time.
const WORKING_MAX: usize = 256;
const WORKING_BYTES_MAX: usize = 8 << 20;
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

    /// Returns whether the error of an append or a release is about that message alone, so that the topic may take others.
    fn refuses_one_message(error: &Self::Error) -> bool;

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
    pub log: OpenLog,
    kind: Log,
    /// Serializes the decisions about each message.
    turns: KeyedLocks<Position, ()>,
    state: Arc<Mutex<State>>,
    /// A message that could be released before this time may be in its target already. The time is in ms since 1970.
    doubtful_until_ms: AtomicU64,
}

impl Schedule {
    /// Creates the log's subscription if necessary, which must happen before anything is appended.
    #[magnetar_common::boxed]
    pub async fn open(
        name: TopicName,
        kind: Log,
        topic: Handle,
        now_ms: u64,
    ) -> Result<Schedule, TopicError> {
        // Earlier releases let pattern consumers subscribe. Their subscriptions would keep every entry for ever.
        for other in topic.subscriptions().await? {
            if other != SUBSCRIPTION && !is_internal_cursor(&other) {
                topic.delete_subscription(&other, true).await?;
            }
        }
        let log = OpenLog::with_subscription(name, topic.clone(), SUBSCRIPTION).await?;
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
        Ok(Schedule { log, kind, turns: KeyedLocks::default(), state, doubtful_until_ms })
    }

    /// Releases the messages that are due, or checks the undecided ones. Runs until it is dropped.
    pub async fn run(&self, host: &impl Host) {
        match self.kind {
            Log::Delayed => {
                let source = Delayed { schedule: self, host };
                run(host.messaging(), &self.log, &source).await;
            }
            Log::Half => self.keep_checking(host).await,
        }
    }

    /// Returns a held message, or `None` if it was decided already or has never existed.
    #[magnetar_common::boxed]
    pub async fn read(&self, position: Position) -> Result<Option<HeldMessage>, ClientError> {
        if !self.log.are_held(vec![position]).await?[0] {
            return Ok(None);
        }
        let stored = self.log.read(position).await?;
        Ok(stored.and_then(|stored| HeldMessage::parse(&self.log.name, position, stored)))
    }

    /// Releases or drops a held message, after `check` has accepted it. The caller has checked the permission for that.
    pub async fn decide<H: Host>(
        &self,
        host: &H,
        position: Position,
        releases: bool,
        check: impl FnOnce(&HeldMessage) -> Result<(), H::Error>,
    ) -> Result<Decision, H::Error> {
        let _turn = self.turns.lock(&position).await;
        let Some(message) = self.read(position).await? else {
            if self.log.topic.has_skipped(SUBSCRIPTION, position).await.map_err(ClientError::from)? {
                return Ok(Decision::Truncated);
            }
            // The write of the first decision may have failed or be in progress.
            self.log.acknowledge(Vec::new()).await?;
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

    /// Ends a message, and returns when that is durable together with its outcome.
    async fn finish(&self, position: Position, was_released: bool) -> Result<(), ClientError> {
        let state = Arc::clone(&self.state);
        let save = move || {
            let mut state = state.lock();
            state.note_outcome(position, was_released);
            state.encode()
        };
        Ok(self.log.topic.acknowledge_and_save(SUBSCRIPTION, acks_of(vec![position]), save).await?)
    }

    fn note_doubt(&self, host: &impl Host) {
        self.doubtful_until_ms
            .fetch_max(host.messaging().node.clock.unix_ms() + CLOCK_SKEW_MS, Ordering::Relaxed);
    }
}
