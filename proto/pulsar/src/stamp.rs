//! What the broker writes in front of each entry of an indexed topic: Pulsar's `BrokerEntryMetadata` with fields of our own,
//! which Pulsar passes over.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use super::entry::{MAGIC_BROKER_METADATA, take_broker_metadata};

/// Times are in ms since 1970.
#[derive(Clone, PartialEq, Message)]
pub struct Stamp {
    /// When the entry was stored.
    #[prost(uint64, tag = "1")]
    pub stored_ms: u64,
    /// Of the entry's last message.
    #[prost(uint64, optional, tag = "2")]
    pub index: Option<u64>,
    /// The latest time of any message in this ledger up to here. `None`: another broker than ours wrote the stamp.
    #[prost(uint64, optional, tag = "1001")]
    pub time_max_ms: Option<u64>,
    /// What is known of idempotent producers before this entry; mostly empty.
    #[prost(bytes = "bytes", tag = "1002")]
    pub snapshot: Bytes,
    /// So many messages before this entry's first one begins the entry with the newest snapshot. `None`: there is none.
    #[prost(uint64, optional, tag = "1003")]
    pub since_snapshot: Option<u64>,
}

impl Stamp {
    /// `None`: the entry has none that can be read.
    pub fn of(stored: &Bytes) -> Option<Stamp> {
        Stamp::decode(take_broker_metadata(&mut stored.clone()).ok()??).ok()
    }

    /// The index of the first of the entry's so many messages, if we have stamped it.
    pub fn first_index(&self, messages: u32) -> Option<u64> {
        self.time_max_ms.and(self.index)?.checked_add(1)?.checked_sub(messages.into())
    }

    /// Appends it with its magic and its length.
    pub fn write(&self, out: &mut BytesMut) {
        out.put_u16(MAGIC_BROKER_METADATA);
        out.put_u32(self.encoded_len() as u32);
        self.encode_raw(out);
    }
}
