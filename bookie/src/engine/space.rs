//! Monitors free disk space. The bookie becomes read-only before a disk is full, and becomes writable again
//! automatically when space is freed. A [capacity](super::capacity) counts as the size of the ledger disks.

use std::io;
use std::path::Path;

use magnetar_common::storage::Space;

use super::dirs::recovery_threshold;
use super::{Engine, ReadOnlyReason, State};

/// Recovery adds are rejected too when free space falls below the reserve divided by this number. The
/// remaining space is kept for compaction and checkpoints.
const EXHAUSTED_DIVISOR: u64 = 4;

/// The reserve is capped at the disk size divided by this number, so that small disks remain usable.
const RESERVE_DISK_DIVISOR: u64 = 10;

/// Number of journal segments for which space is reserved: the rest of the active segment, and the next
/// segment.
const RESERVED_SEGMENTS: u64 = 2;

/// Journal space is reserved once free space falls below this multiple of the sum of the reserve and the
/// reserved segments. With the defaults that is 2.5 GiB, which a fast disk fills in seconds.
const RESERVE_AHEAD: u64 = 4;

/// The result of one free-space check of a disk.
#[derive(Clone, Copy)]
struct DiskSpace {
    free: u64,
    reserve: u64,
}

impl DiskSpace {
    /// Returns the number of free bytes above the reserve.
    fn spare(&self) -> u64 {
        self.free.saturating_sub(self.reserve)
    }

    /// Returns the number of free bytes that high-priority adds may use. They leave half of the reserve to
    /// compaction and to the recovery of ledgers.
    fn priority_spare(&self) -> u64 {
        self.free.saturating_sub(self.reserve / 2)
    }

    fn is_low(&self, was_low: bool) -> bool {
        self.free < if was_low { recovery_threshold(self.reserve) } else { self.reserve }
    }
}

