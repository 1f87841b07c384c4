//! Remembers which parts of a queue's backlog must be read, and when, to find the messages that expire behind its head.
//!
//! The log is divided into blocks, and a block with expiring messages keeps only the earliest of their times. A round reads
//! the blocks that are due. The caller removes their expired messages, and notes the others again.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use magnetar_proto_base::ids::{LedgerId, Position};

/// Number of blocks beyond which their length is doubled, until each is a whole ledger.
const BLOCKS_MAX: usize = 1_024;
/// The range of the binary logarithm of a block's length in entries.
const BLOCK_BITS_MIN: u32 = 8;
const BLOCK_BITS_MAX: u32 = 32;
const BLOCK_BYTES: usize = 128;
/// Minimum pause between two rounds.
const PAUSE_MS_MIN: u64 = 5_000;
/// Number of bytes that a round reads in vain for each further millisecond of the pause after it. This is 4 MiB a second.
const WASTED_BYTES_PER_MS: u64 = 4 << 10;

/// The range from the first to the last expiring entry of a block, and the earliest of their times in ms since 1970.
#[derive(Clone, Copy, Debug)]
struct Block {
    first: Position,
    last: Position,
    due_ms: u64,
}

/// Every unacknowledged entry that expires is in a block, in the round, or not before `unseen_from`.
#[derive(Debug)]
pub struct Expiries {
    blocks: BTreeMap<(LedgerId, u64), Block>,
    block_bits: u32,
    /// A time before which no block is due.
    due_ms: u64,
    /// The blocks that the current round has yet to read, in the order of the log.
    round: VecDeque<Block>,
    wasted_bytes: u64,
    paused_until_ms: u64,
    unseen_from: Position,
}

impl Expiries {
    /// Creates the state of a backlog in which no entry before `unseen_from` expires.
    pub fn new(unseen_from: Position) -> Expiries {
        Expiries {
            blocks: BTreeMap::new(),
            block_bits: BLOCK_BITS_MIN,
            due_ms: u64::MAX,
            round: VecDeque::new(),
            wasted_bytes: 0,
            paused_until_ms: 0,
            unseen_from,
        }
    }

    /// Has an entry read again at this time, or in the first round after it.
    pub fn note(&mut self, position: Position, due_ms: u64) {
        if self.blocks.is_empty() {
            self.block_bits = BLOCK_BITS_MIN;
        }
        self.due_ms = self.due_ms.min(due_ms);
        self.merge(Block { first: position, last: position, due_ms });
        while self.blocks.len() > BLOCKS_MAX && self.block_bits < BLOCK_BITS_MAX {
            self.block_bits += 1;
            for block in std::mem::take(&mut self.blocks).into_values() {
                self.merge(block);
            }
        }
    }

    fn merge(&mut self, added: Block) {
        let key = (added.first.ledger_id, added.first.entry_id.0 >> self.block_bits);
        let block = self.blocks.entry(key).or_insert(added);
        block.first = block.first.min(added.first);
        block.last = block.last.max(added.last);
        block.due_ms = block.due_ms.min(added.due_ms);
    }

    /// Records that the caller has noted every expiring entry before `next`.
    pub fn skip_seen(&mut self, next: Position) {
        self.unseen_from = self.unseen_from.max(next);
    }

    /// Forgets the entries before `first`, which are all acknowledged.
    pub fn forget_before(&mut self, first: Position) {
        self.skip_seen(first);
        while self.blocks.first_key_value().is_some_and(|(_, block)| block.last < first) {
            self.blocks.pop_first();
        }
        while self.round.pop_front_if(|block| block.last < first).is_some() {}
    }

    /// Returns the range whose start must be read now. The entries up to `last_unseen` are read once, if that is given.
    pub fn next_read(
        &mut self,
        now_ms: u64,
        last_unseen: Option<Position>,
        is_acked: impl Fn(Position) -> bool,
    ) -> Option<RangeInclusive<Position>> {
        if self.round.is_empty() && self.next_round_ms().is_some_and(|at_ms| at_ms <= now_ms) {
            self.begin_round(now_ms);
        }
        while let Some(block) = self.round.front_mut() {
            while block.first <= block.last && is_acked(block.first) {
                block.first = after(block.first);
            }
            if block.first <= block.last {
                return Some(block.first..=block.last);
            }
            self.round.pop_front();
        }
        last_unseen.filter(|last| self.unseen_from <= *last).map(|last| self.unseen_from..=last)
    }

    fn begin_round(&mut self, now_ms: u64) {
        let due = self.blocks.extract_if(.., |_, block| block.due_ms <= now_ms);
        self.round = due.map(|(_, block)| block).collect();
        self.due_ms = self.blocks.values().map(|block| block.due_ms).min().unwrap_or(u64::MAX);
        self.wasted_bytes = 0;
        self.paused_until_ms = now_ms + PAUSE_MS_MIN;
    }

    /// Records that each expiring entry of a range was removed or noted. `kept_bytes` is the size of the entries that stay.
    pub fn on_read(&mut self, read: RangeInclusive<Position>, kept_bytes: usize, now_ms: u64) {
        let next = after(*read.end());
        if read.contains(&self.unseen_from) {
            self.unseen_from = next;
        }
        if let Some(block) = self.round.front_mut().filter(|block| read.contains(&block.first)) {
            block.first = next;
            self.wasted_bytes += kept_bytes as u64;
            self.paused_until_ms = now_ms + PAUSE_MS_MIN + self.wasted_bytes / WASTED_BYTES_PER_MS;
        }
        self.round.pop_front_if(|block| block.first > block.last);
    }

