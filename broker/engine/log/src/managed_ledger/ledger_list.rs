//! Keeps the ordered list of a topic's ledgers, and navigates between positions in them.

use std::collections::{BTreeMap, btree_map};
use std::ops::RangeBounds;
use std::sync::Arc;

use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use magnetar_proto_pulsar::managed_ledger::OffloadContext;

use super::indexing::Indexes;
use super::mark_delete::MarkDelete;
use super::tally::Tally;

/// The state of one ledger of a topic. It moves from open through sealed to closed. Only the last ledger can be opened
/// again, after its topic was unloaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LedgerState {
    /// The ledger accepts appends, or did until its owner stopped. Its end is unknown until it is closed or
    /// recovered.
    Open,
    /// This owner appends nothing more to the ledger, but not all entries are confirmed yet. This state is
    /// never persisted.
    Sealed {
        /// Number of entries appended.
        entries: u64,
    },
    /// The ledger is closed, and its entries are final.
    Closed {
        /// Number of entries in the ledger.
        entries: u64,
        /// Size of the ledger in bytes.
        size: u64,
        /// Time at which the ledger was closed, in ms since the Unix epoch.
        closed_at_ms: u64,
    },
}

/// The metadata of one ledger in a topic's ledger list.
#[derive(Clone, Debug, PartialEq)]
pub struct LedgerInfo {
    /// Whether the ledger is open, sealed or closed, and where it ends.
    pub state: LedgerState,
    /// The ledger's properties. Unknown ones are preserved.
    pub properties: Vec<(String, String)>,
    /// The ledger's objects in tiered storage, and how far their upload has come.
    pub offload: Option<OffloadContext>,
    /// The index range of the ledger's messages, including unconfirmed ones. `None` if the ledger is empty or
    /// has no indexes yet.
    pub indexes: Option<Indexes>,
    /// The contents of the ledger, including unconfirmed entries. `None` if it is empty or has not been counted.
    pub tally: Option<Tally>,
}

impl LedgerInfo {
    /// Creates the metadata of a ledger in the given state, without properties.
    pub fn new(state: LedgerState) -> Self {
        Self { state, properties: Vec::new(), offload: None, indexes: None, tally: None }
    }

    /// Creates the metadata of a new, open ledger.
    pub fn open() -> Self {
        Self::new(LedgerState::Open)
    }

    /// Returns the number of entries, or `None` while the ledger is open.
    pub fn entries(&self) -> Option<u64> {
        match self.state {
            LedgerState::Open => None,
            LedgerState::Sealed { entries } | LedgerState::Closed { entries, .. } => Some(entries),
        }
    }

    /// Returns the size of a closed ledger in bytes, or 0 if the ledger is not closed.
    pub fn closed_size(&self) -> u64 {
        match self.state {
            LedgerState::Closed { size, .. } => size,
            LedgerState::Open | LedgerState::Sealed { .. } => 0,
        }
    }

    /// Returns whether the ledger is completely stored in an object store.
    pub fn is_offloaded(&self) -> bool {
        crate::offload::is_complete(self)
    }

    /// Returns whether the ledger is stored only in an object store.
    pub fn is_released(&self) -> bool {
        crate::offload::is_released(self)
    }

    fn last_entry(&self) -> Option<Option<EntryId>> {
        self.entries().map(|entries| entries.checked_sub(1).map(EntryId))
    }
}

/// The ledgers of a topic, ordered by id, and the last confirmed position.
///
/// Positions continue from one ledger to the next and skip ledgers that are empty or deleted. If all ledgers
/// are deleted, the next position follows the last deleted entry.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LedgerList {
    /// Copies of the list share each ledger until it changes, so copying a long list is cheap.
    ledgers: BTreeMap<LedgerId, Arc<LedgerInfo>>,
    /// The newest entry that may be read. It never moves back.
    last_confirmed: Option<Position>,
    /// Lower bound for the write time of all entries in these ledgers, in ms since the Unix epoch, or 0 if
    /// unknown.
    began_ms: u64,
    /// Index of the next message to be appended, or `None` if the log is not indexed.
    next_index: Option<u64>,
    /// The last expired entry. Entries up to it are hidden from readers until their ledger is deleted, but
    /// still count when navigating between positions. The position only moves forwards, and becomes `None`
    /// once its ledger is deleted.
    expired: Option<Position>,
    /// The permission to reopen the last ledger. Only the ledger's writer gives it, and it ends when that ledger changes its
    /// state or is no longer the last.
    resumable: Option<Resumable>,
}

