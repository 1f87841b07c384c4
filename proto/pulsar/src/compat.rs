//! Keeps the items that release ec3e3f6 made public and that the product does not use.
//!
//! Only code written against that release uses this module, through re-exports at the released paths.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

use crate::api::BrokerEntryMetadata;
use crate::entry::MAGIC_BROKER_METADATA;
use crate::frame::Decoder;

/// Decodes the base64 in which clients send binary keys.
#[deprecated(note = "use `message::decode_base64`")]
pub mod base64 {
    /// Decodes standard base64 with padding. Returns `None` for any other text.
    pub fn decode(text: &[u8]) -> Option<bytes::Bytes> {
        crate::message::decode_base64(text)
    }
}

/// A command size limit for [`Decoder::with_max_command`] that is far above the size of ordinary commands.
#[deprecated(note = "limit the whole frame with `Decoder::new`")]
pub const MAX_COMMAND_SIZE: usize = 1024 * 1024;

impl Decoder {
    /// Returns a decoder that accepts only commands of up to `max_command` bytes.
    #[deprecated(note = "limit the whole frame with `Decoder::new`")]
    #[must_use]
    pub const fn with_max_command(self, max_command: usize) -> Self {
        Self { max_command, ..self }
    }
}

/// Encodes broker entry metadata, with its magic number and length, as the prefix of a stored entry.
#[deprecated(note = "the broker writes this prefix with the `stamp` module")]
pub fn broker_metadata_prefix(metadata: &BrokerEntryMetadata) -> Bytes {
    let mut prefix = BytesMut::new();
    prefix.put_u16(MAGIC_BROKER_METADATA);
    prefix.put_u32(metadata.encoded_len() as u32);
    metadata.encode_raw(&mut prefix);
    prefix.freeze()
}
