//! Notices entry logs that are deleted or truncated, or whose directory fails, while the bookie runs. It also stops
//! listing lost logs once their entries are restored.

use std::collections::BTreeSet;
use std::io;

use magnetar_proto_base::ids::LedgerId;

use crate::engine::disk::OpenLog;
use crate::engine::flush::FlushProgress;
use crate::engine::{Engine, LEDGERS_PER_TURN};
use crate::error::FatalError;
use crate::index::BadCopies;

/// Maximum number of files that one check opens. With a check every five seconds, 100,000 logs take under a minute.
const FILES_PER_CHECK_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct LogChecks {
    /// The id of the log with which the next check starts.
    next: u64,
    /// The open logs of which every entry already counts as a bad copy.
    distrusted: BTreeSet<u64>,
}

impl<T: Send + 'static> Engine<T> {
    /// Checks that the files of the open entry logs exist and have their lengths. Blocks on disk I/O.
    pub(crate) fn check_log_files(&self) {
        let mut checks = self.damage.log_checks.lock().expect("the lock of the log checks is not poisoned");
        let mut logs = {
            let state = self.lock();
            checks.distrusted.retain(|log| state.logs.contains_key(log));
            Vec::from_iter(
                state.logs.values().filter(|open| !checks.distrusted.contains(&open.log.id)).cloned(),
            )
        };
        logs.sort_unstable_by_key(|open| (open.log.id < checks.next, open.log.id));
        checks.next = logs.get(FILES_PER_CHECK_MAX).map_or(0, |open| open.log.id);
        let mut lost = BTreeSet::new();
        for (number, open) in logs.iter().enumerate() {
            let has_failed_dir = self.dirs.is_lost(open.dir as usize);
            if has_failed_dir || (number < FILES_PER_CHECK_MAX && !self.check_log_file(open)) {
                lost.insert(open.log.id);
            }
        }
        self.distrust_logs(&lost);
        checks.distrusted.append(&mut lost);
    }

    /// Returns false if the log's file is lost. A log whose length has changed gets a new index.
    fn check_log_file(&self, open: &OpenLog) -> bool {
        let log = open.log.id;
        let error = match self.disk.log_file_bytes(&open.row()) {
            Ok(bytes) if bytes == open.log.bytes => return true,
            Ok(bytes) => {
                tracing::error!(
                    log,
                    bytes,
                    expected = open.log.bytes,
                    "the length of an entry log has changed; rebuilding its index from the entries that remain"
                );
                return self.rebuild_index(open);
            }
            Err(error) => error,
        };
        // Compaction may have removed the log, and too many open files say nothing about it.
        let is_lost = error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(EIO);
        if !is_lost || !self.lock().logs.contains_key(&log) {
            return true;
        }
        tracing::error!(log, %error, "the file of an entry log is lost; its entries are restored from their replicas");
        false
    }

    /// Replaces the index of a log with one that has the entries which its file still holds. Returns false if the
    /// file cannot be read.
    fn rebuild_index(&self, old: &OpenLog) -> bool {
        let log = old.log.id;
        let Ok((rebuilt, runs, _)) = self.disk.rebuild_log(&old.row()) else { return false };
        let _no_flush = self.flush.hold();
        if !self.lock().logs.contains_key(&log) {
            return true;
        }
        for ledgers in self.ledgers_in(&BTreeSet::from([log])).chunks(LEDGERS_PER_TURN) {
            let mut state = self.lock();
            for ledger in ledgers {
                state.ledgers.lose_entries(*ledger, log);
            }
        }
        {
            let mut state = self.lock();
            state.logs.remove(&log);
            state.incomplete_logs.push(log);
        }
        self.index_log(rebuilt, &runs);
        self.damage.found.notify_one();
        true
    }

    /// Records every live entry of these logs as a bad copy.
    pub(in crate::engine) fn distrust_logs(&self, logs: &BTreeSet<u64>) {
        if logs.is_empty() {
            return;
        }
        // No entry moves to another log meanwhile.
        let _no_flush = self.flush.hold();
        for ledgers in self.ledgers_in(logs).chunks(LEDGERS_PER_TURN) {
            let mut state = self.lock();
            for ledger in ledgers {
                let parts =
                    state.ledgers.get(*ledger).map_or(Vec::new(), |known| known.runs().parts().to_vec());
                for part in parts.iter().filter(|part| logs.contains(&part.log())) {
                    let bad = BadCopies { log: part.log(), first: part.first().0, last: part.last().0 };
                    state.ledgers.note_bad_copies(*ledger, bad);
                }
            }
        }
        self.damage.found.notify_one();
    }

    /// Returns the ledgers that have live entries in any of these logs. It does not need the logs' files.
    fn ledgers_in(&self, logs: &BTreeSet<u64>) -> Vec<LedgerId> {
        self.collect_ledgers(|ledger| {
            ledger.runs().parts().iter().any(|part| logs.contains(&part.log())).then_some(ledger.id())
        })
    }

    /// Once no ledger needs them, removes the logs that could not be opened, and lets compaction rewrite those that
    /// have lost entries. Blocks on disk I/O.
    pub(in crate::engine) fn release_lost_logs(
        &self,
        progress: &mut FlushProgress,
    ) -> Result<(), FatalError> {
        let lost = {
            let mut state = self.lock();
            if !state.has_lost_log() || state.incomplete || state.ledgers.has_lost_entries() {
                return Ok(());
            }
            state.incomplete_logs.clear();
            std::mem::take(&mut state.damaged_logs)
        };
        if !self.write_checkpoint(progress)? {
            self.lock().damaged_logs = lost;
            return Ok(());
        }
        tracing::info!("every entry that is still needed from the lost entry logs is stored again");
        for row in lost {
            // The file may be gone with its disk. Otherwise the next start removes it, because it is not listed.
            _ = self.disk.remove_log(&row);
        }
        Ok(())
    }
}

/// The error number of a failed disk, which has no [`io::ErrorKind`].
const EIO: i32 = 5;
