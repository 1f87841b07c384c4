//! Notices that one payload is appended to many ledgers, as in a fanout, so that its checksum is computed only once.
//!
//! A payload is recognised by its address and length. That is sound because the payload is kept alive meanwhile. Only the
//! writers that are sending it keep it alive, so an idle client holds no memory.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use magnetar_proto_base::checksum::Crc32cSuffix;
use parking_lot::Mutex;

/// Minimum size of a payload that is remembered. The checksum of a smaller one costs little more than remembering it.
const PAYLOAD_BYTES_MIN: usize = 16 << 10;

/// The large payload that any of a client's ledgers has sent last.
#[derive(Default)]
pub(crate) struct LastPayload(Mutex<Weak<SentPayload>>);

pub(crate) struct SentPayload {
    bytes: Bytes,
    checksum: OnceLock<Crc32cSuffix>,
}

impl LastPayload {
    /// Returns the payload's checksum if it has just been sent already. The writer must keep `sent` until the entry is
    /// confirmed.
    pub(crate) fn note(&self, payload: &Bytes, sent: &mut Option<Arc<SentPayload>>) -> Option<Crc32cSuffix> {
        if payload.len() < PAYLOAD_BYTES_MIN {
            *sent = None;
            return None;
        }
        let mut last = self.0.lock();
        let Some(same) = last.upgrade().filter(|last| std::ptr::eq(&last.bytes[..], &payload[..])) else {
            let first = Arc::new(SentPayload { bytes: payload.clone(), checksum: OnceLock::new() });
            *last = Arc::downgrade(&first);
            *sent = Some(first);
            return None;
        };
        drop(last);
        let checksum = *same.checksum.get_or_init(|| Crc32cSuffix::of(payload));
        *sent = Some(same);
        Some(checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checksum_is_reused_only_for_the_same_memory_while_it_is_being_sent() {
        let last = LastPayload::default();
        let payload = Bytes::from(vec![7; 2 * PAYLOAD_BYTES_MIN]);
        let mut sent = None;
        assert_eq!(last.note(&payload, &mut sent), None);
        assert_eq!(last.note(&payload.clone(), &mut None), Some(Crc32cSuffix::of(&payload)));
        assert_eq!(last.note(&payload.slice(..PAYLOAD_BYTES_MIN), &mut sent), None);
        drop(sent);
        assert!(payload.is_unique());
    }
}
