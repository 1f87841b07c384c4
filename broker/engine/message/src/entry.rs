//! Defines the in-memory entry, and parses stored entries into it.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_base::ids::Position;
use magnetar_proto_pulsar::entry::{headers_and_payload, split};
use magnetar_proto_pulsar::message::{Summary, summarize_entry};
use magnetar_proto_pulsar::stamp::Stamp;

use crate::conversion;

/// The wire format of an entry, which depends on the protocol of its producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A Pulsar entry, starting at the checksum magic number 0x0e01, without broker entry metadata.
    Pulsar,
    /// One Kafka record batch. Only indexed topics accept this format.
    Kafka,
}

/// An entry in memory: the bytes that are sent to consumers, and a summary of its metadata, which is parsed
/// once.
#[derive(Clone, Debug)]
pub struct Entry {
    pub position: Position,
    pub format: Format,
    pub bytes: Bytes,
    pub summary: Arc<Summary>,
    /// The time at which a broker stored the entry, in ms since 1970, or 0 if it was not recorded.
    pub stored_ms: u64,
    /// The index of the entry's first message, if the topic is indexed.
    pub index: u64,
}

impl Entry {
    /// Creates a Pulsar entry that has no broker timestamp and no index.
    pub fn new(position: Position, bytes: Bytes, summary: Arc<Summary>) -> Entry {
        Entry { position, format: Format::Pulsar, bytes, summary, stored_ms: 0, index: 0 }
    }

    /// Returns the index that follows the entry's last message.
    pub fn end_index(&self) -> u64 {
        self.index + u64::from(self.summary.num_messages)
    }

    /// Returns the time at which the entry was stored or, if that is unknown, the producer's publish time, in
    /// ms since 1970.
    pub fn time_ms(&self) -> u64 {
        if self.stored_ms > 0 { self.stored_ms } else { self.summary.publish_time }
    }
}

/// Parses a stored entry. An unreadable entry becomes a marker that consumers skip, because another broker
/// has accepted it and it must not block the topic.
pub fn parse(position: Position, stored: Bytes) -> Entry {
    let parsed = headers_and_payload(&stored).ok().and_then(|bytes| {
        let summary = Arc::new(summarize_entry(&bytes).ok()?);
        if bytes.len() == stored.len() {
            return Some(Entry::new(position, with_checksum(bytes), summary));
        }
        let stamp = Stamp::of(&stored).unwrap_or_default();
        let stored_ms = stamp.stored_ms;
        let index = stamp.first_index(summary.num_messages).unwrap_or(0);
        let (format, bytes) = match split(&stored).ok().filter(conversion::is_kafka) {
            Some(parts) => (Format::Kafka, parts.payload),
            None => (Format::Pulsar, with_checksum(bytes)),
        };
        Some(Entry { position, format, bytes, summary, stored_ms, index })
    });
    parsed.unwrap_or_else(|| {
        tracing::error!(%position, "a stored entry has no readable metadata; skipping the entry");
        let summary = Summary { num_messages: 1, marker_type: Some(-1), ..Summary::default() };
        Entry::new(position, Bytes::new(), Arc::new(summary))
    })
}

/// Prepends a checksum to an entry that has none. Some consumers require the checksum, but very old producers
/// do not send it.
pub fn with_checksum(bytes: Bytes) -> Bytes {
    const MAGIC: [u8; 2] = [0x0e, 0x01];
    if bytes.starts_with(&MAGIC) {
        return bytes;
    }
    let mut framed = BytesMut::with_capacity(bytes.len() + 6);
    framed.extend_from_slice(&MAGIC);
    framed.put_u32(crc32c(&bytes));
    framed.extend_from_slice(&bytes);
    framed.freeze()
}
