//! Encodes and decodes the stamp that the broker prepends to each entry of an indexed topic. A stamp is
//! Pulsar's `BrokerEntryMetadata` with additional Magnetar fields, which Pulsar ignores.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::entry::{MAGIC_BROKER_METADATA, take_broker_metadata};

/// The broker entry metadata of an indexed topic's entry. Times are in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Message)]
pub struct Stamp {
    /// The time at which the broker stored the entry.
    #[prost(uint64, tag = "1")]
    pub stored_ms: u64,
    /// The index (the Kafka offset) of the entry's last message.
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

    /// Appends the stamp to `out`, preceded by its magic number and its length.
    pub fn write(&self, out: &mut BytesMut) {
        out.put_u16(MAGIC_BROKER_METADATA);
        out.put_u32(self.encoded_len() as u32);
        self.encode_raw(out);
    }
}
