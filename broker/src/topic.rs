//! Provides the topic: one task that owns the topic's producers, its subscriptions and its managed ledger.

pub use magnetar_broker_message::{Entry, Format};
pub use magnetar_broker_topic::{
    AckError, Acked, Acks, Addressee, AtRest, Attached, CloseReason, CompactionState, CompactionStats,
    CompactionStatus, ConnectionId, ConsumerKey, ConsumerStats, CursorInternalStats, Delivery, Departed,
    Encoded, Holder, IndexStats, InitialPosition, InternalStats, KeySharedPolicy, LastMessageId,
    LedgerInternalStats, PUBLISH_COST_BYTES, PeekedEntry, ProducerKey, ProducerNames, ProducerReady,
    PublisherStats, Purpose, Receipt, ResourceGroups, Returned, SequenceError, SubscriptionStats, TailBudget,
    TakesRuns, TopicLimits, TopicStats, Welcome, Why, returned,
};

pub use crate::frozen::{
    AccessMode, AckWaiter, AddProducer, Backlog, Client, Handle, InProcess, Publish, SeekTarget,
    StartPosition, StoreElsewhere, Subscribe, SubscriptionType, TopicEnv, TopicError, TopicEvent, open,
};

/// The released name of [`TopicEvent`].
pub use self::TopicEvent as Told;
