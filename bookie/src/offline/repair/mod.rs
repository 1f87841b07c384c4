//! Repairs the files of a damaged bookie, without inventing data or hiding a loss.
//!
//! An entry log with a damaged index, slot or header is rewritten from its intact entries, and the damaged
//! file is kept next to it. A damaged segment header is rewritten if the segment's records determine its
//! content. A damaged identity file is rewritten from the identity files in the other directories.
//!
//! A repair must never turn an unreadable entry into an absent one. A lost entry with known ids stays in the
//! index with an unreadable record. If the ids are lost too, the operator must explicitly accept the loss.

mod journal;
mod logs;

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use magnetar_common::storage::Storage;
use serde::Serialize;

use super::report::Finding;
use super::store::Store;
use super::{Dirs, OfflineError};
use crate::checkpoint::{self, Checkpoint, ReadError};
use crate::files;
use crate::identity::{self, IdentityError};

/// The options of a repair.
#[derive(Clone, Copy, Debug, Default)]
pub struct Repair {
    /// Whether to modify files. If false, the repair is a dry run that only reports its steps.
    pub write: bool,
    /// Whether to accept the loss of entries with unknown ids, which are then reported as absent. Entry logs
    /// are rewritten without those entries, missing logs are removed from the checkpoint, and the flag for a
    /// damaged journal is cleared.
    pub accept_loss: bool,
}

/// An action that a repair performs, would perform in a dry run, or cannot perform.
#[derive(Clone, Debug, Serialize)]
#[serde(tag = "step", rename_all = "kebab-case")]
pub enum Step {
    /// An entry log is rewritten. Its `unreadable` lost entries stay in the index as unreadable records.
    RewriteLog {
        file: PathBuf,
        damaged_kept_as: PathBuf,
        entries: u64,
        unreadable: u64,
    },
    RewriteSegmentHeader {
        file: PathBuf,
        first_sequence: u64,
    },
    RewriteStamp {
        file: PathBuf,
    },
    /// A damaged copy of the checkpoint is rewritten from an intact copy.
    RewriteCheckpoint {
        file: PathBuf,
    },
    /// An entry log that does not exist is removed from the checkpoint.
    DropLog {
        file: PathBuf,
    },
    /// The flag that acknowledged journal records are missing is cleared from the checkpoint.
    AcceptLoss {
        file: PathBuf,
    },
    /// Data is lost and cannot be recovered by a repair.
    Unsaved(Finding),
    /// A file is not repaired. `reason` explains why, and what the operator must do first.
    Refused {
        file: PathBuf,
        reason: String,
    },
}

/// The totals of a repair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Repaired {
    /// Number of files that were repaired, or that would be repaired in a dry run.
    pub files: u64,
    pub unsaved: u64,
    pub refused: u64,
    pub written: bool,
}

/// Repairs the bookie's files as far as possible, and reports each step to `on_step`. Holds the directory locks
/// while it runs. Safe to run again after a crash. Blocks on disk I/O.
pub fn repair(
    storage: &Arc<dyn Storage>,
    dirs: &Dirs,
    options: Repair,
    on_step: &mut dyn FnMut(Step),
) -> Result<Repaired, OfflineError> {
    let store = if options.write { Store::lock(storage, dirs)? } else { Store::open(storage, dirs)? };
    if let Some(path) = store.in_use.clone() {
        return Err(OfflineError::InUse { path });
    }
    let repaired = Repaired { written: options.write, ..Repaired::default() };
    let mut repairer = Repairer {
        store: &store,
        writable: storage,
        options,
        on_step,
        repaired,
        sizes: HashMap::new(),
        dropped: HashSet::new(),
        journal_lost: false,
    };
    repairer.stamps()?;
    repairer.journal()?;
    repairer.logs()?;
    repairer.checkpoint()?;
    Ok(repairer.repaired)
}

struct Repairer<'a> {
    store: &'a Store,
    /// The writable storage that underlies the store's read-only view.
    writable: &'a Arc<dyn Storage>,
    options: Repair,
    on_step: &'a mut dyn FnMut(Step),
    repaired: Repaired,
    /// The new sizes of the rewritten entry logs, by log id and directory index.
    sizes: HashMap<(u64, u32), u64>,
    /// The entry logs to remove from the checkpoint, by log id and directory index.
    dropped: HashSet<(u64, u32)>,
    /// Whether the journal has missing records that no start has yet flagged in the checkpoint.
    journal_lost: bool,
}