    /// Returns the time at which the next round may be due, in ms since 1970.
    pub fn next_round_ms(&self) -> Option<u64> {
        (!self.blocks.is_empty()).then_some(self.due_ms.max(self.paused_until_ms))
    }

    /// Returns a position before which no unacknowledged entry expires.
    pub fn first_position(&self) -> Position {
        let firsts = self.blocks.values().next().into_iter().chain(self.round.front());
        firsts.map(|block| block.first).fold(self.unseen_from, Ord::min)
    }

    pub fn memory_bytes(&self) -> usize {
        BLOCK_BYTES * (self.blocks.len() + self.round.len())
    }
}

fn after(position: Position) -> Position {
    Position { entry_id: position.entry_id.next(), ..position }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_base::ids::EntryId;
    use proptest::prelude::*;

    use super::*;

    fn at(number: u64) -> Position {
        Position::new(LedgerId(number / 10_000), EntryId(number % 10_000))
    }

    /// The unacknowledged entries, each with its time if it expires.
    type Backlog = BTreeMap<Position, Option<u64>>;

    /// Does all reads that are due, three entries at a time. Returns the number of entries that were read.
    fn sweep(expiries: &mut Expiries, backlog: &mut Backlog, now_ms: u64, entry_bytes: usize) -> usize {
        let last = backlog.keys().next_back().copied();
        let mut count = 0;
        while let Some(range) = expiries.next_read(now_ms, last, |position| !backlog.contains_key(&position))
        {
            let read =
                Vec::from_iter(backlog.range(range.clone()).take(3).map(|(position, ms)| (*position, *ms)));
            let before = backlog.len();
            for (position, expires_ms) in &read {
                match *expires_ms {
                    Some(at_ms) if at_ms <= now_ms => _ = backlog.remove(position),
                    Some(at_ms) => expiries.note(*position, at_ms),
                    None => {}
                }
            }
            let through = read.last().map_or(*range.end(), |(position, _)| *position);
            let kept = read.len() - (before - backlog.len());
            expiries.on_read(*range.start()..=through, kept * entry_bytes, now_ms);
            count += read.len();
        }
        count
    }

    #[test]
    fn a_backlog_without_expiry_is_read_once_and_needs_no_memory_or_timer() {
        let mut backlog = Backlog::from_iter((0..100).map(|number| (at(number), None)));
        let mut expiries = Expiries::new(at(0));
        assert_eq!([0, 1_000_000].map(|now_ms| sweep(&mut expiries, &mut backlog, now_ms, 1)), [100, 0]);
        assert_eq!((expiries.next_round_ms(), expiries.memory_bytes()), (None, 0));
        assert_eq!(sweep(&mut Expiries::new(expiries.first_position()), &mut backlog, 0, 1), 0);
    }

    #[test]
    fn a_round_reads_only_the_due_blocks_and_pauses_for_what_it_has_read_in_vain() {
        let expires_ms = |number| if number == 300 { 10 } else { 1_000_000 };
        let mut backlog = Backlog::from_iter((0..1_000).map(|number| (at(number), Some(expires_ms(number)))));
        let mut expiries = Expiries::new(at(0));
        assert_eq!([0, 10].map(|now_ms| sweep(&mut expiries, &mut backlog, now_ms, 4 << 20)), [1_000, 256]);
        assert_eq!((backlog.len(), expiries.paused_until_ms), (999, 10 + PAUSE_MS_MIN + 255 * 1_024));
    }

    #[test]
    fn a_deep_backlog_has_a_bounded_number_of_blocks_that_cover_it() {
        let mut backlog = Backlog::from_iter((0..4_000).map(|number| (at(number * 250), Some(number + 1))));
        let mut expiries = Expiries::new(at(0));
        sweep(&mut expiries, &mut backlog, 0, 1);
        assert!(expiries.memory_bytes() <= BLOCKS_MAX * BLOCK_BYTES);
        sweep(&mut expiries, &mut backlog, 3_000, 1);
        assert_eq!(backlog.len(), 1_000);
    }

    proptest! {
        #[test]
        fn no_message_outlives_its_time_by_more_than_one_pause(
            steps in prop::collection::vec((0..8_u8, 1..200_u64, prop::option::of(0..20_000_u64)), 0..100),
        ) {
            let mut backlog = Backlog::new();
            let mut expiries = Expiries::new(at(0));
            let mut now_ms = 0;
            let mut end = 0;
            for (step, number, ms) in steps {
                match step {
                    0 => _ = backlog.pop_first(),
                    1 => expiries = Expiries::new(expiries.first_position()),
                    2 | 3 => now_ms += ms.unwrap_or(1),
                    _ => {
                        end += number;
                        backlog.insert(at(end), ms.map(|ttl_ms| now_ms + ttl_ms));
                    }
                }
                expiries.forget_before(backlog.keys().next().copied().unwrap_or(at(end)));
                sweep(&mut expiries, &mut backlog, now_ms, 1);
                for at_ms in backlog.values().flatten() {
                    let round_ms = expiries.next_round_ms().unwrap_or(u64::MAX);
                    prop_assert!(now_ms < round_ms && round_ms <= at_ms + PAUSE_MS_MIN);
                }
            }
        }
    }
}
