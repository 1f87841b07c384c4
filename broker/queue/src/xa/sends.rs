//! Encodes the sends of a branch for its coordinator. No IO.
//!
//! The sends of one member are one Protocol Buffers message, which is cut into parts in base64. The parts of all members
//! together are again such a message.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use prost::Message;

use crate::definition::Queue;

/// Size of a part before base64. It fits into a request between brokers.
const PART_BYTES: usize = 192 << 10;

#[derive(Clone, PartialEq, Message)]
struct StoredSends {
    #[prost(message, repeated, tag = "1")]
    sends: Vec<StoredSend>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct StoredSend {
    /// The name of a queue, or the local name of a topic or of one partition.
    #[prost(string, tag = "1")]
    pub(super) target: String,
    #[prost(bool, tag = "2")]
    pub(super) is_queue: bool,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) entry: Bytes,
}

/// Returns the parts of a member's sends. There is at least one, which may be empty.
pub(super) fn encode(copies: &[(Bytes, Arc<Queue>)]) -> impl Iterator<Item = String> + use<> {
    let mut stored = StoredSends::default();
    for (entry, queue) in copies {
        let is_queue = queue.is_declared();
        let target = if is_queue { queue.name() } else { queue.topic.local() };
        stored.sends.push(StoredSend { target: target.to_owned(), is_queue, entry: entry.clone() });
    }
    let bytes = stored.encode_to_vec();
    let starts = (0..bytes.len().max(1)).step_by(PART_BYTES);
    starts.map(move |start| STANDARD.encode(&bytes[start..bytes.len().min(start + PART_BYTES)]))
}

/// Collects the parts of a branch in their order.
#[derive(Default)]
pub(super) struct Decoder(Vec<u8>);

impl Decoder {
    pub(super) fn add(&mut self, part: &str) -> Result<(), base64::DecodeError> {
        self.0.extend(STANDARD.decode(part)?);
        Ok(())
    }

    pub(super) fn finish(self) -> Result<Vec<StoredSend>, prost::DecodeError> {
        Ok(StoredSends::decode(Bytes::from(self.0))?.sends)
    }
}
