//! Defines the values that topics and transaction coordinators exchange. Brokers send them to each other as JSON.

use std::fmt;

use futures::future::BoxFuture;
use magnetar_broker_log::cursor::AckOwner;
use serde::{Deserialize, Serialize};

/// The id of a transaction of any protocol. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    pub coordinator: u64,
    pub number: u64,
}

/// Formats the id as Pulsar does.
impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({},{})", self.coordinator, self.number)
    }
}

impl From<TransactionId> for AckOwner {
    fn from(id: TransactionId) -> AckOwner {
        AckOwner(u128::from(id.coordinator) << 64 | u128::from(id.number))
    }
}

impl From<AckOwner> for TransactionId {
    fn from(owner: AckOwner) -> TransactionId {
        TransactionId { coordinator: (owner.0 >> 64) as u64, number: owner.0 as u64 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Committed,
    Aborted,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Outcome::Committed { "committed" } else { "aborted" })
    }
}

/// One incarnation of a named producer, which Kafka calls a transactional id. A higher epoch fences the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProducerEpoch {
    pub producer_id: i64,
    pub epoch: i16,
}

impl ProducerEpoch {
    /// The bit that separates the ids of named producers from those of idempotent producers.
    pub const ID_FLAG: i64 = 1 << 62;
}

/// A client's statement that a request is part of a transaction. The coordinator verifies it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Claim {
    /// The client names the transaction, as Pulsar's clients do. `role` is the client's authenticated role.
    Id { id: TransactionId, role: Option<String> },
    /// The client means the current transaction of a named producer, as Kafka's clients do.
    Producer {
        producer: ProducerEpoch,
        /// The producer's name, as `tenant/namespace/name`.
        name: String,
        /// Whether the request itself begins the transaction and adds the participant (KIP-890). Otherwise the client
        /// must have added the participant before.
        is_implicit: bool,
        role: Option<String>,
    },
}

/// Something that a transaction has changed, and that must learn its outcome.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Participant {
    /// The transaction writes to the topic with this full name.
    Topic(String),
    /// The transaction acknowledges messages of a subscription.
    Subscription { topic: String, name: String },
    /// The transaction commits offsets of a protocol's consumer group, whose name is `tenant/namespace/name`.
    Group { protocol: String, name: String },
}

/// The facts about an open transaction that operators need.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionInfo {
    pub id: TransactionId,
    /// The role that began the transaction, or `None` if authentication is disabled.
    pub role: Option<String>,
    /// The time at which the transaction began, in ms since 1970.
    pub began_ms: u64,
    pub timeout_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Open(TransactionInfo),
    /// The transaction has ended. One that the coordinator has forgotten counts as aborted, because a commit is
    /// forgotten only after every participant has confirmed it.
    Ended(Outcome),
}

/// The durable outcome of a transaction, which its coordinator sends to each participant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub id: TransactionId,
    pub outcome: Outcome,
    /// The producer under whose claims the transaction was joined, if it has a named producer.
    pub producer: Option<ProducerEpoch>,
}

/// The reason why a request about a transaction failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum TransactionError {
    #[error("this broker is not the transaction's coordinator; look the coordinator up again")]
    NotCoordinator,
    /// The request may or may not have taken effect, and can be retried.
    #[error("{0}")]
    Unavailable(String),
    #[error("the producer's previous transaction is still being completed; retry the request")]
    Busy,
    #[error("the coordinator does not know the transaction; it has ended long ago, or was never begun")]
    NotFound,
    #[error("the transaction was already {outcome}{}", if *by_client { "" } else { " by its timeout or by an operator" })]
    Ended { outcome: Outcome, by_client: bool },
    /// The request does not fit the state of a named producer's transaction.
    #[error("{0}")]
    InvalidState(String),
    #[error(
        "the producer was fenced by a newer one with the same transactional id, or its transaction has timed out"
    )]
    Fenced,
    #[error("the producer id does not belong to the transactional id; initialize the producer again")]
    UnknownProducer,
    /// The request arrived on a connection on which it may have been delayed since an earlier transaction.
    #[error("the request may belong to an earlier transaction; repeat it on a new connection")]
    StaleConnection,
    #[error("the transaction timeout must be between 1 ms and {max_ms} ms")]
    InvalidTimeout { max_ms: u64 },
    #[error("only the role that began a transaction may use it")]
    OtherRole,
    /// A limit or a rule forbids the request.
    #[error("{0}")]
    NotAllowed(String),
    /// The message is already acknowledged, possibly by another open transaction.
    #[error("{0}")]
    Conflict(String),
}

impl TransactionError {
    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::NotCoordinator | Self::Unavailable(_) | Self::Busy)
    }
}

/// A topic's access to the transaction coordinators, on whichever broker they run. Each future has its own timeout.
pub trait Coordinators: Send + Sync {
    /// Verifies the claim. Resolves once the coordinator has durably listed the participant in the open transaction.
    ///
    /// `seen` is the newest transaction of the claim's producer that has joined this topic or has ended in it. The topic
    /// has received the end of no later one, so the coordinator need not prove with a write that a later one is still open.
    fn join(
        &self,
        claim: Claim,
        participant: Participant,
        seen: Option<TransactionId>,
    ) -> BoxFuture<'static, Result<TransactionInfo, TransactionError>>;

    fn status(&self, id: TransactionId) -> BoxFuture<'static, Result<Status, TransactionError>>;
}