impl Repairer<'_> {
    fn step(&mut self, step: Step) {
        match &step {
            Step::Unsaved(_) => self.repaired.unsaved += 1,
            Step::Refused { .. } => self.repaired.refused += 1,
            _ => self.repaired.files += 1,
        }
        (self.on_step)(step);
    }

    fn refuse(&mut self, file: &Path, reason: impl Into<String>) {
        self.step(Step::Refused { file: file.to_owned(), reason: reason.into() });
    }

    fn stamps(&mut self) -> Result<(), OfflineError> {
        let store = self.store;
        let whole = store.stamps.iter().find(|stamp| stamp.exact);
        let whole = whole.and_then(|stamp| stamp.found.as_ref().ok()?.as_ref());
        let whole = whole.filter(|identity| identity.instance == store.instance);
        let dirs = identity::data_dirs(&store.dirs.journal_dir, &store.dirs.ledger_dirs);
        for (stamp, dir) in store.stamps.iter().zip(&dirs) {
            let damaged = match &stamp.found {
                Ok(Some(found)) => !stamp.exact && whole == Some(found),
                Err(IdentityError::Damaged { .. }) => true,
                _ => false,
            };
            match whole {
                Some(identity) if damaged => {
                    self.step(Step::RewriteStamp { file: stamp.path.clone() });
                    if self.options.write {
                        dir.write_stamp(&**self.writable, identity).map_err(OfflineError::io(&stamp.path))?;
                    }
                }
                _ if damaged => self.refuse(
                    &stamp.path,
                    "the identity file is damaged, and no other directory has an intact identity file to \
                     restore it from",
                ),
                _ if matches!(&stamp.found, Ok(found) if found.as_ref() != whole || whole.is_none()) => {
                    let reason = "the identity file is missing or belongs to another bookie: replace the directory \
                         with the correct one";
                    self.refuse(&stamp.path, reason);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Rewrites every copy of the checkpoint if a copy is damaged or the repair has changed the checkpoint's
    /// content.
    fn checkpoint(&mut self) -> Result<(), OfflineError> {
        let store = self.store;
        let path = store.checkpoint_path();
        let found = match &store.checkpoint {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(()),
            Err(error) => {
                let reason = format!(
                    "{error}: its fences and master keys are stored nowhere else; decommission this bookie \
                     and re-replicate its ledgers from other bookies"
                );
                self.refuse(&path, reason);
                return Ok(());
            }
        };
        let mut new = found.clone();
        new.logs.retain(|row| !self.dropped.contains(&(row.log, row.dir)));
        for row in &mut new.logs {
            row.bytes = self.sizes.get(&(row.log, row.dir)).copied().unwrap_or(row.bytes);
        }
        if self.options.accept_loss {
            for damage in new.ledgers.iter_mut().filter_map(|row| row.notes.damage.as_mut()) {
                damage.lost_below = 0;
            }
        }
        if found.incomplete {
            self.incomplete(&path, &mut new);
        }
        let damaged = |dir: &&Path| match checkpoint::read(&store.storage, dir) {
            Ok(copy) => copy.is_some_and(|copy| copy.unread.is_some()),
            Err(error) => matches!(error, ReadError::Format(_)),
        };
        for dir in store.dirs.all().filter(damaged) {
            self.step(Step::RewriteCheckpoint { file: dir.join(checkpoint::NAME) });
        }
        let some_damaged = store.dirs.all().any(|dir| damaged(&dir));
        if !self.options.write || (new == *found && !some_damaged) {
            return Ok(());
        }
        new.number += 1;
        let encoded = new.encode();
        for dir in store.dirs.all() {
            let replaced = files::replace(&**self.writable, dir, checkpoint::NAME, &encoded);
            replaced.map_err(OfflineError::io(dir.join(checkpoint::NAME)))?;
        }
        Ok(())
    }

    /// Clears the checkpoint's flag for missing journal records if the operator accepts the loss, and
    /// otherwise reports that the repair is refused.
    fn incomplete(&mut self, path: &Path, new: &mut Checkpoint) {
        let reason = "an earlier start found that acknowledged journal records are missing and logged their \
             sequence numbers; the bookie is read-only and reports no entry as absent: re-replicate its \
             ledgers from other bookies first, then use --accept-loss";
        if self.journal_lost {
            // Clearing the flag is pointless, because the next start would find the missing records and set
            // it again.
            return;
        }
        if self.options.accept_loss {
            self.step(Step::AcceptLoss { file: path.to_owned() });
            new.incomplete = false;
        } else {
            self.refuse(path, reason);
        }
    }
}
