//! Persists the operator's read-only flag across restarts. The flag is set if an empty marker file exists in
//! the first journal directory, so a crash cannot leave it partly written.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use magnetar_common::storage::Storage;

use crate::engine::ReadOnlyReason;
use crate::shards::{Shard, Shards};

const NAME: &str = "READ_ONLY";

/// The operator's read-only flag, stored as a marker file in the journal directory.
pub(crate) struct ReadOnlySwitch {
    storage: Arc<dyn Storage>,
    dir: PathBuf,
    /// A lock held while the flag changes, so that the marker file and the engine stay consistent.
    changing: Mutex<()>,
}

impl ReadOnlySwitch {
    pub(crate) fn new(storage: Arc<dyn Storage>, journal_dir: PathBuf) -> Self {
        ReadOnlySwitch { storage, dir: journal_dir, changing: Mutex::new(()) }
    }

    /// Makes the engine read-only if the marker file exists. Blocks on disk I/O.
    pub(crate) fn restore(&self, shard: &Shard) -> io::Result<()> {
        if self.storage.exists(&self.dir.join(NAME))? {
            shard.set_read_only(ReadOnlyReason::Operator, true);
        }
        Ok(())
    }

    /// Sets or clears the operator's read-only flag, in the engine and on disk. After an error the engine
    /// stays read-only, and the state after a restart is unknown. Idempotent. Blocks on disk I/O.
    pub(super) fn set(&self, shards: &Shards, on: bool) -> io::Result<()> {
        let _one_at_a_time = self.changing.lock().expect("the read-only switch lock is not poisoned");
        // The engine becomes read-only before the file is created, and writable only after the file is
        // removed. The engine therefore never accepts an add while the file exists.
        if on {
            shards.set_read_only(ReadOnlyReason::Operator, true);
        }
        self.record(on)?;
        shards.set_read_only(ReadOnlyReason::Operator, on);
        Ok(())
    }

    fn record(&self, on: bool) -> io::Result<()> {
        let path = self.dir.join(NAME);
        match self.storage.exists(&path)? {
            there if there == on => {}
            true => self.storage.remove(&path)?,
            false => {
                self.storage.create(&path)?.sync_data()?;
            }
        }
        // Sync the directory even if nothing changed, because an earlier attempt may have failed at this
        // step.
        self.storage.sync_dir(&self.dir)
    }
}
