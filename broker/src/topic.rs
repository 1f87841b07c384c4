//! Provides the topic: one task that owns the topic's producers, its subscriptions and its managed ledger.

pub use magnetar_broker_message::{Entry, Format};
pub use magnetar_broker_topic::{
    AccessMode, AckError, AckWaiter, Acked, Acks, AddProducer, Addressee, AtRest, Attached, Backlog, Client,
    CloseReason, CompactionState, CompactionStats, CompactionStatus, ConnectionId, ConsumerKey,
    ConsumerStats, CursorInternalStats, Delivery, Departed, Encoded, Handle, Holder, InProcess, IndexStats,
    InitialPosition, InternalStats, KeySharedPolicy, LastMessageId, LedgerInternalStats, PUBLISH_COST_BYTES,
    PeekedEntry, ProducerKey, ProducerNames, ProducerReady, Publish, PublisherStats, Purpose, Receipt,
    ResourceGroups, Returned, SeekTarget, SequenceError, StartPosition, StoreElsewhere, Subscribe,
    SubscriptionStats, SubscriptionType, TailBudget, TakesRuns, TopicEnv, TopicError, TopicEvent,
    TopicLimits, TopicStats, Welcome, Why, open, returned,
};

/// The released name of [`TopicEvent`].
pub use self::TopicEvent as Told;
