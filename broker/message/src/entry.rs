//! An entry in memory, and how a stored entry is read into one.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto::checksum::crc32c;
use magnetar_proto::ids::Position;
use magnetar_proto::pulsar::entry::{headers_and_payload, split};
use magnetar_proto::pulsar::message::{Summary, summarize_entry};
use magnetar_proto::pulsar::stamp::Stamp;

use crate::conversion;

/// Whose producer made an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// From 0x0e01 on; without broker entry metadata.
    Pulsar,
    /// One record batch. Only indexed topics take it.
    Kafka,
}

/// An entry in memory: what goes out to consumers, and what its metadata said when it was looked at, once.
#[derive(Clone, Debug)]
pub struct Entry {
    pub position: Position,
    pub format: Format,
    pub bytes: Bytes,
    pub summary: Arc<Summary>,
    /// When a broker stored it, in ms since 1970; 0 if none has noted that.
    pub stored_ms: u64,
    /// Of its first message, in an indexed topic.
    pub index: u64,
}

impl Entry {
    /// One of Pulsar's, of which no broker has noted anything.
    pub fn new(position: Position, bytes: Bytes, summary: Arc<Summary>) -> Entry {
        Entry { position, format: Format::Pulsar, bytes, summary, stored_ms: 0, index: 0 }
    }

    /// The index behind its last message.
    pub fn end_index(&self) -> u64 {
        self.index + u64::from(self.summary.num_messages)
    }

    /// When it was stored, or else published by its producer's clock, in ms since 1970.
    pub fn time_ms(&self) -> u64 {
        if self.stored_ms > 0 { self.stored_ms } else { self.summary.publish_time }
    }
}

/// Looks at a stored entry. One that cannot be understood is passed over like a marker: it was accepted by another
/// broker, and must not stop the topic.
pub fn parse(position: Position, stored: Bytes) -> Entry {
    let parsed = headers_and_payload(&stored).ok().and_then(|bytes| {
        let summary = Arc::new(summarize_entry(&bytes).ok()?);
        if bytes.len() == stored.len() {
            return Some(Entry::new(position, with_checksum(bytes), summary));
        }
        let stamp = Stamp::of(&stored).unwrap_or_default();
        let (stored_ms, index) = (stamp.stored_ms, stamp.first_index(summary.num_messages).unwrap_or(0));
        let (format, bytes) = match split(&stored).ok().filter(conversion::is_kafka) {
            Some(parts) => (Format::Kafka, parts.payload),
            None => (Format::Pulsar, with_checksum(bytes)),
        };
        Some(Entry { position, format, bytes, summary, stored_ms, index })
    });
    parsed.unwrap_or_else(|| {
        tracing::error!(%position, "stored entry has no readable metadata; it is skipped");
        let summary = Summary { num_messages: 1, marker_type: Some(-1), ..Summary::default() };
        Entry::new(position, Bytes::new(), Arc::new(summary))
    })
}

/// What goes out to consumers: some clients insist on the checksum, which very old producers do not send.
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
