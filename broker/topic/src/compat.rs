//! Keeps items that release ec3e3f6 made public and that the product does not use under these names.
//!
//! Only code written against that release uses them. No other module may depend on this one.

use magnetar_proto::pulsar::api::MessageIdData;

use crate::StartPosition;
use crate::policies::entry_filters;

/// The property of a policy record that names its entry filters.
#[deprecated(note = "use `policies::POLICIES`")]
pub const ENTRY_FILTERS: &str = entry_filters::ENTRY_FILTERS;

/// Returns whether the value is a record of entry filters that names only built-in filters.
#[deprecated(note = "use `policies::POLICIES`")]
pub fn are_entry_filters(value: &serde_json::Value) -> bool {
    entry_filters::are_entry_filters(value)
}

impl StartPosition {
    /// Converts a message id of Pulsar's protocol. A chunked message starts at its first chunk.
    #[deprecated(note = "use `StartPosition::of_id`")]
    pub fn from_wire(id: &MessageIdData) -> StartPosition {
        let first = id.first_chunk_message_id.as_deref().unwrap_or(id);
        let ack_set = id.ack_set.iter().map(|word| word.cast_unsigned()).collect();
        Self::of_id(first.ledger_id.cast_signed(), first.entry_id.cast_signed(), ack_set)
    }
}