/// The lifetime of a closed ledger that may get further entries. Both times are in ms since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Resumable {
    pub(crate) created_ms: u64,
    pub(crate) until_ms: u64,
}

impl LedgerList {
    /// Returns the position of entry number `n` after `mark`, counted from 0, if that entry is confirmed.
    #[cfg(test)]
    pub(crate) fn nth_after(&self, mark: MarkDelete, n: u64) -> Option<Position> {
        let first = self.next_after(mark);
        let mut index = first.entry_id.0.checked_add(n)?;
        for (id, _) in self.iter().filter(|(id, _)| *id >= first.ledger_id) {
            match index.checked_sub(self.confirmed_count(id)) {
                Some(rest) => index = rest,
                None => return Some(Position::new(id, EntryId(index))),
            }
        }
        None
    }

    /// Creates a list in which only the entries of closed ledgers are confirmed.
    pub fn new(ledgers: BTreeMap<LedgerId, LedgerInfo>) -> Self {
        let ledgers = ledgers.into_iter().map(|(id, info)| (id, Arc::new(info))).collect();
        let mut list = Self { ledgers, ..Self::default() };
        list.last_confirmed = list.ledgers.iter().rev().find_map(|(id, info)| match info.state {
            LedgerState::Closed { entries, .. } => {
                entries.checked_sub(1).map(|last| Position::new(*id, EntryId(last)))
            }
            LedgerState::Open | LedgerState::Sealed { .. } => None,
        });
        list
    }

    /// Sets the last confirmed position to the last entry of the deleted ledgers, unless a listed ledger has
    /// a later one.
    pub(super) fn after(mut self, last_deleted: Position) -> Self {
        if self.get(last_deleted.ledger_id).is_none() && self.last_confirmed < Some(last_deleted) {
            self.last_confirmed = Some(last_deleted);
        }
        self
    }

    /// Returns the last confirmed position if its ledger has been deleted.
    pub(super) fn last_deleted(&self) -> Option<Position> {
        self.last_confirmed.filter(|last| self.get(last.ledger_id).is_none())
    }

    /// Returns the last expired entry, if its ledger is still stored.
    pub fn expired(&self) -> Option<Position> {
        self.expired
    }

    /// Marks the entries up to and including `last` as expired. Does nothing if the ledger of `last` is not
    /// in the list.
    pub(super) fn expire(&mut self, last: Position) {
        if self.ledgers.contains_key(&last.ledger_id) {
            self.expired = self.expired.max(Some(last));
        }
    }

    /// Returns the lifetime of the last ledger, if that may get further entries although it is closed.
    pub(crate) fn resumable(&self) -> Option<Resumable> {
        self.resumable
    }

    pub(super) fn set_resumable(&mut self, resumable: Option<Resumable>) {
        self.resumable = resumable;
    }

    pub(super) fn end_resumability_of(&mut self, id: LedgerId) {
        if self.ledgers.keys().next_back() == Some(&id) {
            self.resumable = None;
        }
    }

    /// Returns `mark`, moved forward past the expired entries if it is before them.
    pub fn skip_expired(&self, mark: MarkDelete) -> MarkDelete {
        self.expired.map_or(mark, |last| mark.max(last.into()))
    }

    /// Returns a lower bound for the write time of all stored entries, in ms since the Unix epoch, or 0 if
    /// unknown.
    pub(super) fn began_ms(&self) -> u64 {
        self.began_ms
    }

    /// Records that no stored entry was written before `unix_ms`.
    pub(super) fn begin(&mut self, unix_ms: u64) {
        self.began_ms = self.began_ms.max(unix_ms);
    }

    /// Returns the lower and upper bound for the write times of a ledger's entries, in ms since the Unix
    /// epoch. The upper bound is `None` until the ledger is closed.
    pub fn span(&self, id: LedgerId) -> (u64, Option<u64>) {
        let closed = |info: &LedgerInfo| match info.state {
            LedgerState::Closed { closed_at_ms, .. } => Some(closed_at_ms),
            LedgerState::Open | LedgerState::Sealed { .. } => None,
        };
        let before = self.ledgers.range(..id).next_back().and_then(|(_, info)| closed(info));
        (before.unwrap_or(self.began_ms), self.get(id).and_then(closed))
    }

