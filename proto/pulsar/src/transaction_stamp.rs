//! Encodes and decodes the part of a stamp that assigns an entry to a transaction. Its fields follow those of
//! [`Stamp`] in the same protobuf message, and Pulsar ignores them.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use crate::entry::{MAGIC_BROKER_METADATA, take_broker_metadata};
use crate::stamp::Stamp;

/// The transaction of a stored entry. Only a broker writes this stamp.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct TransactionStamp {
    /// The number of the transaction's coordinator.
    #[prost(uint64, required, tag = "1")]
    pub coordinator: u64,
    /// The transaction's number at its coordinator.
    #[prost(uint64, required, tag = "2")]
    pub number: u64,
    /// Whether the transaction was committed. It is set only in the marker that ends the transaction.
    #[prost(bool, optional, tag = "3")]
    pub is_committed: Option<bool>,
}

#[derive(Message)]
struct Extension {
    #[prost(message, optional, tag = "1004")]
    transaction: Option<TransactionStamp>,
}

impl TransactionStamp {
    /// Decodes the transaction of a stored entry. Returns `None` if the entry has none.
    pub fn of(stored: &Bytes) -> Option<TransactionStamp> {
        Extension::decode(take_broker_metadata(&mut stored.clone()).ok()??).ok()?.transaction
    }

    /// Appends `stamp` to `out` like [`Stamp::write`], together with this transaction.
    pub fn write_with(self, stamp: &Stamp, out: &mut BytesMut) {
        let extension = Extension { transaction: Some(self) };
        out.put_u16(MAGIC_BROKER_METADATA);
        out.put_u32((stamp.encoded_len() + extension.encoded_len()) as u32);
        stamp.encode_raw(out);
        extension.encode_raw(out);
    }
}
