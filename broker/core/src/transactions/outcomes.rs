//! Remembers the outcomes of completed transactions in two bits each, so that a client that repeats its commit
//! learns the truth. No IO.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes};
use magnetar_broker_topic::transactions::Outcome;

use super::records::{Key, Verdict};
use crate::coordinator::{Outbox, UnknownRecord};

/// Minimum time for which an outcome is remembered.
pub(super) const RETENTION_MS: u64 = 60 * 60 * 1_000;

/// Number of consecutive transactions whose outcomes share a record.
const BLOCK_TRANSACTIONS: u64 = 1_024;
const BLOCK_BYTES: usize = BLOCK_TRANSACTIONS as usize / 4;

const COMMITTED: u8 = 1;
const ABORTED_BY_CLIENT: u8 = 2;
const ABORTED_BY_FORCE: u8 = 3;

#[derive(Default)]
pub(super) struct Outcomes {
    blocks: BTreeMap<u64, Block>,
    unsaved: BTreeSet<u64>,
}

struct Block {
    changed_ms: u64,
    bits: [u8; BLOCK_BYTES],
}

/// Returns the block of a transaction, its byte in the block, and the shift of its bits in that byte.
fn place(number: u64) -> (u64, usize, u64) {
    (number / BLOCK_TRANSACTIONS, (number % BLOCK_TRANSACTIONS / 4) as usize, number % 4 * 2)
}

impl Outcomes {
    pub(super) fn get(&self, number: u64) -> Option<Verdict> {
        let (block, byte, shift) = place(number);
        match self.blocks.get(&block)?.bits[byte] >> shift & 0b11 {
            COMMITTED => Some(Verdict { outcome: Outcome::Committed, by_client: true }),
            ABORTED_BY_CLIENT => Some(Verdict { outcome: Outcome::Aborted, by_client: true }),
            ABORTED_BY_FORCE => Some(Verdict::FORCED_ABORT),
            _ => None,
        }
    }

    pub(super) fn set(&mut self, number: u64, verdict: Verdict, now_ms: u64) {
        assert!(self.get(number).is_none_or(|known| known == verdict), "a transaction has only one outcome");
        let bits = match verdict.outcome {
            Outcome::Committed => COMMITTED,
            Outcome::Aborted if verdict.by_client => ABORTED_BY_CLIENT,
            Outcome::Aborted => ABORTED_BY_FORCE,
        };
        let (block, byte, shift) = place(number);
        self.unsaved.insert(block);
        let block = self.blocks.entry(block).or_insert(Block { changed_ms: now_ms, bits: [0; BLOCK_BYTES] });
        block.changed_ms = now_ms;
        block.bits[byte] |= bits << shift;
    }

    pub(super) fn save(&mut self, out: &mut Outbox) {
        for number in std::mem::take(&mut self.unsaved) {
            let block = &self.blocks[&number];
            let mut value = Vec::with_capacity(size_of::<Block>());
            value.put_u64(block.changed_ms);
            value.put_slice(&block.bits);
            Key::Outcomes(number).put_bytes(value.into(), out);
        }
    }

    pub(super) fn restore(&mut self, block: u64, value: Option<Bytes>) -> Result<(), UnknownRecord> {
        self.blocks.remove(&block);
        let Some(mut value) = value else { return Ok(()) };
        let changed_ms = value.try_get_u64().map_err(|_| UnknownRecord)?;
        self.blocks
            .insert(block, Block { changed_ms, bits: value[..].try_into().map_err(|_| UnknownRecord)? });
        Ok(())
    }

    pub(super) fn expire(&mut self, out: &mut Outbox) {
        let now_ms = out.now_ms;
        for (number, _) in self.blocks.extract_if(.., |_, block| block.changed_ms + RETENTION_MS <= now_ms) {
            self.unsaved.remove(&number);
            Key::Outcomes(number).delete(out);
        }
    }
}
