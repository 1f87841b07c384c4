//! Detects sequential reads of a ledger and holds the entries that were loaded ahead for them.

use magnetar_proto_base::ids::EntryId;
use std::collections::VecDeque;

/// The number of read positions that are remembered for one ledger.
const POSITIONS_MAX: usize = 4;

/// The positions at which recent reads of a ledger ended. `T` holds the entries that were read ahead from a
/// position.
#[derive(Debug)]
pub struct ReadAhead<T> {
    /// The tracked positions with their read-ahead entries, from least to most recently used.
    positions: VecDeque<(EntryId, Option<T>)>,
}

/// The result of [`ReadAhead::on_read`].
#[derive(Debug, PartialEq, Eq)]
pub enum Found<T> {
    /// The read continues an earlier one, and its entries were loaded ahead.
    Loaded(T),
    /// The read continues an earlier one, so loading ahead is worthwhile.
    Sequential,
    /// No recent read ended at this position.
    Random,
}

impl<T> Default for ReadAhead<T> {
    fn default() -> Self {
        Self { positions: VecDeque::new() }
    }
}

impl<T> ReadAhead<T> {
    /// Records a read that begins at `first`, and takes the entries that were loaded for it.
    pub fn on_read(&mut self, first: EntryId) -> Found<T> {
        let index = self.positions.iter().position(|(next, _)| *next == first);
        match index.and_then(|index| self.positions.remove(index)) {
            Some((_, Some(loaded))) => Found::Loaded(loaded),
            Some((_, None)) => Found::Sequential,
            None => Found::Random,
        }
    }

    /// Records a read that ended before `next`, with the entries that are being loaded from there.
    pub fn on_end(&mut self, next: EntryId, loaded: Option<T>) {
        // Two readers at one position share what either of them has loaded.
        let earlier = match self.on_read(next) {
            Found::Loaded(earlier) => Some(earlier),
            Found::Sequential | Found::Random => None,
        };
        self.positions.push_back((next, loaded.or(earlier)));
        if self.positions.len() > POSITIONS_MAX {
            self.positions.pop_front();
        }
    }

    /// Drops the entries that were loaded for `next` if `is` returns true for them.
    pub fn forget(&mut self, next: EntryId, is: impl Fn(&T) -> bool) {
        if let Some((_, loaded)) = self.positions.iter_mut().find(|(position, _)| *position == next) {
            loaded.take_if(|loaded| is(loaded));
        }
    }
}
