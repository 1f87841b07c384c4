//! Lets the readers that catch up on a topic at about the same position share their reads from bookies.
//!
//! A reader waits for a read in progress that starts where its own would. While several readers are catching up, the
//! latest reads are also kept for those that follow. Stored entries never change, so a kept read cannot become wrong.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, WeakShared};
use magnetar_broker_log::managed_ledger::{MlError, MlReader};
use magnetar_proto_base::ids::Position;
use parking_lot::Mutex;

use super::footprint::ENTRY_BYTES;
use super::tail_cache::TailBudget;

/// Maximum number of reads that a topic keeps, and their maximum size.
const KEPT_READS_MAX: usize = 8;
const KEPT_BYTES_MAX: usize = 8 << 20;
/// Minimum size of a read that is shared. A smaller one may hold on to a receive buffer that is many times its size.
const SHARED_BYTES_MIN: usize = 64 << 10;

type Stored = Vec<(Position, Bytes)>;
type Read = BoxFuture<'static, Result<Stored, MlError>>;

/// The reads of one topic that its readers may share. They are charged to the broker's read budget.
pub(crate) struct SharedReads {
    budget: Arc<TailBudget>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The number of [`CatchUp`] values.
    readers: usize,
    /// The reads in progress, each with its start. Every reader that waits for one polls it, so a reader that is
    /// paused or cancelled holds up no other.
    running: Vec<(Position, WeakShared<Read>)>,
    /// The latest reads, oldest first.
    kept: VecDeque<KeptRead>,
}

/// The consecutive entries that one read has returned.
struct KeptRead {
    entries: Stored,
    bytes: usize,
    budget: Arc<TailBudget>,
}

/// The limits of one read, as [`MlReader::read`] applies them.
#[derive(Clone, Copy)]
pub(crate) struct ReadRange {
    pub(crate) from: Position,
    pub(crate) up_to: Position,
    pub(crate) entries_max: usize,
    pub(crate) bytes_max: usize,
}

/// One reader that is catching up. It must drop this value when it has caught up, which frees the kept reads.
pub(crate) struct CatchUp(Arc<SharedReads>);

impl SharedReads {
    pub(crate) fn new(budget: &Arc<TailBudget>) -> Arc<Self> {
        Arc::new(SharedReads { budget: Arc::clone(budget), state: Mutex::default() })
    }

    pub(crate) fn join(self: &Arc<Self>) -> Arc<CatchUp> {
        self.state.lock().readers += 1;
        Arc::new(CatchUp(Arc::clone(self)))
    }

    fn keep(&self, entries: &[(Position, Bytes)]) {
        let payload: usize = entries.iter().map(|(_, entry)| entry.len()).sum();
        let bytes = payload + entries.len() * ENTRY_BYTES;
        let mut state = self.state.lock();
        if self.budget.is_scarce() {
            state.kept.clear();
        } else if state.readers > 1 && payload >= SHARED_BYTES_MIN {
            self.budget.take(bytes);
            let budget = Arc::clone(&self.budget);
            state.kept.push_back(KeptRead { entries: entries.to_vec(), bytes, budget });
        }
        while state.kept.len() > KEPT_READS_MAX
            || state.kept.iter().map(|kept| kept.bytes).sum::<usize>() > KEPT_BYTES_MAX
        {
            state.kept.pop_front();
        }
    }
}

impl ReadRange {
    /// Returns the part of another read's entries that is in this range, or `None` if they do not include its start.
    fn within(self, entries: &[(Position, Bytes)]) -> Option<Stored> {
        let first = entries.binary_search_by_key(&self.from, |(position, _)| *position).ok()?;
        let mut found = Vec::new();
        let mut bytes = 0;
        for (position, entry) in entries[first..].iter().take(self.entries_max) {
            if *position > self.up_to || (bytes >= self.bytes_max && !found.is_empty()) {
                break;
            }
            bytes += entry.len();
            found.push((*position, entry.clone()));
        }
        Some(found).filter(|found| !found.is_empty())
    }
}

impl CatchUp {
    /// Reads like [`MlReader::read`], but may return fewer entries. Cancel-safe.
    pub(crate) async fn read(&self, reader: &MlReader, range: ReadRange) -> Result<Stored, MlError> {
        let reader = reader.clone();
        let ReadRange { from, up_to, entries_max, bytes_max } = range;
        self.share(range, async move { reader.read(from, entries_max, bytes_max, up_to).await }.boxed()).await
    }

