//! The events that clients observe during a run. The checks see nothing else of the cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::plan::{StepId, TopicId};
use crate::world::now;

/// Identifies a message. A producer numbers its messages in the order in which it first sends them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Message {
    pub(crate) producer: StepId,
    pub(crate) number: u32,
}

impl fmt::Debug for Message {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "m{}.{}", self.producer, self.number)
    }
}

impl Message {
    /// Returns a payload that names the message and its key, followed by `padding` bytes that depend on the message.
    pub(crate) fn payload(self, key: &str, padding: usize) -> Bytes {
        let mut payload = format!("{} {} {key} {padding} ", self.producer, self.number).into_bytes();
        let first = self.producer * 7 + self.number as usize;
        payload.extend((first..first + padding).map(|index| b'a' + (index % 23) as u8));
        payload.into()
    }

    /// Returns the message that has exactly this key and payload, if there is one.
    pub(crate) fn parse(key: &str, payload: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(payload).ok()?.split(' ');
        let message = Self { producer: fields.next()?.parse().ok()?, number: fields.next()?.parse().ok()? };
        let padding = fields.nth(1)?.parse().ok().filter(|padding| *padding < payload.len())?;
        (message.payload(key, padding) == payload).then_some(message)
    }
}

/// The place of a message in its partition, as one of the protocols reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Position {
    Entry { ledger: u64, entry: u64, index: u32 },
    Offset(i64),
}

/// One connection of a consumer to one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Session {
    /// The step of the subscription or Kafka consumer.
    pub(crate) reader: StepId,
    pub(crate) topic: TopicId,
    pub(crate) partition: u32,
    /// The time at which the consumer began to connect.
    pub(crate) opened: Duration,
}

/// An operation that legitimately removes messages or undoes acknowledgements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Upheaval {
    Deletion(TopicId),
    Rewind(StepId),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Event {
    /// A producer sends a message for the first time. `not_before` is its delivery time, if it is delayed.
    Sent {
        message: Message,
        not_before: Option<Duration>,
    },
    /// The broker confirmed that the message is stored. The receipt of a duplicate has no position.
    Stored {
        message: Message,
        position: Option<Position>,
    },
    /// A consumer received a message. `entry_key` is the key that the broker dispatches by.
    Delivered {
        session: Session,
        message: Message,
        position: Position,
        entry_key: String,
    },
    /// A consumer sent an acknowledgement, or a Kafka consumer processed a record.
    Acked {
        session: Session,
        message: Message,
    },
    /// The broker confirmed an acknowledgement that was sent at `sent`.
    AckConfirmed {
        session: Session,
        message: Message,
        position: Position,
        sent: Duration,
    },
    /// A message arrived in a subscription's dead-letter topic.
    DeadLettered {
        subscription: StepId,
        message: Message,
    },
    /// A member of a Kafka group received its assignment, which lists all members of the generation.
    Assigned {
        group: StepId,
        generation: i32,
        member: String,
        roster: String,
    },
    /// The coordinator confirmed a member's commit that was sent at `sent`.
    MemberCommitted {
        group: StepId,
        generation: i32,
        sent: Duration,
    },
    /// An operation that began at `began` was confirmed. If an attempt got no response, that attempt can still take
    /// effect until the cluster has [`Event::Healed`].
    Completed {
        upheaval: Upheaval,
        began: Duration,
        has_unanswered_attempt: bool,
    },
    /// A client tried to set a policy or commit an offset. An unconfirmed write may take effect at any later time.
    Wrote {
        register: String,
        value: i64,
        is_confirmed: bool,
    },
    Read {
        register: String,
        value: Option<i64>,
    },
    /// All faults have ended, and no request from before that is still on its way.
    Healed,
    /// All tenants were deleted. They are created again, and must then be empty.
    TenantsDeleted,
    /// A client or the final inspection saw something that is wrong by itself.
    Wrong {
        rule: Rule,
        details: String,
    },
    /// A remark for the reader of the history. The checks ignore it.
    Note(String),
}

/// A guarantee that a run can violate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Rule {
    /// Every delivered message was sent, with these bytes, to this partition.
    NothingInvented,
    /// Every stored message reaches every subscription, and is redelivered until it is acknowledged.
    NothingLost,
    /// A message id or an offset always refers to the same message.
    PositionIsStable,
    /// A deduplicated or idempotent producer's message is stored once.
    StoredOnce,
    /// A producer's messages are stored in the order in which it sent them.
    StoredInOrder,
    /// A consumer receives messages in the stored order, as far as its subscription type promises that.
    DeliveredInOrder,
    /// A delayed message does not arrive early.
    DelayIsKept,
    /// A message is not delivered again after its acknowledgement was confirmed.
    AckIsDurable,
    /// A confirmed policy or offset commit is not undone.
    WriteIsDurable,
    /// A message is not delivered after its topic was deleted, and a deleted tenant leaves no record or ledger.
    DeletedIsGone,
    /// A subscription does not receive a message that is older than the topic's TTL.
    ExpiredIsGone,
    /// A generation of a Kafka group has one assignment, and ends the generations before it.
    OneGeneration,
    /// After the faults have ended, every request succeeds and every backlog drains.
    ClusterRecovers,
    /// Responses follow the protocol.
    ProtocolIsFollowed,
}

/// An event with its time.
pub(crate) type Entry = (Duration, Event);

#[derive(Default)]
pub(crate) struct History {
    entries: Mutex<Vec<Entry>>,
    confirmed: Notify,
}

impl History {
    pub(crate) fn record(&self, event: Event) {
        tracing::debug!(target: "history", "{event:?}");
        if matches!(event, Event::Stored { .. } | Event::AckConfirmed { .. } | Event::Wrote { .. }) {
            self.confirmed.notify_waiters();
        }
        self.entries.lock().push((now(), event));
    }

    /// Returns when a client next receives a confirmation.
    pub(crate) async fn next_confirmation(&self) {
        self.confirmed.notified().await;
    }

    pub(crate) fn wrong(&self, rule: Rule, details: String) {
        self.record(Event::Wrong { rule, details });
    }

    /// Returns the ledgers in which Pulsar's clients have seen a message.
    pub(crate) fn ledgers(&self) -> BTreeSet<u64> {
        let ledger = |(_, event): &Entry| match *event {
            Event::Stored { position: Some(Position::Entry { ledger, .. }), .. }
            | Event::Delivered { position: Position::Entry { ledger, .. }, .. } => Some(ledger),
            _ => None,
        };
        self.entries.lock().iter().filter_map(ledger).collect()
    }

    pub(crate) fn take(&self) -> Vec<Entry> {
        std::mem::take(&mut self.entries.lock())
    }
}
