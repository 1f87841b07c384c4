//! Encodes and decodes the entries of a compacted ledger. The format is Pulsar's `RawMessage`: a message with
//! its original id in the topic.
//!
//! ```text
//! idSize u32 | MessageIdData | size u32 | headers and payload | compactedMs u64, optional
//! ```
//! Entries ascend by id. Only an entry with a tombstone has the last field, which Pulsar does not read.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::api::MessageIdData;
use prost::Message;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CompactedEntry {
    pub(super) position: Position,
    /// The headers and the payload, preceded by the broker's stamp if the entry has one.
    pub(super) bytes: Bytes,
    /// Time of the entry's first compaction, in ms since 1970.
    pub(super) compacted_ms: Option<u64>,
}

/// The reason why an entry of a compacted ledger cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecodeError {
    #[error("the entry ends in the middle of its {0}")]
    Truncated(&'static str),
    #[error("the entry's message id is malformed: {0}")]
    MessageId(#[from] prost::DecodeError),
}

/// Encodes an entry of a compacted ledger into a new buffer.
pub(super) fn encode(stored: &CompactedEntry, partition: Option<i32>) -> Bytes {
    let id = id(stored.position, partition);
    let headers_and_payload = &stored.bytes;
    let id_len = id.encoded_len();
    let mut out =
        BytesMut::with_capacity(2 * size_of::<u32>() + size_of::<u64>() + id_len + headers_and_payload.len());
    out.put_u32(id_len as u32);
    id.encode_raw(&mut out);
    out.put_u32(
        u32::try_from(headers_and_payload.len())
            .expect("an entry is limited by the frame size, which is far below 4 GiB"),
    );
    out.put_slice(headers_and_payload);
    if let Some(time) = stored.compacted_ms {
        out.put_u64(time);
    }
    out.freeze()
}

/// Returns the broker's stamp, which precedes the headers of a stored entry. The result is empty if there is
/// no stamp.
pub(super) fn stamp_of(stored: &Bytes) -> &[u8] {
    let rest =
        magnetar_proto_pulsar::entry::headers_and_payload(stored).map_or(stored.len(), |rest| rest.len());
    &stored[..stored.len() - rest]
}

/// Returns the message id of a position in Pulsar's format.
pub(super) fn id(position: Position, partition: Option<i32>) -> MessageIdData {
    MessageIdData {
        ledger_id: position.ledger_id.0,
        entry_id: position.entry_id.0,
        partition,
        ..Default::default()
    }
}

/// Decodes an entry of a compacted ledger without copying its headers and payload.
pub(super) fn decode(mut entry: Bytes) -> Result<CompactedEntry, DecodeError> {
    let id = take(&mut entry, "message id")?;
    let id = MessageIdData::decode(id)?;
    let position = Position::new(LedgerId(id.ledger_id), EntryId(id.entry_id));
    let bytes = take(&mut entry, "message")?;
    Ok(CompactedEntry { position, bytes, compacted_ms: entry.try_get_u64().ok() })
}

fn take(entry: &mut Bytes, field: &'static str) -> Result<Bytes, DecodeError> {
    let len = entry.try_get_u32().map_err(|_| DecodeError::Truncated(field))? as usize;
    if len > entry.len() {
        return Err(DecodeError::Truncated(field));
    }
    Ok(entry.split_to(len))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_entry_has_the_bytes_that_pulsar_writes() {
        let position = Position::new(LedgerId(300), EntryId(7));
        let stored =
            CompactedEntry { position, bytes: Bytes::from_static(b"\x0e\x01abc"), compacted_ms: None };
        let encoded = encode(&stored, None);
        // The id encodes ledgerId (field 1) as 300 and entryId (field 2) as 7.
        assert_eq!(&encoded[..], b"\x00\x00\x00\x05\x08\xac\x02\x10\x07\x00\x00\x00\x05\x0e\x01abc");
        assert_eq!(decode(encoded), Ok(stored.clone()));
        let tombstone = CompactedEntry { compacted_ms: Some(5), ..stored };
        assert_eq!(decode(encode(&tombstone, Some(3))), Ok(tombstone));
    }

    proptest! {
        #[test]
        fn any_bytes_give_an_entry_or_an_error(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
            let _ = decode(bytes.into());
        }
    }
}
