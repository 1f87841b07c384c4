//! Encodes and decodes the stamp that the broker prepends to each entry. A stamp is Pulsar's `BrokerEntryMetadata`
//! with additional Magnetar fields, which Pulsar and earlier releases ignore.

use std::ops::{Add, Sub};

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::entry::{MAGIC_BROKER_METADATA, take_broker_metadata};
use super::message::Summary;

/// The contents of some entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Number of messages that a consumer receives. A chunked message counts with its last chunk.
    pub messages: u64,
    /// Number of offsets that markers and the other chunks take up.
    pub others: u64,
}

impl Count {
    /// Returns the contents of one entry.
    pub fn of(summary: &Summary) -> Count {
        let offsets = u64::from(summary.num_messages);
        let is_continued =
            summary.chunk.as_ref().is_some_and(|chunk| chunk.id < chunk.total.saturating_sub(1));
        if summary.marker_type.is_some() || is_continued {
            Count { messages: 0, others: offsets }
        } else {
            Count { messages: offsets, others: 0 }
        }
    }

    /// Returns the number of offsets that the entries take up in an indexed topic.
    pub fn offsets(self) -> u64 {
        self.messages.saturating_add(self.others)
    }
}

impl Add for Count {
    type Output = Count;

    fn add(self, other: Count) -> Count {
        Count {
            messages: self.messages.saturating_add(other.messages),
            others: self.others.saturating_add(other.others),
        }
    }
}

impl Sub for Count {
    type Output = Count;

    fn sub(self, other: Count) -> Count {
        Count {
            messages: self.messages.saturating_sub(other.messages),
            others: self.others.saturating_sub(other.others),
        }
    }
}

/// The broker entry metadata of an entry. Times are in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Message)]
pub struct Stamp {
    /// The time at which the broker stored the entry.
    #[prost(uint64, tag = "1")]
    pub stored_ms: u64,
    /// The index (the Kafka offset) of the entry's last message, if the topic was indexed at the time.
    #[prost(uint64, optional, tag = "2")]
    pub index: Option<u64>,
    /// The highest timestamp of any message in this ledger up to and including this entry. `None` if a broker
    /// other than Magnetar wrote the stamp.
    #[prost(uint64, optional, tag = "1001")]
    pub time_max_ms: Option<u64>,
    /// A snapshot of the idempotent producers' state before this entry. It is empty in most entries.
    #[prost(bytes = "bytes", tag = "1002")]
    pub snapshot: Bytes,
    /// Number of messages from the start of the latest entry with a producer snapshot to the start of this
    /// entry. `None` if there is no snapshot.
    #[prost(uint64, optional, tag = "1003")]
    pub since_snapshot: Option<u64>,
    /// The [`Count::messages`] of this ledger up to and including this entry. Releases up to 0.3.0 do not write it. The
    /// count starts anew in each ledger, so it does not depend on ledgers that have not been counted.
    #[prost(uint64, optional, tag = "1005")]
    pub messages: Option<u64>,
    /// The [`Count::others`] of the same entries.
    #[prost(uint64, tag = "1006")]
    pub others: u64,
}

impl Stamp {
    /// Decodes the stamp of a stored entry. Returns `None` if the stamp is missing or malformed.
    pub fn of(stored: &Bytes) -> Option<Stamp> {
        Stamp::decode(take_broker_metadata(&mut stored.clone()).ok()??).ok()
    }

    /// Returns the index of the entry's first message, given the number of messages in the entry. Returns
    /// `None` if Magnetar did not write the stamp.
    pub fn first_index(&self, messages: u32) -> Option<u64> {
        self.time_max_ms.and(self.index)?.checked_add(1)?.checked_sub(messages.into())
    }

    /// Returns the contents of the ledger up to and including this entry, if the stamp has them.
    pub fn count(&self) -> Option<Count> {
        Some(Count { messages: self.messages?, others: self.others })
    }

    /// Returns the index of the entry's last message, given the index of its ledger's first message.
    pub fn index_from(&self, first_of_ledger: u64) -> Option<u64> {
        first_of_ledger.checked_add(self.count()?.offsets())?.checked_sub(1)
    }

    /// Appends the stamp to `out`, preceded by its magic number and its length.
    pub fn write(&self, out: &mut BytesMut) {
        let length = self.encoded_len();
        let start = out.len();
        out.resize(start + size_of::<u16>() + size_of::<u32>() + length, 0);
        // Protobuf is written byte by byte, which is inlined for a slice but is a call for each byte of a `BytesMut`.
        let mut rest = &mut out[start..];
        rest.put_u16(MAGIC_BROKER_METADATA);
        rest.put_u32(length as u32);
        self.encode_raw(&mut rest);
    }
}
