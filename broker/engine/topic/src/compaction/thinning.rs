//! Lists the messages of an entry, and rebuilds it with those that survive. The work has no side effects, and runs on the
//! converter's threads.

use bytes::Bytes;
use magnetar_broker_message::conversion;
use magnetar_broker_message::entry::parse;
use magnetar_broker_message::expansion::Expansion;
use magnetar_proto_pulsar::frame::MAX_MESSAGE_SIZE;

use super::content::{visit_messages, with_only};
use super::entry::{self, CompactedEntry};

/// The facts about an entry that decide its fate, besides the marks on its messages.
pub(super) enum Outline {
    Messages(Vec<MessageOutline>),
    /// An entry whose keys cannot be read, with the latest timestamp of its records, or 0.
    Opaque {
        time_max_ms: i64,
    },
}

/// A [`Message`](super::content::Message) without its key.
pub(super) struct MessageOutline {
    pub(super) index: u32,
    pub(super) has_key: bool,
    /// Whether a Kafka reader sees a key, which may be the ordering key.
    pub(super) has_kafka_key: bool,
    pub(super) is_tombstone: bool,
    pub(super) has_kafka_value: bool,
    pub(super) is_chunk: bool,
    pub(super) timestamp: i64,
}

/// The part of an entry that survives compaction.
pub(super) enum Retained {
    Whole,
    /// The messages at these indexes of a batch, which ascend.
    Only(Vec<u32>),
}

/// Lists the messages of an entry. The timestamps of an opaque entry are read only with `needs_times`.
pub(super) fn outline(stored: &CompactedEntry, needs_times: bool, expansion: &mut Expansion) -> Outline {
    let mut messages = Vec::new();
    let visited = visit_messages(&stored.bytes, expansion, |message| {
        messages.push(MessageOutline {
            index: message.index,
            has_key: message.key.exists_for_pulsar(),
            has_kafka_key: message.key.exists_for_kafka(),
            is_tombstone: message.is_tombstone,
            has_kafka_value: message.has_kafka_value,
            is_chunk: message.chunk.is_some(),
            timestamp: message.timestamp,
        });
    });
    if visited.is_some() {
        return Outline::Messages(messages);
    }
    if !needs_times || expansion.needs_retry() {
        return Outline::Opaque { time_max_ms: 0 };
    }
    // This step has its own limit, so that its result does not depend on how much the first step used.
    let entry = parse(stored.position, stored.bytes.clone());
    let times = conversion::timestamps(&entry, &mut Expansion::largest());
    Outline::Opaque { time_max_ms: times.into_iter().map(|(_, time)| time).fold(0, i64::max) }
}

/// Returns the surviving bytes of a stored entry, with its stamp, or `None` if its batch cannot be rebuilt.
pub(super) fn thin(stored: &Bytes, retained: &Retained, expansion: &mut Expansion) -> Option<Bytes> {
    let Retained::Only(kept) = retained else { return Some(stored.clone()) };
    let rest = with_only(stored, kept, expansion)?;
    Some([entry::stamp_of(stored), &rest[..]].concat().into())
}

/// Returns false if no part of an entry can [outgrow](outgrows) the limit. `expanded_bytes` is the charge for its
/// [`outline`], which covers its decompressed messages and more than an index for each.
pub(super) fn may_outgrow(stored: &Bytes, expanded_bytes: usize) -> bool {
    // No compressor adds half to its input.
    stored.len() + expanded_bytes > MAX_MESSAGE_SIZE / 3 * 2
}

/// Returns whether a thinned batch would be larger than both the original and the size that all bookies and clients accept.
/// It grows by the list of its messages, and may be compressed less well than by its producer.
pub(super) fn outgrows(stored: &Bytes, kept: &[u32], expansion: &mut Expansion) -> bool {
    with_only(stored, kept, expansion)
        .is_some_and(|thinned| thinned.len() > stored.len().max(MAX_MESSAGE_SIZE))
}
