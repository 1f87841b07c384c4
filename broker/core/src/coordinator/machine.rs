//! Defines the contract between a coordinator and its state machine.

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_topic::accounts::Accounts;
use tokio::sync::oneshot;

/// The state of one shard. An implementation does no IO and reads the time from its [`Outbox`].
///
/// The records of one event can span several entries, so a crash can leave any prefix of them. The machine must restore a valid
/// state from every prefix, and from a log in which compaction has kept only the last record of each key.
pub trait StateMachine: Sized + Send + 'static {
    /// State that request handlers read without waiting for the coordinator.
    type Shared: Clone + Send + Sync + 'static;

    /// Returns the state of an empty shard.
    fn new(now: Duration) -> Self;

    /// Tells a new machine the number of its shard.
    fn set_shard(&mut self, _shard: u32) {}

    /// Gives a new machine the accounts to which it charges its state.
    fn set_accounts(&mut self, _accounts: Accounts) {}

    /// Returns the key of a tombstone that changes nothing. A machine that has one keeps serving while its broker has no
    /// lease: each request then writes the tombstone, which fails if another broker has taken the shard over.
    fn idle_key() -> Option<Bytes> {
        None
    }

    fn shared(&self) -> Self::Shared;

    /// Returns whether the machine has state for a name that would otherwise belong to a later shard. It may first delete
    /// state that is of no use. After `false`, a replay of the records so far must give `false` too.
    fn holds(&mut self, name: &str) -> bool;

    /// Writes a record that changes nothing. The write fails if another broker has taken the shard over.
    fn write_probe(&mut self);

    /// Applies a stored record. A value of `None` is a tombstone. An error stops the coordinator before it serves anything.
    fn restore(&mut self, key: Bytes, value: Option<Bytes>) -> Result<(), UnknownRecord>;

    /// Completes the replay. Runs after the last stored record and before the first request.
    fn finish_restore(&mut self);

    /// Returns the time at which [`Self::on_timer`] must run next.
    fn deadline(&self) -> Duration;

    fn on_timer(&mut self);

    fn outbox(&mut self) -> &mut Outbox;
}

/// The error for a stored record that the state machine cannot decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnknownRecord;

pub(super) type Answer = Box<dyn FnOnce() + Send>;

/// The time of the current event, and the records and responses that the event produces.
#[derive(Default)]
pub struct Outbox {
    /// The time on the broker's monotonic clock.
    pub now: Duration,
    /// The wall-clock time, in ms since the Unix epoch.
    pub now_ms: u64,
    /// Keys and values to append. A value of `None` deletes the key.
    pub records: Vec<(Bytes, Option<Bytes>)>,
    /// Responses that are sent when the records of this event and of all earlier events are durable.
    pub answers: Vec<Answer>,
}

impl Outbox {
    pub(super) fn record_bytes(&self) -> usize {
        self.records.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len)).sum()
    }

    pub fn answer<T: Send + 'static>(&mut self, reply: oneshot::Sender<T>, outcome: T) {
        // The client may have disconnected by the time the response is sent.
        self.answers.push(Box::new(move || drop(reply.send(outcome))));
    }
}
