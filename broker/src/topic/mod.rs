//! One topic: its producers, its subscriptions and the log below them, owned by one task.
//!
//! Connections, the topic registry and the admin API call it through [`Handle`]. It must never know of sockets, HTTP,
//! namespaces or how frames look: it answers through [`Client`], and what it may do arrives as values.
//!
//! `publishing`, `subscription`, `delivery`, `index`, `upkeep` and `compaction` are its rooms: each keeps its state to itself, and the
//! actor hands it the events that are for it. `base` is what they all stand on.

mod actor;
mod admin;
mod base;
mod client;
mod closing;
mod compaction;
mod compression;
mod contents;
pub(crate) mod conversion;
mod cut_off;
mod delivery;
mod departed;
mod error;
mod event;
mod gauges;
mod handle;
mod in_process;
mod index;
mod log;
mod mailbox;
mod opening;
mod policies;
mod publishing;
mod rates;
mod request;
mod segment;
mod snapshot;
mod stats;
mod subscription;
#[cfg(test)]
pub(crate) mod tests;
mod timeline;
mod timer;
pub(crate) mod timestamp;
mod upkeep;
mod why;

pub use client::{
    AckError, Addressee, Attached, Client, ConnectionId, Delivery, Encoded, Receipt, TakesRuns,
};
pub(crate) use compaction::{CURSOR as COMPACTION_CURSOR, Summary as CompactionSummary};
pub use compaction::{CompactionState, CompactionStatus};
pub(crate) use compression::inflate;
pub(crate) use contents::{alone, as_single, open as open_entry};
pub(crate) use delivery::History;
pub use delivery::{Backlog, Entry, Format, TailBudget};
pub use departed::Departed;
pub use error::{Holder, TopicError};
pub(crate) use gauges::Gauges;
pub use handle::Handle;
pub(crate) use in_process::client_over_channel;
pub use in_process::{InProcess, Told};
pub use index::SequenceError;
pub(crate) use index::{BATCH_BYTES_MAX, Bounds, IndexReader, Read};
pub(crate) use opening::open_if;
pub use opening::{Purpose, TopicEnv, TopicLimits, open};
pub use publishing::{PUBLISH_COST_BYTES, ProducerNames};
pub use rates::ResourceGroups;
pub use request::{
    AccessMode, Acked, Acks, AddProducer, CloseReason, ConsumerKey, InitialPosition, KeySharedPolicy,
    LastMessageId, PeekedEntry, ProducerKey, ProducerReady, Publish, SeekTarget, StartPosition, Subscribe,
    SubscriptionType, Welcome,
};
pub use stats::{
    CompactionStats, ConsumerStats, CursorInternalStats, IndexStats, InternalStats, LedgerInternalStats,
    PublisherStats, SubscriptionStats, TopicStats,
};
pub(crate) use subscription::dead_letter_notes;
pub use subscription::{AckWaiter, Returned, StoreElsewhere, returned};
pub(crate) use timeline::Timeline;
pub(crate) use timer::Timer;
pub use upkeep::AtRest;
pub(crate) use upkeep::READERS_BACK;
pub use why::Why;

/// The cursor that holds what is known of producers' sequence ids.
pub(crate) const DEDUPLICATION_CURSOR: &str = publishing::DEDUPLICATION_CURSOR;

/// Whether the entry filter would keep an entry from a subscription with these properties.
pub(crate) fn is_filtered(
    properties: &std::collections::BTreeMap<String, String>,
    entry: &PeekedEntry,
) -> bool {
    subscription::filters(properties) && subscription::rejects(properties, &entry.headers_and_payload)
}

/// Whether a cursor of this name is the broker's own, and no subscription.
pub(crate) fn is_internal_cursor(name: &str) -> bool {
    [compaction::CURSOR, publishing::DEDUPLICATION_CURSOR].contains(&name)
}
