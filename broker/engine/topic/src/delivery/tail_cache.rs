//! Caches the newest entries of a topic, so that consumers that keep up never cause a read from bookies.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use magnetar_broker_message::Entry;
use magnetar_common::collections::release_spare;
use magnetar_proto_base::ids::Position;

use super::footprint::{self, cost};
use crate::accounts::Accounts;
use crate::converter::Converters;

/// Minimum number of adjacent preceding entries for a small entry to stay in its receive buffer instead of
/// being copied. They must also total `NEIGHBOURS_BYTES`.
const NEIGHBOURS: u32 = 8;
const NEIGHBOURS_BYTES: usize = 4 * 1024;

/// Time after which an entry is copied out of its receive buffer, counted from when [`TailCache::tidy`] first
/// sees it.
const BORROWED_MAX: Duration = Duration::from_secs(5);

/// Maximum size of a small entry. Such an entry is cheap to copy, and could keep a much larger buffer alive.
const SMALL_BYTES: usize = 2 * 1024;

/// Returns the cutoff time, in ms since 1970, before which an entry is older than `age` at `unix_ms`.
pub(crate) fn expired_before_ms(age: Duration, unix_ms: u64) -> u64 {
    unix_ms.saturating_sub(u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
}

/// Maximum bytes of acknowledged entries that stay cached, for readers that start slightly before the end.
const ACKNOWLEDGED_BYTES_MAX: usize = 256 * 1024;

/// Maximum bytes that stay cached while no consumer is connected. A broker can have many thousands of such topics.
const UNATTENDED_BYTES_MAX: usize = 32 * 1024;

/// Cache size that is guaranteed to a topic until it has dispatched its new entries, however many other topics there are.
const SHARE_BYTES: usize = 64 * 1024;

/// Cache size that is guaranteed from then until the next [`TailCache::tidy`]. The topic's own charge covers it.
const RESTING_BYTES: usize = 2 * 1024;

/// Cache size from which the charged amount may be off by 1/32.
const EXACT_CHARGE_BYTES_MAX: usize = 2 * SHARE_BYTES;

/// A memory budget that all topics of a broker share, either for their tail caches and runs or for their
/// reads from bookies.
#[derive(Debug)]
pub struct TailBudget {
    used: AtomicUsize,
    max: usize,
    converters: OnceLock<Converters>,
}

impl TailBudget {
    /// Creates a budget of `max` bytes.
    pub fn new(max: usize) -> Self {
        TailBudget { used: AtomicUsize::new(0), max, converters: OnceLock::new() }
    }

    /// Returns the converters of the topics that share this budget for their reads. They charge their entries to `accounts`.
    pub(crate) fn converters(&self, accounts: &Accounts) -> &Converters {
        self.converters.get_or_init(|| Converters::new(accounts.clone()))
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.max
    }

    /// Returns whether more than three quarters of the budget are used. The last quarter is reserved for the
    /// topics' guaranteed shares.
    pub(super) fn is_scarce(&self) -> bool {
        self.used.load(Ordering::Relaxed) > self.max - self.max / 4
    }

    /// Returns the bytes that can be taken before the budget [is scarce](Self::is_scarce).
    pub(super) fn spare(&self) -> usize {
        (self.max - self.max / 4).saturating_sub(self.used.load(Ordering::Relaxed))
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(super) fn take(&self, bytes: usize) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn give_back(&self, bytes: usize) {
        self.used.fetch_sub(bytes, Ordering::Relaxed);
    }
}

/// A topic's newest durable entries, in order of position and without gaps. A per-topic limit and the
/// broker's budget bound its size.
#[derive(Debug)]
pub(crate) struct TailCache {
    entries: VecDeque<Entry>,
    /// The positions of the entries that are still slices of a receive buffer, in order.
    borrowed: VecDeque<Position>,
    /// The time at which the borrowed entries up to this position are copied out of their receive buffers.
    next_tidying: Option<(Duration, Position)>,
    /// The memory address at which the newest entry ended in its receive buffer.
    newest_end: usize,
    /// Number and total size of the entries that directly precede the newest one in its receive buffer.
    neighbours: (u32, usize),
    /// Memory used by the cached entries.
    bytes: usize,
    bytes_max: usize,
    /// The amount charged to `budget`: `bytes` plus the spare capacity of the queues.
    charged: usize,
    budget: Arc<TailBudget>,
}

impl Drop for TailCache {
    fn drop(&mut self) {
        self.budget.give_back(self.charged);
    }
}

impl TailCache {
    pub(crate) fn new(bytes_max: usize, budget: Arc<TailBudget>) -> Self {
        TailCache {
            entries: VecDeque::new(),
            borrowed: VecDeque::new(),
            next_tidying: None,
            newest_end: 0,
            neighbours: (0, 0),
            bytes: 0,
            bytes_max,
            charged: 0,
            budget,
        }
    }

    /// Appends the next durable entry, and evicts the oldest entries if a memory limit is exceeded.
    pub(crate) fn push(&mut self, mut entry: Entry) {
        assert!(
            self.entries.back().is_none_or(|last| last.position < entry.position),
            "entries must become durable in order of position"
        );
        if self.is_alone(&entry) {
            entry = footprint::detached(&entry);
        } else {
            self.borrowed.push_back(entry.position);
        }
        self.bytes += cost(&entry);
        self.entries.push_back(entry);
        self.charge();
        while self.bytes > self.bytes_max || (self.bytes > SHARE_BYTES && self.budget.is_scarce()) {
            self.pop();
        }
    }

    /// Returns whether the entry would keep a whole receive buffer alive while using only a small part of it.
    fn is_alone(&mut self, entry: &Entry) -> bool {
        let (count, bytes) = self.neighbours;
        self.neighbours = if footprint::follows(entry, self.newest_end) {
            (count.saturating_add(1), bytes.saturating_add(entry.bytes.len()))
        } else {
            (0, 0)
        };
        self.newest_end = footprint::end_address(entry);
        let has_neighbours = self.neighbours.0 >= NEIGHBOURS && self.neighbours.1 >= NEIGHBOURS_BYTES;
        entry.bytes.len() <= SMALL_BYTES && (!has_neighbours || footprint::has_name_apart(entry))
    }

    /// Returns when [`Self::tidy`] must be called again, if some entries were too new to copy at its last
    /// call.
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.next_tidying.map(|(at, _)| at)
    }

    /// Frees memory that cached entries keep alive but are not charged for. The topic calls this a few
    /// seconds after a publish.
    ///
    /// Entries that have been cached for [`BORROWED_MAX`] are copied out of their receive buffers, so the
    /// entries of a busy topic are never copied. The queues are shrunk, and the oldest entries are evicted
    /// while the broker's budget is exceeded.
    pub(crate) fn tidy(&mut self, now: Duration) {
        while !self.entries.is_empty() && self.budget.is_exceeded() {
            self.pop();
        }
        let waited = self.next_tidying.take_if(|(at, _)| *at <= now).map(|(_, last)| last);
        while let Some(position) = self.borrowed.pop_front_if(|position| Some(*position) <= waited) {
            let at = self
                .index_at_or_after(position)
                .expect("every borrowed position has a cached entry, because `pop` removes both");
            let copy = footprint::detached(&self.entries[at]);
            self.bytes = self.bytes + cost(&copy) - cost(&self.entries[at]);
            self.entries[at] = copy;
        }
        self.next_tidying =
            self.next_tidying.or(self.borrowed.back().map(|last| (now + BORROWED_MAX, *last)));
        self.entries.shrink_to_fit();
        self.borrowed.shrink_to_fit();
        self.charge();
    }

    /// Evicts the oldest entries while the broker's budget is exceeded. The topic calls this after it has dispatched new
    /// entries, so only the topics that are running exceed the budget by their shares.
    pub(crate) fn keep_to_budget(&mut self) {
        while self.bytes > RESTING_BYTES && self.budget.is_exceeded() {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= cost(&entry);
            self.borrowed.pop_front_if(|position| *position == entry.position);
        }
        release_spare(&mut self.entries);
        release_spare(&mut self.borrowed);
        self.charge();
    }

    fn charge(&mut self) {
        let spare = (self.entries.capacity() - self.entries.len()) * size_of::<Entry>();
        let charged = self.bytes + spare + self.borrowed.capacity() * size_of::<Position>();
        // All topics share the budget's counter, so a large cache does not report each entry.
        if charged >= EXACT_CHARGE_BYTES_MAX && charged.abs_diff(self.charged) < charged / 32 {
            return;
        }
        match charged.checked_sub(self.charged) {
            Some(more) => self.budget.take(more),
            None => self.budget.give_back(self.charged - charged),
        }
        self.charged = charged;
    }

    /// Evicts the entries up to `acknowledged`, except for the newest few.
    pub(crate) fn release(&mut self, acknowledged: Position) {
        self.release_beyond(ACKNOWLEDGED_BYTES_MAX, acknowledged);
    }

    /// Works like [`Self::release`] for a topic without consumers, and keeps less.
    pub(crate) fn release_unattended(&mut self, last: Position) {
        self.release_beyond(UNATTENDED_BYTES_MAX, last);
    }

    fn release_beyond(&mut self, bytes_max: usize, last: Position) {
        while self.bytes > bytes_max && self.entries.front().is_some_and(|entry| entry.position <= last) {
            self.pop();
        }
    }

    /// Evicts the entries up to `last`, which have expired and must not be read again.
    pub(crate) fn expire(&mut self, last: Position) {
        while self.entries.front().is_some_and(|entry| entry.position <= last) {
            self.pop();
        }
    }

    pub(crate) fn clear(&mut self) {
        while !self.entries.is_empty() {
            self.pop();
        }
    }

    /// Returns the entry that contains this message index and all later entries. Returns none if the index is
    /// older than the cache.
    pub(crate) fn at_index(&self, index: u64) -> impl Iterator<Item = &Entry> {
        let first = self.entries.partition_point(|entry| entry.end_index() <= index);
        let is_there = self.entries.get(first).is_some_and(|entry| entry.index <= index);
        self.entries.range(if is_there { first } else { self.entries.len() }..)
    }

    /// Returns the position of the last cached entry whose messages all precede this message index.
    pub(crate) fn last_before_index(&self, index: u64) -> Option<Position> {
        let count = self.entries.partition_point(|entry| entry.end_index() <= index);
        Some(self.entries[count.checked_sub(1)?].position)
    }

    /// Returns the cached entries that begin at or after this message index.
    pub(crate) fn since_index(&self, index: u64) -> impl Iterator<Item = &Entry> {
        // The callers want few entries, and a binary search would touch memory that is not in the processor's cache.
        let count = self.entries.iter().rev().take_while(|entry| entry.index >= index).count();
        self.entries.range(self.entries.len() - count..)
    }

    pub(crate) fn first_position(&self) -> Option<Position> {
        self.entries.front().map(|entry| entry.position)
    }

    pub(crate) fn get(&self, position: Position) -> Option<&Entry> {
        self.at_or_after(position).filter(|entry| entry.position == position)
    }

    /// Returns the entry at `position` and the consecutive entries that follow it in the same ledger.
    pub(crate) fn run_from(&self, position: Position) -> impl Iterator<Item = &Entry> {
        let first = self.index_at_or_after(position).unwrap_or(self.entries.len());
        let expected = (0..).map(move |n| (position.ledger_id, position.entry_id.0 + n));
        self.entries.range(first..).zip(expected).map_while(|(entry, expected)| {
            let found = (entry.position.ledger_id, entry.position.entry_id.0);
            (found == expected).then_some(entry)
        })
    }

    /// Returns the first entry at or after `position`, or `None` if that position is older than the cache or
    /// the entry does not exist yet.
    pub(crate) fn at_or_after(&self, position: Position) -> Option<&Entry> {
        self.entries.get(self.index_at_or_after(position)?)
    }

    fn index_at_or_after(&self, position: Position) -> Option<usize> {
        let first = self.entries.front()?.position;
        if position < first {
            return None;
        }
        // The cache usually spans one ledger, and then the index is the distance from the first entry.
        if position.ledger_id == first.ledger_id {
            let guess = (position.entry_id.0 - first.entry_id.0) as usize;
            if self.entries.get(guess).is_some_and(|entry| entry.position == position) {
                return Some(guess);
            }
        }
        Some(self.entries.partition_point(|e| e.position < position))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use magnetar_proto_base::ids::{EntryId, LedgerId};
    use magnetar_proto_pulsar::api::MessageMetadata;
    use magnetar_proto_pulsar::message::Summary;
    use magnetar_proto_pulsar::{entry, message};

    use super::*;

    fn at(ledger: u64, n: u64) -> Position {
        Position { ledger_id: LedgerId(ledger), entry_id: EntryId(n) }
    }

    fn entry(position: Position, size: usize) -> Entry {
        let bytes = entry::build(&MessageMetadata::default(), &vec![0; size]);
        let summary = Arc::new(message::summarize_entry(&bytes).unwrap());
        Entry::new(position, bytes, summary)
    }

    fn cache(bytes_max: usize) -> TailCache {
        TailCache::new(bytes_max, Arc::new(TailBudget::new(usize::MAX)))
    }

    #[test]
    fn all_caches_together_keep_to_one_budget_and_give_it_back() {
        let budget = Arc::new(TailBudget::new(300_000));
        let fill = |cache: &mut TailCache| {
            for n in 0..40 {
                cache.push(entry(at(1, n), 10_000));
            }
        };
        let mut caches: Vec<TailCache> = (0..3).map(|_| TailCache::new(1 << 20, budget.clone())).collect();
        for cache in &mut caches {
            fill(cache);
        }
        let used = || budget.used();
        assert!(used() <= 300_000 + 3 * SHARE_BYTES, "{}", used());
        assert!(caches.iter().all(|cache| cache.bytes + 11_000 > SHARE_BYTES));
        assert_eq!(caches.iter().map(|cache| cache.charged).sum::<usize>(), used());
        caches.clear();
        assert_eq!(used(), 0);
    }

    /// Regression test: 1.2 million messages of 4 bytes used 730 MB, but were charged only a tenth of that.
    #[test]
    fn small_entries_count_with_all_that_they_take() {
        let budget = Arc::new(TailBudget::new(4 * SHARE_BYTES));
        let mut caches: Vec<TailCache> = (0..4).map(|_| TailCache::new(1 << 20, budget.clone())).collect();
        for n in 0..10_000 {
            for cache in &mut caches {
                cache.push(entry(at(1, n), 4));
            }
        }
        let real = |cache: &TailCache| {
            let summaries = cache.entries.len() * size_of::<Summary>();
            let bytes: usize = cache.entries.iter().map(|entry| entry.bytes.len()).sum();
            cache.entries.capacity() * size_of::<Entry>() + summaries + bytes
        };
        let real: usize = caches.iter().map(real).sum();
        assert!(real <= budget.used() && budget.used() <= 8 * SHARE_BYTES, "{real} of {}", budget.used());
    }

    #[test]
    fn an_entry_alone_does_not_keep_its_read_buffer_and_neighbours_are_not_copied() {
        let one = entry(at(1, 0), 500);
        let buffer = Bytes::from(one.bytes.repeat(50));
        let part = |n: usize| {
            let bytes = buffer.slice(n * one.bytes.len()..(n + 1) * one.bytes.len());
            let summary = Arc::new(message::summarize_entry(&bytes).unwrap());
            Entry { stored_ms: 7, ..Entry::new(at(1, n as u64), bytes, summary) }
        };
        let mut cache = cache(1 << 20);
        let is_part = |cache: &TailCache, n: usize| {
            let kept = cache.get(at(1, n as u64)).unwrap();
            assert_eq!((&kept.bytes, &*kept.summary), (&part(n).bytes, &*part(n).summary));
            buffer.as_ptr_range().contains(&kept.bytes.as_ptr())
        };
        for n in 0..20 {
            cache.push(part(n));
        }
        cache.push(part(40));
        assert!(is_part(&cache, 19) && !is_part(&cache, 0) && !is_part(&cache, 40));
        drop(cache);
    }

    /// Returns the first entries of a receive buffer of 32 KiB.
    fn received(count: usize, size: usize) -> (Bytes, Vec<Entry>) {
        let one = entry(at(1, 0), size).bytes;
        let buffer = Bytes::from(one.repeat((32 << 10) / one.len()));
        let part = |n: usize| {
            let bytes = buffer.slice(n * one.len()..(n + 1) * one.len());
            Entry::new(at(1, n as u64), bytes.clone(), message::summarize_entry(&bytes).unwrap().into())
        };
        let entries = (0..count).map(part).collect();
        (buffer, entries)
    }

    #[test]
    fn a_short_burst_of_tiny_entries_does_not_keep_its_receive_buffer() {
        let (buffer, entries) = received(20, 4);
        let mut cache = cache(1 << 20);
        for entry in entries {
            cache.push(entry);
        }
        assert!(buffer.is_unique());
    }

    #[test]
    fn entries_that_wait_leave_their_receive_buffer() {
        let (buffer, entries) = received(2, 3_000);
        let mut cache = cache(1 << 20);
        for entry in entries {
            cache.push(entry);
        }
        cache.tidy(Duration::ZERO);
        assert!(!buffer.is_unique());
        cache.tidy(cache.deadline().unwrap());
        assert!(buffer.is_unique() && cache.deadline().is_none());
        assert_eq!(cache.get(at(1, 1)).unwrap().bytes, entry(at(1, 1), 3_000).bytes);
        assert_eq!(cache.budget.used(), 2 * cost(cache.get(at(1, 1)).unwrap()));
    }

    #[test]
    fn the_shares_of_many_topics_do_not_stay_above_the_budget() {
        let budget = Arc::new(TailBudget::new(10 * SHARE_BYTES));
        let mut caches = Vec::from_iter((0..100).map(|_| TailCache::new(1 << 20, budget.clone())));
        for cache in &mut caches {
            for n in 0..200 {
                cache.push(entry(at(1, n), 4));
            }
        }
        for cache in &mut caches {
            cache.tidy(Duration::ZERO);
        }
        assert!((1..=10 * SHARE_BYTES).contains(&budget.used()), "{}", budget.used());
    }

    #[test]
    fn a_burst_through_many_topics_does_not_leave_a_share_in_each() {
        let budget = Arc::new(TailBudget::new(10 * SHARE_BYTES));
        let mut caches = Vec::from_iter((0..100).map(|_| TailCache::new(1 << 20, budget.clone())));
        for cache in &mut caches {
            for n in 0..200 {
                cache.push(entry(at(1, n), 4));
            }
            cache.keep_to_budget();
            assert!(cache.get(at(1, 199)).is_some());
        }
        assert!(budget.used() <= 10 * SHARE_BYTES + 100 * 3 * RESTING_BYTES, "{}", budget.used());
    }

    #[test]
    fn the_oldest_entries_are_evicted() {
        let mut cache = cache(3 * cost(&entry(at(1, 0), 900)));
        for n in 0..10 {
            cache.push(entry(at(1, n), 900));
        }
        assert!(cache.get(at(1, 6)).is_none());
        assert_eq!(cache.at_or_after(at(1, 7)).map(|e| e.position), Some(at(1, 7)));
        assert_eq!(cache.get(at(1, 9)).map(|e| e.position), Some(at(1, 9)));
    }

    #[test]
    fn entries_of_several_ledgers_are_found() {
        let mut cache = cache(1 << 20);
        for n in 0..3 {
            cache.push(entry(at(1, n), 10));
        }
        for n in 0..3 {
            cache.push(entry(at(4, n), 10));
        }
        for position in [at(1, 0), at(1, 2), at(4, 0), at(4, 2)] {
            assert_eq!(cache.get(position).map(|e| e.position), Some(position));
        }
        assert!(
            cache.get(at(1, 3)).is_none() && cache.get(at(2, 0)).is_none() && cache.get(at(4, 3)).is_none()
        );
        assert_eq!(cache.at_or_after(at(1, 3)).map(|e| e.position), Some(at(4, 0)));
        assert!(cache.at_or_after(at(0, 7)).is_none() && cache.at_or_after(at(4, 3)).is_none());
    }

    #[test]
    fn a_run_ends_with_its_ledger_and_before_a_gap() {
        let mut cache = cache(1 << 20);
        for position in [at(1, 3), at(1, 4), at(1, 5), at(4, 0), at(4, 1), at(4, 3)] {
            cache.push(entry(position, 10));
        }
        let run = |from| cache.run_from(from).map(|e| e.position).collect::<Vec<_>>();
        assert_eq!(run(at(1, 4)), [at(1, 4), at(1, 5)]);
        assert_eq!(run(at(4, 0)), [at(4, 0), at(4, 1)]);
        assert_eq!(run(at(4, 3)), [at(4, 3)]);
        for nothing in [at(1, 2), at(1, 6), at(4, 2), at(4, 4), at(5, 0)] {
            assert_eq!(run(nothing), [], "{nothing}");
        }
    }

    #[test]
    fn acknowledged_entries_are_released_but_for_a_few() {
        let mut cache = cache(1 << 20);
        for n in 0..10 {
            cache.push(entry(at(1, n), 100 * 1024));
        }
        cache.release(at(1, 4));
        assert!(cache.get(at(1, 4)).is_none() && cache.get(at(1, 5)).is_some());
        cache.release(at(1, 9));
        assert!(cache.get(at(1, 7)).is_none() && cache.get(at(1, 8)).is_some());
        cache.release_unattended(at(1, 8));
        assert!(cache.get(at(1, 8)).is_none() && cache.get(at(1, 9)).is_some());
    }
}
