//! Detects sequential readers and decides how far to read ahead for them.
//!
//! Requests do not identify their reader, so a cursor tracks each sequence of consecutive reads. As the
//! sequence gets longer, the read size grows from [`WINDOW_MIN`] to [`WINDOW_MAX`], and several such windows
//! are read ahead. This module uses no clock and does no I/O. The read cache calls it while holding the cache
//! lock.

use std::collections::{HashMap, VecDeque};

use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::span::Span;
use crate::cache::POOLED_BYTES;

/// Initial read-ahead size, used after two consecutive reads.
const WINDOW_MIN: usize = 64 << 10;
/// Maximum size of one read. A disk reaches nearly its full bandwidth at this size.
const WINDOW_MAX: usize = POOLED_BYTES;
/// Maximum number of windows that are cached or being read ahead of one reader.
const WINDOWS_AHEAD: usize = 4;
/// Maximum number of read-ahead cursors per ledger.
const CURSORS_PER_LEDGER: usize = 4;
/// Number of cache lookups after which an unused cursor is considered abandoned.
const IDLE_MAX: u64 = 4096;
/// Maximum number of read-ahead cursors across all ledgers. Abandoned cursors are dropped first.
const CURSORS_MAX: usize = 1024;

/// The read-ahead state of one sequential reader. Invariant: `from <= next`.
#[derive(Debug)]
struct Cursor {
    /// The first entry of the span that was last returned to the reader.
    from: EntryId,
    /// The first entry after the last span that has been read, is being read or is planned.
    next: EntryId,
    /// Current size of one read, in bytes.
    window: usize,
    /// The first entry and the size of each span that starts after `from` and before `next`.
    ahead: VecDeque<(EntryId, usize)>,
    /// Whether a thread is determining the length of the span that starts at `next`.
    planning: bool,
    /// Whether read-ahead has stopped because entry `next` is not on disk or cannot be read.
    ended: bool,
    used: u64,
}

/// The read-ahead cursors of all sequential readers.
#[derive(Debug)]
pub(super) struct Readers {
    ledgers: HashMap<LedgerId, Vec<Cursor>>,
    cursors: usize,
    clock: u64,
    /// Maximum number of read-ahead bytes, summed over all readers.
    ahead_max: usize,
}

impl Readers {
    pub(super) fn new(ahead_max: usize) -> Self {
        Readers { ledgers: HashMap::new(), cursors: 0, clock: 0, ahead_max }
    }

    /// Returns whether a thread is determining the length of the span that starts at `entry`.
    pub(super) fn is_planning(&self, ledger: LedgerId, entry: EntryId) -> bool {
        let cursors = self.ledgers.get(&ledger).into_iter().flatten();
        cursors.into_iter().any(|cursor| cursor.planning && cursor.next == entry)
    }

    /// Records a cache miss for `entry` and returns how many bytes to read; 0 means only that entry.
    /// `next_requested` is true if the next entry has also been requested.
    pub(super) fn missed(&mut self, ledger: LedgerId, entry: EntryId, next_requested: bool) -> usize {
        self.clock += 1;
        let clock = self.clock;
        let max = WINDOW_MAX.min(self.ahead_max);
        // The read-ahead data was evicted before the reader used it, so halve the window.
        if let Some(cursor) =
            self.find(ledger, |c| c.from < entry && entry < c.next && c.window >= WINDOW_MIN && !c.planning)
        {
            cursor.window = (cursor.window / 2).max(WINDOW_MIN).min(max);
            cursor.from = entry;
            cursor.next = entry.next();
            cursor.used = clock;
            cursor.ended = false;
            cursor.ahead.clear();
            return cursor.window;
        }
        if let Some(cursor) = self.find(ledger, |cursor| cursor.next == entry) {
            cursor.window = (2 * cursor.window).clamp(WINDOW_MIN, WINDOW_MAX).min(max);
            cursor.from = entry;
            cursor.used = clock;
            cursor.ended = false;
            cursor.next = entry.next();
            cursor.ahead.clear();
            return cursor.window;
        }
        // A client that requests several consecutive entries usually goes on to request more.
        let window = if next_requested { (WINDOW_MAX / 2).min(max) } else { 0 };
        let cursor = Cursor {
            from: entry,
            next: entry.next(),
            window: window.max(WINDOW_MIN / 2),
            ahead: VecDeque::new(),
            planning: false,
            ended: false,
            used: clock,
        };
        self.add(ledger, cursor);
        window
    }

    /// Records the span that is read after a call to [`missed`](Self::missed).
    pub(super) fn read(&mut self, span: &Span) {
        let first = span.key.first;
        if let Some(cursor) = self.find(span.key.ledger, |cursor| cursor.from == first && !cursor.planning) {
            cursor.next = cursor.next.max(span.end());
        }
    }

