//! Defines the work that a broker asks of a partition's owner or of the other brokers, and sends it there.
//!
//! A call and its answer each have one payload: an entry, or messages in the encoding of a pull. The caller has checked its
//! client's permissions. A change to these types needs a new `Calls::LAYOUT`, and a default for the JSON of other releases.

use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_core::scheduler::Release;
use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

use crate::RocketMqBroker;
use crate::clients::{ClientCall, Member};
use crate::failure::{Failure, Kind, Outcome};
use crate::filter::Expression;

/// Time for which a call follows a partition that moves. Clients give up after three seconds.
pub(crate) const FOLLOW_TIME: Duration = Duration::from_millis(2_500);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Call {
    Partition(String, Work),
    Clients(ClientCall),
}

/// The place of an entry in a holding log: its ledger and its number there.
pub(crate) type Held = (u64, u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Work {
    /// Stores the payload, and answers [`Answer::Stored`].
    Append,
    /// Answers [`Answer::Bounds`].
    Bounds,
    /// Answers with the offset of the first message from this time on, or with the end.
    OffsetAt {
        unix_ms: u64,
    },
    /// Answers with the message at this offset.
    Read {
        offset: u64,
    },
    Search(Search),
    /// Answers with the names of the durable subscriptions, and of the groups that are consuming.
    Groups,
    OfGroup(String, GroupWork),
    /// Answers with the name of the topic for which a held message is meant.
    TargetOf(Held),
    /// Releases or drops a held message with this id. Only the first decision counts. Answers whether this was the first.
    Decide {
        held: Held,
        id: String,
        releases: bool,
    },
    /// Stores held messages that are due. Answers with the number of the first ones that the partition now has.
    Release(Release),
    /// Answers with the names of the first topics of a retry topic's messages in a range of offsets.
    FirstTopics {
        from: u64,
        until: u64,
    },
    /// Answers whether `broker` must answer the search with this hash.
    ClaimSearch {
        search: u32,
        broker: String,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum GroupWork {
    /// Answers [`Answer::Pulled`] without waiting.
    Pull(Pull),
    /// Waits until a pull from `offset`, or a pop if that is `None`, may find something.
    Wait {
        offset: Option<u64>,
        timeout: Duration,
    },
    /// Answers with the group's offset. A group without one fails, unless the queue is young and `starts_young`.
    Offset {
        starts_young: bool,
    },
    Commit {
        offset: u64,
    },
    /// Moves the group and its consumers to a time, or to the end. Answers with the new offset.
    Reset {
        unix_ms: Option<u64>,
    },
    /// Answers whether the client holds the lock now.
    Lock {
        client: String,
    },
    Unlock {
        client: String,
    },
    Delete,
    /// Answers with messages, which stay invisible to the group for a time.
    Pop(Pop),
    Acknowledge {
        offset: u64,
    },
    /// Makes a popped message invisible for another time. `attempt` is that of the client's receipt, if it has one.
    Hide {
        offset: u64,
        attempt: Option<u32>,
        invisible_for: Duration,
    },
    /// Moves a popped message to the group's dead letters.
    GiveUp {
        offset: u64,
    },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pull {
    pub(crate) offset: u64,
    pub(crate) count_max: usize,
    pub(crate) bytes_max: usize,
    pub(crate) filter: Expression,
    pub(crate) commit: Option<u64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pop {
    pub(crate) count_max: usize,
    pub(crate) filter: Expression,
    pub(crate) invisible_for: Duration,
    /// Whether no message is delivered while an earlier one is invisible.
    pub(crate) is_ordered: bool,
    /// Whether a new group starts with the oldest message, even if the queue is not young.
    pub(crate) starts_at_oldest: bool,
    pub(crate) retries_max: u32,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Search {
    pub(crate) key: String,
    pub(crate) from_ms: u64,
    pub(crate) to_ms: u64,
    pub(crate) count_max: usize,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Bounds {
    pub(crate) start: u64,
    pub(crate) end: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Pulled {
    Messages,
    NothingNew,
    /// The filter has rejected all messages before the next offset.
    Filtered,
    /// The consumer must continue at the next offset.
    Moved,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    Done,
    Flag(bool),
    Offset(u64),
    Stored { offset: u64, place: Held },
    Bounds(Bounds),
    Pulled { status: Pulled, next: u64, bounds: Bounds },
    Names(Vec<String>),
    Members(Vec<Member>),
}

pub(crate) struct Reply {
    pub(crate) answer: Answer,
    pub(crate) payload: Bytes,
}

impl From<Answer> for Reply {
    fn from(answer: Answer) -> Self {
        Reply { answer, payload: Bytes::new() }
    }
}

impl Reply {
    pub(crate) fn with_payload(payload: impl Into<Bytes>) -> Reply {
        Reply { answer: Answer::Done, payload: payload.into() }
    }

    pub(crate) fn unexpected<T>(&self) -> Outcome<T> {
        Err(Kind::Unavailable
            .because(format_args!("another broker has sent the unexpected answer {:?}", self.answer)))
    }

    pub(crate) fn is_true(&self) -> bool {
        matches!(self.answer, Answer::Flag(true))
    }

    pub(crate) fn offset(self) -> Outcome<u64> {
        if let Answer::Offset(offset) = self.answer { Ok(offset) } else { self.unexpected() }
    }

    pub(crate) fn bounds(self) -> Outcome<Bounds> {
        if let Answer::Bounds(bounds) = self.answer { Ok(bounds) } else { self.unexpected() }
    }

    pub(crate) fn names(self) -> Outcome<Vec<String>> {
        if let Answer::Names(names) = self.answer { Ok(names) } else { self.unexpected() }
    }
}

pub(crate) fn has_moved(failure: &Failure) -> bool {
    failure.kind == Kind::Moved
}

impl RocketMqBroker {
    /// Has a partition's owner do some work. Work that is repeated after a move may have been done twice.
    pub(crate) async fn call(&self, partition: &TopicName, work: Work, payload: Bytes) -> Outcome<Reply> {
        let attempt = |owner| {
            let work = &work;
            let payload = &payload;
            async move {
                let Some(owner) = owner else { return self.work_here(partition, work, payload).await };
                let call = Call::Partition(partition.to_string(), work.clone());
                Box::pin(self.call_broker(&owner, call, payload.clone())).await
            }
        };
        self.service.calls.at_owner(partition, FOLLOW_TIME, has_moved, attempt).await
    }

    pub(crate) async fn ask(&self, partition: &TopicName, work: Work) -> Outcome<Reply> {
        self.call(partition, work, Bytes::new()).await
    }

    pub(crate) async fn ask_for(
        &self,
        partition: &TopicName,
        group: &str,
        work: GroupWork,
    ) -> Outcome<Reply> {
        self.ask(partition, Work::OfGroup(group.to_owned(), work)).await
    }

    /// Serves the call of another broker.
    pub(crate) async fn serve_call(&self, call: Call, payload: Bytes) -> Outcome<Reply> {
        match call {
            Call::Partition(name, work) => {
                self.work_here(&name.parse().map_err(|error| Kind::Invalid.because(error))?, &work, &payload)
                    .await
            }
            Call::Clients(call) => self.serve_clients(&call, payload).await,
        }
    }
}