    /// Estimates when an entry was written, assuming that the entries of its ledger arrived at a constant
    /// rate. Returns `None` if the ledger's times are unknown.
    pub fn estimated_time_ms(&self, position: Position, now_ms: u64) -> Option<u64> {
        let (began, closed) = self.span(position.ledger_id);
        if began == 0 {
            return closed;
        }
        let part = position.entry_id.0 as f64 / self.confirmed_count(position.ledger_id).max(1) as f64;
        Some(began + (closed.unwrap_or(now_ms).saturating_sub(began) as f64 * part) as u64)
    }

    /// Returns the position of the confirmed entry with the zero-based number `before`, not counting expired
    /// entries.
    pub fn nth(&self, mut before: u64) -> Option<Position> {
        before += self.expired.map_or(0, |last| self.count_between(MarkDelete::before(LedgerId(0)), last));
        for (id, _) in self.iter() {
            match before.checked_sub(self.confirmed_count(id)) {
                Some(rest) => before = rest,
                None => return Some(Position::new(id, EntryId(before))),
            }
        }
        None
    }

    /// Returns the index of the next message to be appended, or `None` if the log is not indexed.
    pub fn next_index(&self) -> Option<u64> {
        self.next_index
    }

    /// Marks the log as indexed, and raises the next index to at least `index`.
    pub(super) fn index_from(&mut self, index: u64) {
        self.next_index = self.next_index.max(Some(index));
    }

    /// Records the index range of a ledger's messages.
    pub(super) fn set_indexes(&mut self, id: LedgerId, indexes: Indexes) {
        if let Some(info) = self.get_mut(id) {
            info.indexes = Some(indexes);
        }
        self.index_from(indexes.end);
    }

    pub(super) fn set_tally(&mut self, id: LedgerId, tally: Tally) {
        if let Some(info) = self.get_mut(id) {
            info.tally = Some(tally);
        }
    }

    pub(super) fn add_property(&mut self, id: LedgerId, key: &str, value: String) {
        if let Some(info) = self.get_mut(id) {
            info.properties.push((key.to_owned(), value));
        }
    }

    /// Returns the number of confirmed entries in a ledger.
    pub fn confirmed_count(&self, id: LedgerId) -> u64 {
        match self.last_confirmed() {
            Some(last) if last.ledger_id == id => last.entry_id.0 + 1,
            Some(last) if last.ledger_id > id => self.get(id).and_then(LedgerInfo::entries).unwrap_or(0),
            _ => 0,
        }
    }

    /// Returns whether a ledger with this id may be added to the end of the list. Ledger ids must increase so
    /// that positions do.
    pub fn may_follow(&self, id: LedgerId) -> bool {
        let last = self.ledgers.keys().next_back().copied();
        let confirmed = self.last_confirmed.map(|last| last.ledger_id);
        last.max(confirmed).is_none_or(|last| last < id)
    }