impl<T: Send + 'static> Engine<T> {
    /// Checks the free space of every disk and updates the read-only mode accordingly. A disk whose free
    /// space cannot be read keeps its previous state. Blocks on disk I/O.
    pub(crate) fn check_space(&self) {
        self.check_shared_space(1);
    }

    /// Works like [`check_space`](Self::check_space) for one of `engines` that write to the same disks.
    pub(crate) fn check_shared_space(&self, engines: u64) {
        let was_low = self.mode.borrow().reasons().any(|reason| reason == ReadOnlyReason::LowSpace);
        self.count_stored_bytes();
        let mut dirs: Vec<DiskSpace> = Vec::new();
        for dir in self.dirs.usable() {
            let Some(space) = self.read_space(self.dirs.path(dir)) else { continue };
            let disk_space = self.with_reserve(self.space_for_logs(space));
            self.dirs.set_free(dir, disk_space.free, disk_space.reserve);
            dirs.push(disk_space);
        }
        let journal = self.read_space(&self.disk.journal_dir).map(|space| self.with_reserve(space));
        if let Some(disk_space) = journal {
            self.reserve_journal_space(disk_space);
        }
        // A journal that is waiting for space counts as low regardless of the reported free space, because a
        // quota may apply.
        let journal_waits = self.journal.queue.is_short_of_space();
        let journal_low = journal_waits || journal.map_or(was_low, |disk_space| disk_space.is_low(was_low));
        let (_, _, with_space) = self.dirs.counts();
        let best = dirs.iter().max_by_key(|disk_space| disk_space.spare()).copied();
        let disks = || journal.iter().chain(&best);
        let exhausted = journal_waits
            || disks().any(|disk_space| disk_space.free < disk_space.reserve / EXHAUSTED_DIVISOR);
        // Halve the spare space, because each entry is written to both the journal and an entry log, which
        // may be on the same disk.
        let of_journal = journal.map(|disk_space| disk_space.spare() / 2 / engines);
        // The write cache still needs its room in the entry logs, and must leave the reserve to compaction.
        let (cached, _) = self.lock().cache.size();
        let of_ledgers = best.map(|disk_space| (disk_space.spare() / engines).saturating_sub(cached) / 2);
        let credit = of_journal.into_iter().chain(of_ledgers).min();
        self.lock().space_credit = credit.unwrap_or(u64::MAX);
        let in_journal = journal.map_or(u64::MAX, |disk_space| disk_space.priority_spare() / engines);
        let in_ledgers = best.map_or(u64::MAX, |disk_space| disk_space.priority_spare() / engines);
        self.lock().priority_credit = in_journal.min(in_ledgers.saturating_sub(cached)) / 2;
        if journal_low {
            self.journal.files.remove_excess_spares();
        }
        self.set_low_space(journal_low || with_space == 0 || of_ledgers == Some(0), exhausted);
        // A flush shows how much room the cached entries really take.
        let waits_for_cache = of_ledgers == Some(0) && cached > 0;
        if with_space > 0 && (self.flush.is_stuck() || waits_for_cache) {
            self.flush.request();
        }
    }

    /// Reserves journal space when the disk is getting full, so that the journal can persist everything that
    /// the write cache can hold. This is needed because other programs may fill the disk faster than the
    /// bookie can become read-only. Nothing is reserved while there is plenty of free space, so that a new
    /// journal stays small.
    fn reserve_journal_space(&self, disk_space: DiskSpace) {
        let ahead = RESERVED_SEGMENTS * self.limits.segment_bytes;
        let is_near = disk_space.free < RESERVE_AHEAD * (disk_space.reserve + ahead);
        if is_near
            && disk_space.free >= 2 * ahead
            && let Err(error) = self.journal.files.reserve()
        {
            tracing::warn!(
                %error,
                "could not reserve disk space for the journal; retrying at the next free-space check"
            );
        }
    }

    fn with_reserve(&self, Space { free, total }: Space) -> DiskSpace {
        DiskSpace { free, reserve: self.limits.free_bytes_min.min(total / RESERVE_DISK_DIVISOR) }
    }

    fn read_space(&self, path: &Path) -> Option<Space> {
        match self.disk.storage.space(path) {
            Ok(space) => Some(space),
            Err(error) => {
                tracing::warn!(
                    dir = %path.display(),
                    %error,
                    "could not read the free space of a data directory; keeping its previous state until \
                     the next check"
                );
                None
            }
        }
    }

    /// Makes the bookie read-only after a write failed for lack of space. Recovery adds are rejected too
    /// until the next free-space check.
    pub(super) fn found_no_space(&self) {
        self.set_low_space(true, true);
    }

    /// Charges accepted bytes against the space that was spare at the last free-space check. Makes the bookie
    /// read-only when that space is used up.
    pub(super) fn spend_space(&self, state: &mut State, bytes: u64) {
        state.space_credit = state.space_credit.saturating_sub(bytes);
        state.priority_credit = state.priority_credit.saturating_sub(bytes);
        if state.space_credit == 0 {
            let mode = state.mode.with(ReadOnlyReason::LowSpace, true);
            self.change_mode(state, mode);
        }
    }

    fn set_low_space(&self, low: bool, exhausted: bool) {
        let mut state = self.lock();
        let mut mode = state.mode.with(ReadOnlyReason::LowSpace, low);
        mode.exhausted = low && exhausted;
        self.change_mode(&mut state, mode);
    }

    /// Returns the free bytes and the total bytes, summed over the file systems of the usable ledger directories and
    /// limited to the capacity. Blocks on disk I/O.
    pub(crate) fn space(&self) -> io::Result<(u64, u64)> {
        let mut sum = Space { free: 0, total: 0 };
        let mut devices = std::collections::BTreeSet::new();
        for dir in self.dirs.usable() {
            let path = self.dirs.path(dir);
            if devices.insert(self.disk.storage.identity(path)?.device) {
                let space = self.disk.storage.space(path)?;
                sum = Space { free: sum.free + space.free, total: sum.total + space.total };
            }
        }
        let Space { free, total } = self.reported_space(sum, 1);
        Ok((free, total))
    }
}