    /// Returns the entries from another reader's read if there is one, and otherwise runs `own`.
    async fn share(&self, range: ReadRange, own: Read) -> Result<Stored, MlError> {
        // A reader with a small limit is not charged for the large buffer that another read would keep alive.
        if range.bytes_max < SHARED_BYTES_MIN {
            return own.await;
        }
        let own = own.shared();
        let other = {
            let mut state = self.0.state.lock();
            if let Some(found) = state.kept.iter().find_map(|kept| range.within(&kept.entries)) {
                return Ok(found);
            }
            state.running.retain(|(_, read)| read.upgrade().is_some_and(|read| read.peek().is_none()));
            let same = state.running.iter().find(|(from, _)| *from == range.from);
            let other = same.and_then(|(_, read)| read.upgrade());
            if other.is_none() {
                state.running.extend(own.downgrade().map(|read| (range.from, read)));
            }
            other
        };
        if let Some(other) = other
            && let Ok(entries) = other.await
            && let Some(found) = range.within(&entries)
        {
            return Ok(found);
        }
        let entries = own.await?;
        self.0.keep(&entries);
        Ok(entries)
    }
}

impl Drop for CatchUp {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.readers -= 1;
        if state.readers == 0 {
            *state = State::default();
        }
    }
}

impl Drop for KeptRead {
    fn drop(&mut self) {
        self.budget.give_back(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::{pending, ready};
    use magnetar_ledger::LedgerError;
    use magnetar_proto_base::ids::{EntryId, LedgerId};
    use tokio::sync::oneshot;

    use super::*;

    const ENTRY: usize = 32 << 10;

    fn stored(ids: std::ops::Range<u64>) -> Stored {
        Vec::from_iter(ids.map(|id| (Position::new(LedgerId(1), EntryId(id)), vec![id as u8; ENTRY].into())))
    }

    fn range(from: u64, up_to: u64) -> ReadRange {
        let at = |id| Position::new(LedgerId(1), EntryId(id));
        ReadRange { from: at(from), up_to: at(up_to), entries_max: 100, bytes_max: 100 * ENTRY }
    }

    /// Returns the entries if they need no read from a bookie.
    fn shared(reader: &CatchUp, range: ReadRange) -> Option<Stored> {
        reader.share(range, pending().boxed()).now_or_never()?.ok()
    }

    fn read(reader: &CatchUp, ids: std::ops::Range<u64>) {
        let read = reader.share(range(ids.start, 9_999), ready(Ok(stored(ids.clone()))).boxed());
        assert_eq!(read.now_or_never().unwrap().unwrap(), stored(ids));
    }

    #[test]
    fn a_follower_gets_the_entries_of_a_kept_read_within_its_own_limits() {
        let reads = SharedReads::new(&Arc::new(TailBudget::new(1 << 30)));
        let leader = reads.join();
        let follower = reads.join();
        read(&leader, 10..20);
        assert_eq!(shared(&follower, range(10, 99)), Some(stored(10..20)));
        assert_eq!(shared(&follower, range(12, 14)), Some(stored(12..15)));
        assert_eq!(shared(&follower, ReadRange { entries_max: 2, ..range(12, 99) }), Some(stored(12..14)));
        assert_eq!(
            shared(&follower, ReadRange { bytes_max: 3 * ENTRY, ..range(12, 99) }),
            Some(stored(12..15))
        );
        assert_eq!(shared(&follower, range(9, 99)), None);
        assert_eq!(shared(&follower, range(20, 99)), None);
    }

    #[test]
    fn a_follower_finishes_the_read_of_a_paused_leader_and_makes_its_own_if_that_fails() {
        let failure = MlError::from(LedgerError::NoSuchLedger(LedgerId(1)));
        for (outcome, expected) in [(Ok(stored(0..4)), stored(0..4)), (Err(failure), stored(0..3))] {
            let reads = SharedReads::new(&Arc::new(TailBudget::new(1 << 30)));
            let leader = reads.join();
            let follower = reads.join();
            let (respond, response) = oneshot::channel();
            let mut first = Box::pin(leader.share(range(0, 99), response.map(Result::unwrap).boxed()));
            let mut second = Box::pin(follower.share(range(0, 99), ready(Ok(stored(0..3))).boxed()));
            assert!(first.as_mut().now_or_never().is_none());
            assert!(second.as_mut().now_or_never().is_none());
            respond.send(outcome).unwrap();
            assert_eq!(second.now_or_never().unwrap().unwrap(), expected);
        }
    }

    #[test]
    fn reads_are_kept_only_for_several_readers_and_within_the_limits() {
        for (budget_bytes, bytes_max) in [(1 << 30, KEPT_BYTES_MAX), (4 << 20, 5 << 20)] {
            let budget = Arc::new(TailBudget::new(budget_bytes));
            let reads = SharedReads::new(&budget);
            let leader = reads.join();
            read(&leader, 0..50);
            assert_eq!(budget.used(), 0);
            let follower = reads.join();
            for first in (0..1_000).step_by(50) {
                read(&leader, first..first + 50);
                assert!(budget.used() <= bytes_max);
            }
            assert!(budget.used() > 0);
            drop((leader, follower));
            assert_eq!(budget.used(), 0);
        }
    }
}
