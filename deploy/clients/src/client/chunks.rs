//! Joins the chunks of large messages. No IO.
//!
//! Each consumer owns one [`Chunks`]. The chunks of an incomplete message stay unacknowledged.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use magnetar_proto_pulsar::api::MessageIdData;

use super::ClientError;
use super::entry::{Entry, unreadable};

/// Maximum memory for the incomplete messages of one consumer.
const PENDING_BYTES_MAX: usize = 256 << 20;
/// The memory that is charged for each chunk in addition to its payload and names.
const CHUNK_OVERHEAD_BYTES: usize = 256;

#[derive(Default)]
pub(super) struct Chunks {
    /// The incomplete messages, by producer name and uuid.
    pending: HashMap<(Vec<u8>, Vec<u8>), Incomplete>,
    bytes: usize,
}

#[derive(Default)]
struct Incomplete {
    ids: Vec<MessageIdData>,
    payload: BytesMut,
    next_chunk: i32,
    charged_bytes: usize,
}

impl Chunks {
    /// Returns the entry itself if it is no chunk, the whole message if it is the last chunk, and otherwise `None`.
    pub(super) fn join(&mut self, mut entry: Entry) -> Result<Option<Entry>, ClientError> {
        let Some(chunk) = entry.summary.chunk.take() else { return Ok(Some(entry)) };
        let key = (entry.summary.producer_name.to_vec(), chunk.uuid.to_vec());
        let charge = CHUNK_OVERHEAD_BYTES + key.0.len() + key.1.len() + entry.payload.len();
        let mut message = self.pending.remove(&key).unwrap_or_default();
        if chunk.id > message.next_chunk || !(0..chunk.total).contains(&chunk.id) {
            return Err(unreadable(&entry.id, "is a chunk of a message whose earlier chunks are missing"));
        }
        self.bytes += charge;
        message.charged_bytes += charge;
        if self.bytes > PENDING_BYTES_MAX {
            let reason =
                format!("is a chunk, and incomplete messages exceed {} MiB", PENDING_BYTES_MAX >> 20);
            return Err(unreadable(&entry.id, reason));
        }
        // A producer that reconnects may send chunks again. The copies are acknowledged with the message.
        if chunk.id == message.next_chunk {
            message.payload.extend_from_slice(&entry.payload);
            message.next_chunk += 1;
        }
        if message.next_chunk < chunk.total {
            message.ids.push(entry.id);
            self.pending.insert(key, message);
            return Ok(None);
        }
        self.bytes -= message.charged_bytes;
        entry.payload = Bytes::from(message.payload);
        entry.chunk_ids = message.ids;
        Ok(Some(entry))
    }

    /// Returns the number of messages whose last chunk has not arrived.
    pub(super) fn incomplete(&self) -> usize {
        self.pending.len()
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_pulsar::api::MessageMetadata;

    use super::super::entry::tests::delivery;
    use super::*;

    fn chunk(entry_id: u64, uuid: &str, number: i32, payload: &str) -> Entry {
        let metadata = MessageMetadata {
            uuid: Some(uuid.into()),
            chunk_id: Some(number),
            num_chunks_from_msg: Some(2),
            ..Default::default()
        };
        Entry::parse(delivery(entry_id, &metadata, payload.as_bytes())).unwrap()
    }

    #[test]
    fn interleaved_and_repeated_chunks_are_joined_and_a_gap_is_an_error() {
        let mut chunks = Chunks::default();
        for entry in [chunk(0, "a", 0, "he"), chunk(1, "b", 0, "wo"), chunk(2, "a", 0, "he")] {
            assert!(chunks.join(entry).unwrap().is_none());
        }
        let whole = chunks.join(chunk(3, "a", 1, "llo")).unwrap().unwrap();
        assert_eq!(whole.payload, "hello");
        let ack = whole.decode().unwrap().hand_over(1, |_| Ok::<_, ()>(())).ack;
        assert_eq!(ack.into_ids().iter().map(|id| id.entry_id).collect::<Vec<_>>(), [0, 2, 3]);
        assert_eq!(chunks.incomplete(), 1);
        assert!(chunks.join(chunk(4, "c", 1, "end")).is_err());
    }
}
