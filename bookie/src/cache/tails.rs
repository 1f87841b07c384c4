//! Finds the entries of different ledgers that end with the same bytes.
//!
//! A checksum of the last bytes selects one recent entry, and only a comparison of all bytes makes a tail shared. The
//! first entry with a tail is stored whole, because nothing is known about the later ones when it arrives.

use std::sync::Arc;

use bytes::Bytes;
use magnetar_common::collections::HashMap;
use magnetar_common::sizes::ORDINARY_FRAME_BYTES_MAX;
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_base::ids::LedgerId;

use crate::body::{Body, Tail, TailId};

/// Minimum size of a tail. A tail costs its readers another disk read, which is at least one block.
const TAIL_BYTES_MIN: usize = 4 << 10;

/// Number of bytes at the end of an entry that select its candidate. With fewer, messages that have a constant trailer would
/// displace each other.
const FINGERPRINT_BYTES: usize = TAIL_BYTES_MIN;

/// Number of equal bytes that stay in the head. The headers of two entries may agree by chance where a third differs.
const MARGIN_BYTES: usize = 64;

/// The step in which the common end of two entries is measured.
const STEP_BYTES: usize = 32;

/// Maximum number of candidates. It exceeds the number of large messages that a publisher has in flight.
const CANDIDATES_MAX: usize = 4096;

/// The recent large entries of the active generation. Their memory is charged to that generation.
#[derive(Default)]
pub(super) struct TailFinder {
    candidates: HashMap<u32, Candidate>,
    /// Whether an entry of the active generation has a tail.
    has_found: bool,
    next_number: u64,
}

struct Candidate {
    /// The ledger of the last entry that ended like the candidate.
    ledger: LedgerId,
    bytes: Bytes,
    /// The tail that the candidate last had in common with another entry.
    tail: Option<Arc<Tail>>,
}

impl TailFinder {
    /// Splits an entry into its head and its tail, if a recent entry of another ledger ends with most of its bytes.
    pub(super) fn split(&mut self, ledger: LedgerId, bytes: Bytes) -> Body {
        // Entries are compared under the engine's lock, which must be held briefly.
        if bytes.len() > ORDINARY_FRAME_BYTES_MAX {
            return Body::from(bytes);
        }
        if bytes.len() < TAIL_BYTES_MIN {
            return Body::from(self.detach(bytes));
        }
        let fingerprint = crc32c(&bytes[bytes.len() - FINGERPRINT_BYTES..]);
        if let Some(candidate) = self.candidates.get_mut(&fingerprint)
            && candidate.ledger != ledger
            && let Some(tail) = candidate.common_tail(&bytes, &mut self.next_number)
        {
            self.has_found = true;
            candidate.ledger = ledger;
            let head = Bytes::copy_from_slice(&bytes[..bytes.len() - tail.bytes.len()]);
            return Body { head, tail: Some(tail) };
        }
        if self.candidates.len() >= CANDIDATES_MAX {
            self.candidates.clear();
        }
        let bytes = self.detach(bytes);
        self.candidates.insert(fingerprint, Candidate { ledger, bytes: bytes.clone(), tail: None });
        Body::from(bytes)
    }

    /// Forgets the entries of a generation that is about to be flushed.
    pub(super) fn clear(&mut self) {
        self.candidates.clear();
        self.has_found = false;
    }

    /// Copies an entry out of its receive buffer if that may hold repeated tails, whose memory is charged to nothing.
    fn detach(&self, bytes: Bytes) -> Bytes {
        if self.has_found { Bytes::copy_from_slice(&bytes) } else { bytes }
    }
}

impl Candidate {
    fn common_tail(&mut self, entry: &[u8], next_number: &mut u64) -> Option<Arc<Tail>> {
        if let Some(tail) = &self.tail
            && is_worth_sharing(tail.bytes.len(), entry.len())
            && entry.ends_with(&tail.bytes)
        {
            return Some(tail.clone());
        }
        let steps = self.bytes.rchunks_exact(STEP_BYTES).zip(entry.rchunks_exact(STEP_BYTES));
        let common_bytes = steps.take_while(|(own, other)| own == other).count() * STEP_BYTES;
        let tail_bytes = common_bytes.saturating_sub(MARGIN_BYTES);
        if !is_worth_sharing(tail_bytes, entry.len()) {
            return None;
        }
        *next_number += 1;
        let id = TailId::Received { number: *next_number };
        let bytes = Bytes::copy_from_slice(&entry[entry.len() - tail_bytes..]);
        self.tail = Some(Arc::new(Tail { id, bytes }));
        self.tail.clone()
    }
}

/// Returns whether a tail is most of an entry, and leaves the entry's ids in its head.
fn is_worth_sharing(tail_bytes: usize, entry_bytes: usize) -> bool {
    tail_bytes >= TAIL_BYTES_MIN.max(entry_bytes / 2) && tail_bytes + MARGIN_BYTES <= entry_bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::fanned_out;

    #[test]
    fn only_the_entries_of_different_ledgers_share_a_tail() {
        let mut finder = TailFinder::default();
        let mut tail_of = |ledger, entry| finder.split(LedgerId(ledger), fanned_out(ledger, entry, 7)).tail;
        assert_eq!(tail_of(1, 0), None);
        assert_eq!(tail_of(1, 1), None);
        let second = tail_of(2, 0).unwrap();
        assert!(Arc::ptr_eq(&second, &tail_of(3, 0).unwrap()));
        assert_eq!(tail_of(3, 1), None, "a ledger that repeats itself is no fanout");
    }

    #[test]
    fn messages_with_the_same_trailer_are_shared_while_several_are_in_flight() {
        let mut finder = TailFinder::default();
        let messages =
            [1u8, 2].map(|filling| Bytes::from([vec![filling; 3 * TAIL_BYTES_MIN], vec![0; 500]].concat()));
        for ledger in 0..3 {
            for message in &messages {
                assert_eq!(finder.split(LedgerId(ledger), message.clone()).tail.is_some(), ledger > 0);
            }
        }
    }

    #[test]
    fn the_candidates_are_bounded() {
        let mut finder = TailFinder::default();
        for number in 0..=CANDIDATES_MAX as u64 {
            finder.split(
                LedgerId(1),
                Bytes::from([&[0; TAIL_BYTES_MIN][..], &number.to_be_bytes()[..]].concat()),
            );
        }
        assert!(finder.candidates.len() <= CANDIDATES_MAX);
    }

    proptest! {
        #[test]
        fn entries_that_differ_in_any_one_byte_keep_their_own_bytes(
            changes in prop::collection::vec((0..3 * TAIL_BYTES_MIN, 0..200usize), 1..8),
        ) {
            let mut finder = TailFinder::default();
            for (ledger, (changed, longer_by)) in changes.into_iter().enumerate() {
                let mut bytes = vec![7u8; 3 * TAIL_BYTES_MIN + longer_by];
                bytes[changed] = 8;
                let body = finder.split(LedgerId(ledger as u64), Bytes::from(bytes.clone()));
                prop_assert!(body.head.len() >= MARGIN_BYTES);
                prop_assert!(body.into_bytes() == bytes);
            }
        }
    }
}
