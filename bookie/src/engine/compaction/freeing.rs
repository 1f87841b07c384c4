//! Frees the space of removed entry logs in small steps while the journal is busy on the same disk.
//!
//! A file system that discards freed blocks keeps the disk busy meanwhile, and the journal's syncs wait. No checkpoint lists
//! these logs, so the next start removes those that a crash leaves behind.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use magnetar_common::storage::File;
use parking_lot::Mutex;

use super::Compactor;
use crate::engine::Engine;
use crate::engine::background::blocking;
use crate::engine::disk::OpenLog;
use crate::error::FatalError;

/// Number of bytes that one step frees.
const STEP_BYTES: u64 = 2 << 20;
/// Length of the pause after a step, as a multiple of the step's own duration.
const PAUSE_FACTOR: u32 = 4;
/// Maximum size of the logs that are freed in steps. Further ones are removed at once, so that freeing never falls behind.
const BACKLOG_BYTES_MAX: u64 = 4 << 30;

/// The logs whose files the compactor must still remove. It is `None` unless a compactor is running.
#[derive(Default)]
pub(in crate::engine) struct RetiredLogs(Mutex<Option<VecDeque<OpenLog>>>);

impl<T: Send + 'static> Engine<T> {
    /// Removes the file of a log that no checkpoint lists, or leaves that to the compactor. Returns false if the removal has
    /// failed. Blocks on disk I/O.
    pub(in crate::engine) fn retire_log(&self, open: OpenLog) -> bool {
        if open.log.bytes > STEP_BYTES
            && self.is_journal_disk_busy()
            && let Some(retired) = &mut *self.retired.0.lock()
        {
            retired.push_back(open);
            return true;
        }
        self.remove_at_once(&open)
    }

    fn remove_at_once(&self, open: &OpenLog) -> bool {
        let removed = self.disk.remove_log(&open.row());
        if let Err(error) = &removed {
            // The log's directory may have failed.
            self.metrics.gc.failed_to_delete.add(1);
            tracing::warn!(log = open.log.id, %error, "could not remove an unused entry log; it is removed at the next start");
        }
        removed.is_ok()
    }

    /// Removes a log's name. Returns its file if nothing else can read it, so that it may be truncated. Blocks on disk I/O.
    fn unlink(&self, open: OpenLog) -> Option<Arc<dyn File>> {
        let storage = &self.disk.storage;
        let path = self.disk.log_path(&open.row())?;
        // A read may still be in progress, and an adopted log may still be a segment of the journal.
        let is_unshared =
            Arc::strong_count(&open.log) == 1 && storage.link_count(&path).is_ok_and(|names| names == 1);
        let file = if is_unshared { storage.open(&path).ok() } else { None };
        // After a power cut, a truncated file must not have its name back.
        let is_gone = self.remove_at_once(&open) && storage.sync_dir(path.parent()?).is_ok();
        file.filter(|_| is_gone)
    }

    fn should_free_in_steps(&self) -> bool {
        self.is_journal_disk_busy() && !self.mode.borrow().is_low_on_space()
    }
}

/// Frees the end of a file, and returns whether anything is left. Blocks on disk I/O.
fn shorten(file: &dyn File) -> io::Result<bool> {
    let length = file.len()?.saturating_sub(STEP_BYTES);
    file.truncate(length)?;
    Ok(length > 0)
}

impl<T: Send + 'static> Compactor<T> {
    pub(super) fn accept_retired_logs(&self) {
        self.engine.retired.0.lock().get_or_insert_default();
    }

    /// Removes the files of the retired logs. It no longer pauses once the task is asked to stop.
    pub(super) async fn free_retired_logs(&self) -> Result<(), FatalError> {
        let retired = self.engine.retired.0.lock().as_mut().map(std::mem::take).unwrap_or_default();
        if retired.is_empty() {
            return Ok(());
        }
        let free_bytes = blocking(&self.engine, |engine| engine.compaction_free_bytes()).await?;
        let backlog_bytes_max = BACKLOG_BYTES_MAX.min(free_bytes.unwrap_or(0) / 4);
        let mut backlog_bytes: u64 = retired.iter().map(|open| open.log.bytes).sum();
        for open in retired {
            let is_urgent = backlog_bytes > backlog_bytes_max;
            backlog_bytes -= open.log.bytes;
            if is_urgent || self.stop.requested() || !self.engine.should_free_in_steps() {
                blocking(&self.engine, move |engine| engine.remove_at_once(&open)).await?;
                continue;
            }
            let mut left = blocking(&self.engine, move |engine| engine.unlink(open)).await?;
            while let Some(file) = left.take() {
                let begun = self.clock.now();
                let goes_on = !self.stop.requested();
                // Closing the file frees the rest of it, so that must happen on this thread too.
                let step = move |_: &Engine<T>| {
                    Some(file).filter(|file| goes_on && shorten(&**file).unwrap_or(false))
                };
                left = blocking(&self.engine, step).await?;
                let pause = self.engine.journal_pause().max((self.clock.now() - begun) * PAUSE_FACTOR);
                tokio::select! {
                    () = self.clock.sleep(pause) => {}
                    () = self.stop.wait() => {}
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::testing::{JOURNAL, LEDGERS, Store, files, memory};

    #[test]
    fn a_log_is_truncated_only_if_nothing_else_can_read_it() {
        for (has_reader, has_second_name) in [(false, false), (true, false), (false, true)] {
            let storage = memory(&[JOURNAL, LEDGERS]);
            let store = Store::open(&storage);
            store.add(1, 0..10);
            store.flush();
            let id = store.engine.log_ids()[0];
            let open = store.engine.lock().logs.remove(&id).unwrap();
            let _reader = has_reader.then(|| Arc::clone(&open.log));
            if has_second_name {
                storage
                    .link(&files(&storage, LEDGERS, ".elog")[0], &Path::new(JOURNAL).join("segment"))
                    .unwrap();
            }
            let file = store.engine.unlink(open);
            assert_eq!(file.is_some(), !has_reader && !has_second_name);
            assert!(files(&storage, LEDGERS, ".elog").is_empty());
        }
    }

    #[test]
    fn a_file_is_freed_in_bounded_steps() {
        let file = memory(&[LEDGERS]).create(&Path::new(LEDGERS).join("log")).unwrap();
        file.truncate(2 * STEP_BYTES + 1).unwrap();
        let steps = [(); 3].map(|()| (shorten(&*file).unwrap(), file.len().unwrap()));
        assert_eq!(steps, [(true, STEP_BYTES + 1), (true, 1), (false, 0)]);
    }
}