    /// Records a cache hit for `entry` in `span`.
    pub(super) fn used(&mut self, span: &Span, entry: EntryId) {
        self.clock += 1;
        let clock = self.clock;
        let reads_here = |cursor: &Cursor| cursor.from <= entry && entry < cursor.next;
        // A reader steps back to an entry that did not fit its last response. A second cursor would halve its share.
        let is_just_ahead = |cursor: &Cursor| cursor.from == span.end();
        let has_own = self.find(span.key.ledger, reads_here).is_some();
        match self
            .find(span.key.ledger, |cursor| if has_own { reads_here(cursor) } else { is_just_ahead(cursor) })
        {
            Some(cursor) => {
                cursor.used = clock;
                while let Some((first, _)) = cursor.ahead.pop_front_if(|(first, _)| *first <= entry) {
                    cursor.from = first;
                }
            }
            // This reader has no cursor yet because it is following another reader through cached spans.
            None => {
                let from = span.key.first;
                let next = span.end();
                let window = span.memory.clamp(WINDOW_MIN, WINDOW_MAX).min(self.ahead_max);
                let ahead = VecDeque::new();
                let cursor = Cursor { from, next, window, ahead, planning: false, ended: false, used: clock };
                self.add(span.key.ledger, cursor);
            }
        }
    }

    /// Decides whether to read further ahead of the reader at `entry`, and returns the first entry and the
    /// number of bytes to read. The caller must report the outcome with [`planned`](Self::planned) or
    /// [`ended`](Self::ended).
    pub(super) fn plan(&mut self, ledger: LedgerId, entry: EntryId) -> Option<(EntryId, usize)> {
        let share = self.ahead_max / self.sequential_readers().max(1);
        let reads_here = |cursor: &Cursor| cursor.from <= entry && entry < cursor.next;
        let cursor = self.find(ledger, reads_here)?;
        // The span that the reader is in takes another half of a share. A power of two fills its pooled buffer.
        let window_max = 1 << (share / 2).clamp(WINDOW_MIN, WINDOW_MAX).ilog2();
        let window = (2 * cursor.window).min(window_max).min(share);
        let ahead: usize = cursor.ahead.iter().map(|(_, bytes)| bytes).sum();
        let enough = ahead >= WINDOWS_AHEAD * cursor.window || ahead + window > share;
        if cursor.planning || cursor.ended || cursor.window < WINDOW_MIN || window < WINDOW_MIN || enough {
            return None;
        }
        cursor.window = window;
        cursor.planning = true;
        Some((cursor.next, window))
    }

    /// Records the span that is read as a result of [`plan`](Self::plan).
    pub(super) fn planned(&mut self, span: &Span) {
        let first = span.key.first;
        if let Some(cursor) = self.find(span.key.ledger, |cursor| cursor.planning && cursor.next == first) {
            cursor.planning = false;
            cursor.ahead.push_back((first, span.memory));
            cursor.next = span.end();
        }
    }

    /// Records that nothing can be read ahead starting at `entry`.
    pub(super) fn ended(&mut self, ledger: LedgerId, entry: EntryId) {
        if let Some(cursor) = self.find(ledger, |cursor| cursor.planning && cursor.next == entry) {
            cursor.planning = false;
            cursor.ended = true;
        }
    }

    /// Returns the number of cursors that have recently read sequentially.
    fn sequential_readers(&self) -> usize {
        let idle = self.clock.saturating_sub(IDLE_MAX);
        let is_reading = |cursor: &&Cursor| cursor.used >= idle && !(cursor.ended && cursor.ahead.is_empty());
        self.ledgers
            .values()
            .flatten()
            .filter(|cursor| cursor.window >= WINDOW_MIN)
            .filter(is_reading)
            .count()
    }

    fn find(&mut self, ledger: LedgerId, wanted: impl Fn(&Cursor) -> bool) -> Option<&mut Cursor> {
        self.ledgers.get_mut(&ledger)?.iter_mut().find(|cursor| wanted(cursor))
    }

    fn add(&mut self, ledger: LedgerId, cursor: Cursor) {
        if self.cursors >= CURSORS_MAX {
            self.evict_idle_cursors();
        }
        let cursors = self.ledgers.entry(ledger).or_default();
        if cursors.len() < CURSORS_PER_LEDGER {
            cursors.push(cursor);
            self.cursors += 1;
        } else if let Some(oldest) = cursors.iter_mut().min_by_key(|cursor| cursor.used) {
            *oldest = cursor;
        }
    }

    fn evict_idle_cursors(&mut self) {
        let mut used = self.ledgers.values().flatten().map(|cursor| cursor.used).collect::<Vec<_>>();
        used.sort_unstable();
        // Evict at least half of the cursors, so that eviction runs rarely.
        let least = self.clock.saturating_sub(IDLE_MAX).max(used[used.len() / 2]);
        self.ledgers.retain(|_, cursors| {
            cursors.retain(|cursor| cursor.used > least);
            !cursors.is_empty()
        });
        self.cursors = self.ledgers.values().map(Vec::len).sum();
    }
}