    /// Iterates over all ledgers in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (LedgerId, &LedgerInfo)> {
        self.ledgers.iter().map(|(id, info)| (*id, &**info))
    }

    /// Iterates over the shared metadata of the ledgers in a range.
    pub(super) fn shared(
        &self,
        range: impl RangeBounds<LedgerId>,
    ) -> btree_map::Range<'_, LedgerId, Arc<LedgerInfo>> {
        self.ledgers.range(range)
    }

    pub(super) fn get_mut(&mut self, id: LedgerId) -> Option<&mut LedgerInfo> {
        self.ledgers.get_mut(&id).map(Arc::make_mut)
    }

    /// Returns the metadata of the ledger with this id, if it is in the list.
    pub fn get(&self, id: LedgerId) -> Option<&LedgerInfo> {
        self.ledgers.get(&id).map(|info| &**info)
    }

    /// Returns the number of ledgers.
    pub fn len(&self) -> usize {
        self.ledgers.len()
    }

    /// Returns whether the list has no ledgers.
    pub fn is_empty(&self) -> bool {
        self.ledgers.is_empty()
    }

    /// Returns the position of the newest confirmed entry, which is the newest one that may be read.
    pub fn last_confirmed(&self) -> Option<Position> {
        self.last_confirmed
    }

    /// Adds an open ledger to the end of the list.
    ///
    /// # Panics
    ///
    /// Panics if `id` is not higher than all other ledger ids, because positions would not be ordered.
    pub fn push_open(&mut self, id: LedgerId) {
        assert!(self.may_follow(id), "a new ledger must have a higher id than all earlier ledgers");
        self.ledgers.insert(id, Arc::new(LedgerInfo::open()));
        self.resumable = None;
    }

    /// Sets the state of a ledger.
    ///
    /// # Panics
    ///
    /// Panics if the ledger would end before a confirmed entry.
    pub fn set_state(&mut self, id: LedgerId, state: LedgerState) {
        self.end_resumability_of(id);
        let confirmed = self.confirmed_in(id);
        if let Some(info) = self.get_mut(id) {
            info.state = state;
            let holds = |last: EntryId| info.entries().is_none_or(|entries| last.0 < entries);
            assert!(confirmed.is_none_or(holds), "ledger {id} must not end before its last confirmed entry");
        }
    }

    /// Removes a ledger from the list.
    pub fn remove(&mut self, id: LedgerId) {
        self.end_resumability_of(id);
        let is_first = self.ledgers.keys().next() == Some(&id);
        if let Some(LedgerState::Closed { closed_at_ms, .. }) =
            self.ledgers.remove(&id).map(|info| info.state)
            && is_first
        {
            self.begin(closed_at_ms);
        }
        if self.expired.is_some_and(|last| self.is_before_all(last.ledger_id)) {
            self.expired = None;
        }
    }

    /// Advances the last confirmed position.
    ///
    /// # Panics
    ///
    /// Panics if the position would move back, because a reader may already have seen the entries in between.
    pub fn confirm(&mut self, up_to: Position) {
        assert!(
            self.last_confirmed.is_none_or(|last| last <= up_to),
            "the last confirmed position is monotonic and must not move back"
        );
        self.last_confirmed = Some(up_to);
    }

    /// Returns the smallest position at or after `from` that holds an entry or may receive one.
    ///
    /// If `from` is past the end of the last ledger, returns the later of `from` and the position after the
    /// last confirmed entry.
    pub fn valid_from(&self, from: Position) -> Position {
        for (id, info) in self.ledgers.range(from.ledger_id..) {
            let first = if *id == from.ledger_id { from.entry_id } else { EntryId::ZERO };
            if info.entries().is_none_or(|entries| first.0 < entries) {
                return Position::new(*id, first);
            }
        }
        let past = self.last_confirmed.map(|last| Position { entry_id: last.entry_id.next(), ..last });
        past.map_or(from, |past| past.max(from))
    }

    /// Returns the first valid position after `mark`. See [`Self::valid_from`].
    pub fn next_after(&self, mark: MarkDelete) -> Position {
        self.valid_from(mark.next_position())
    }

    /// Returns the first valid position after `position`. See [`Self::valid_from`].
    pub fn next_valid(&self, position: Position) -> Position {
        self.next_after(MarkDelete::after(position))
    }

    /// Returns the greatest position before `position` that holds an entry. If `position` is in an open
    /// ledger, all earlier positions of that ledger count as entries.
    pub fn previous(&self, position: Position) -> Option<Position> {
        if let (Some(info), Some(before)) = (self.get(position.ledger_id), position.entry_id.prev()) {
            let last = info.last_entry().unwrap_or(Some(before));
            if let Some(last) = last {
                return Some(Position::new(position.ledger_id, last.min(before)));
            }
        }
        self.ledgers.range(..position.ledger_id).rev().find_map(|(id, info)| {
            let last = info.last_entry().unwrap_or_else(|| self.confirmed_in(*id))?;
            Some(Position::new(*id, last))
        })
    }

    /// Returns the mark-delete position of a cursor that reads `position` next.
    pub fn mark_before(&self, position: Position) -> MarkDelete {
        match self.previous(position) {
            Some(previous) => MarkDelete::after(previous),
            None => MarkDelete::before(self.ledgers.keys().next().copied().unwrap_or(position.ledger_id)),
        }
    }

    /// Returns the position of the oldest confirmed entry that has not expired.
    pub fn first_position(&self) -> Option<Position> {
        let first = self.next_after(self.skip_expired(MarkDelete::before(*self.ledgers.keys().next()?)));
        (first <= self.last_confirmed?).then_some(first)
    }

    /// Returns the mark-delete position just before the oldest readable entry.
    pub fn earliest(&self) -> MarkDelete {
        match (self.ledgers.keys().next(), self.last_confirmed) {
            (Some(first), _) => self.skip_expired(MarkDelete::before(*first)),
            (None, Some(last)) => last.into(),
            (None, None) => MarkDelete::before(LedgerId(0)),
        }
    }

    /// Returns the mark-delete position just after the last confirmed entry.
    pub fn latest(&self) -> MarkDelete {
        self.last_confirmed.map_or_else(|| self.earliest(), MarkDelete::after)
    }

    /// Returns whether `position` holds a confirmed entry.
    pub fn holds(&self, position: Position) -> bool {
        self.last_confirmed.is_some_and(|last| position <= last)
            && self.get(position.ledger_id).is_some()
            && self.valid_from(position) == position
    }

    /// Returns whether `ledger_id` is older than all listed ledgers. Its entries can then exist only in a
    /// compacted ledger.
    pub fn is_before_all(&self, ledger_id: LedgerId) -> bool {
        match (self.ledgers.keys().next(), self.last_confirmed) {
            (Some(first), _) => ledger_id < *first,
            (None, last) => last.is_some_and(|last| ledger_id <= last.ledger_id),
        }
    }

    /// Moves a mark that is in a deleted ledger, or beyond the last confirmed entry, to the nearest valid
    /// place. Never skips a readable entry in either direction. A mark before the first ledger is returned
    /// unchanged.
    pub fn clamp(&self, mark: MarkDelete) -> MarkDelete {
        if self.ledgers.is_empty() {
            return mark;
        }
        let latest = self.latest();
        // The last confirmed entry may be in a deleted ledger, behind older ones that are still listed.
        let is_at_end = self.last_deleted().is_some_and(|last| self.next_after(mark) > last)
            && !self.is_before_all(mark.ledger_id);
        if mark >= latest || is_at_end {
            return latest;
        }
        match self.get(mark.ledger_id) {
            Some(info) => match (info.entries(), mark.entry) {
                (Some(entries), Some(entry)) if entry.0 >= entries => {
                    MarkDelete { ledger_id: mark.ledger_id, entry: entries.checked_sub(1).map(EntryId) }
                }
                _ => mark,
            },
            None if self.is_before_all(mark.ledger_id) => mark,
            None => self.mark_before(self.next_after(mark)),
        }
    }

    /// Counts the confirmed entries after `mark`, up to and including `up_to`.
    pub fn count_between(&self, mark: MarkDelete, up_to: Position) -> u64 {
        let Some(end) = self.last_confirmed.map(|last| last.min(up_to)) else { return 0 };
        let from = mark.next_position();
        if from > end {
            return 0;
        }
        self.ledgers
            .range(from.ledger_id..=end.ledger_id)
            .map(|(id, info)| {
                let first = if *id == from.ledger_id { from.entry_id.0 } else { 0 };
                let known = info.entries().unwrap_or(u64::MAX);
                let past = if *id == end.ledger_id { known.min(end.entry_id.0 + 1) } else { known };
                if *id != end.ledger_id && info.entries().is_none() { 0 } else { past.saturating_sub(first) }
            })
            .sum()
    }

    /// Counts the confirmed entries after `mark`.
    pub fn count_after(&self, mark: MarkDelete) -> u64 {
        self.last_confirmed.map_or(0, |last| self.count_between(mark, last))
    }

    /// Returns the id of the last confirmed entry, if that entry is in ledger `id`.
    pub(super) fn confirmed_in(&self, id: LedgerId) -> Option<EntryId> {
        self.last_confirmed.filter(|last| last.ledger_id == id).map(|last| last.entry_id)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn closed(entries: u64) -> LedgerInfo {
        LedgerInfo::new(LedgerState::Closed { entries, size: entries * 10, closed_at_ms: 1 })
    }

    fn at(ledger: u64, entry: u64) -> Position {
        Position::new(LedgerId(ledger), EntryId(entry))
    }

    /// Builds a list of the ledgers 2 (3 entries), 4 (empty), 6 (2 entries) and 9 (open, with entries 0 and 1
    /// confirmed).
    fn list() -> LedgerList {
        let mut list = LedgerList::new(BTreeMap::from([
            (LedgerId(2), closed(3)),
            (LedgerId(4), closed(0)),
            (LedgerId(6), closed(2)),
        ]));
        list.push_open(LedgerId(9));
        list.confirm(at(9, 1));
        list
    }

    #[test]
    fn the_next_position_skips_ends_and_empty_and_missing_ledgers() {
        let list = list();
        assert_eq!(list.valid_from(at(2, 2)), at(2, 2));
        assert_eq!(list.next_valid(at(2, 2)), at(6, 0));
        assert_eq!(list.valid_from(at(3, 7)), at(6, 0));
        assert_eq!(list.next_valid(at(6, 1)), at(9, 0));
        assert_eq!(list.next_valid(at(9, 1)), at(9, 2));
        assert_eq!(list.valid_from(at(10, 0)), at(10, 0));
        assert_eq!(list.next_after(MarkDelete::before(LedgerId(1))), at(2, 0));
    }

    #[test]
    fn the_previous_position_crosses_ledgers_backwards() {
        let list = list();
        assert_eq!(list.previous(at(6, 0)), Some(at(2, 2)));
        assert_eq!(list.previous(at(9, 0)), Some(at(6, 1)));
        assert_eq!(list.previous(at(9, 5)), Some(at(9, 4)));
        assert_eq!(list.previous(at(12, 0)), Some(at(9, 1)));
        assert_eq!(list.previous(at(2, 0)), None);
        assert_eq!(list.mark_before(at(2, 0)), MarkDelete::before(LedgerId(2)));
    }

    #[test]
    fn marks_in_deleted_ledgers_or_past_the_end_are_clamped() {
        let list = list();
        assert_eq!(list.clamp(at(1, 50).into()), at(1, 50).into());
        assert_eq!(list.clamp(at(5, 0).into()), at(2, 2).into());
        assert_eq!(list.clamp(at(2, 9).into()), at(2, 2).into());
        assert_eq!(list.clamp(at(9, 7).into()), at(9, 1).into());
        assert_eq!(list.clamp(MarkDelete::before(LedgerId(6))), MarkDelete::before(LedgerId(6)));
        assert_eq!(LedgerList::default().clamp(at(1, 1).into()), at(1, 1).into());
    }

    #[test]
    fn first_and_last_are_those_of_confirmed_entries() {
        let list = list();
        assert_eq!(list.first_position(), Some(at(2, 0)));
        assert_eq!(list.latest(), at(9, 1).into());
        let mut fresh = LedgerList::default();
        fresh.push_open(LedgerId(3));
        assert_eq!((fresh.first_position(), fresh.latest()), (None, MarkDelete::before(LedgerId(3))));
    }

    #[test]
    fn the_last_position_is_kept_when_every_ledger_is_deleted() {
        let mut list = list();
        for id in [2, 4, 6, 9] {
            list.remove(LedgerId(id));
        }
        assert_eq!((list.last_confirmed(), list.latest()), (Some(at(9, 1)), at(9, 1).into()));
        assert_eq!((list.first_position(), list.earliest()), (None, at(9, 1).into()));
        // A reader must not wait for entries that are deleted.
        for from in [at(0, 0), at(6, 1), at(9, 0), at(9, 2)] {
            assert_eq!(list.valid_from(from), at(9, 2), "{from}");
            assert!(!list.holds(from));
        }
        assert_eq!(list.count_after(MarkDelete::before(LedgerId(0))), 0);
        assert!(list.is_before_all(LedgerId(9)) && !list.is_before_all(LedgerId(10)));
        assert!(!list.may_follow(LedgerId(9)) && list.may_follow(LedgerId(10)));
        list.push_open(LedgerId(12));
        assert_eq!(list.next_after(at(6, 0).into()), at(12, 0));
        assert_eq!(list.next_after(at(9, 1).into()), at(12, 0));
    }

    #[test]
    #[should_panic(expected = "monotonic")]
    fn a_confirmed_position_never_moves_back() {
        list().confirm(at(9, 0));
    }

    proptest! {
        #[test]
        fn counting_and_walking_agree(sizes in proptest::collection::vec(0u64..5, 1..6), open in 0u64..5) {
            let mut list = LedgerList::new(
                sizes.iter().enumerate().map(|(i, n)| (LedgerId(i as u64 * 2), closed(*n))).collect(),
            );
            let last = LedgerId(sizes.len() as u64 * 2);
            list.push_open(last);
            if open > 0 {
                list.confirm(Position::new(last, EntryId(open - 1)));
            }
            let mut walked = Vec::new();
            let mut next = list.next_after(list.earliest());
            while list.last_confirmed().is_some_and(|end| next <= end) {
                walked.push(next);
                next = list.next_valid(next);
            }
            let total = sizes.iter().sum::<u64>() + open;
            prop_assert_eq!(walked.len() as u64, total);
            prop_assert_eq!(list.count_after(list.earliest()), total);
            for (i, position) in walked.iter().enumerate() {
                prop_assert_eq!(list.count_after(MarkDelete::after(*position)), total - i as u64 - 1);
                prop_assert_eq!(list.count_between(list.earliest(), *position), i as u64 + 1);
                prop_assert_eq!(list.previous(*position), i.checked_sub(1).map(|before| walked[before]));
                prop_assert_eq!(list.clamp((*position).into()), (*position).into());
            }
        }
    }
}
