//! Computes 128-bit digests of states. The hash is fast and deterministic, but not cryptographic.
//!
//! [`Slots`](magnetar_ledger::protocol::quorum::Slots) are the only values that hash as 128 bits, which
//! distinguishes them from everything else in a state machine. Per-slot information is kept apart from the
//! rest, so that slots can be permuted. See [`Views`].

use super::BOOKIES_MAX;
use std::hash::{Hash, Hasher};

/// The multipliers of the two hash lanes: odd constants with well-mixed bits.
const LANES: [u64; 2] = [0x9e37_79b9_7f4a_7c15, 0xd6e8_feb8_6659_fd93];

/// The hash of a state machine, split into per-slot bits and the rest. Equal machines have equal views.
/// Renaming slots only permutes `bits`, because a machine stores nothing about a slot except its membership
/// in sets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Views {
    /// The digest of everything except the slot sets. It determines the number of sets and the role of each.
    pub(super) rest: u128,
    /// The set memberships of each slot, with one bit per set in hashing order.
    pub(super) bits: [u64; BOOKIES_MAX],
}

impl Views {
    pub(super) fn of(value: &impl Hash) -> Self {
        let mut hasher = Lanes::new();
        value.hash(&mut hasher);
        assert!(hasher.sets <= u64::BITS, "more sets of slots than there are bits");
        Self { rest: hasher.digest(), bits: hasher.bits }
    }
}

/// The hasher that computes a digest and collects the slot sets.
pub(super) struct Lanes {
    lanes: [u64; 2],
    bits: [u64; BOOKIES_MAX],
    sets: u32,
}

impl Lanes {
    pub(super) fn new() -> Self {
        Self { lanes: [1, 2], bits: [0; BOOKIES_MAX], sets: 0 }
    }

    pub(super) fn add(&mut self, digest: u128) {
        self.write_u64(digest as u64);
        self.write_u64((digest >> 64) as u64);
    }

    pub(super) fn digest(&self) -> u128 {
        let [high, low] = self.lanes.map(|lane| fold(lane, LANES[0]));
        u128::from(high) << 64 | u128::from(low)
    }
}

/// Returns the digest of a single word.
pub(super) fn digest_of_word(word: u64) -> u128 {
    let mut lanes = Lanes::new();
    lanes.write_u64(word);
    lanes.digest()
}

fn fold(left: u64, right: u64) -> u64 {
    let product = u128::from(left) * u128::from(right);
    (product >> 64) as u64 ^ product as u64
}

impl Hasher for Lanes {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.write_u64(u64::from_le_bytes(word));
        }
    }

    fn write_u64(&mut self, word: u64) {
        for (lane, constant) in self.lanes.iter_mut().zip(LANES) {
            *lane = fold(*lane ^ word, constant).wrapping_add(word.rotate_left(32));
        }
    }

    /// Records a set of slots, which is the only kind of value that hashes as `u128`.
    fn write_u128(&mut self, set: u128) {
        self.sets += 1;
        for (slot, bits) in self.bits.iter_mut().enumerate() {
            *bits = *bits << 1 | (set >> slot & 1) as u64;
        }
    }

    fn write_u8(&mut self, word: u8) {
        self.write_u64(word.into());
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn write_isize(&mut self, word: isize) {
        self.write_u64(word as u64);
    }

    fn finish(&self) -> u64 {
        self.lanes[0] ^ self.lanes[1]
    }
}
