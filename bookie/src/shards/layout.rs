//! Defines which shard stores a ledger, and where a shard keeps its files.
//!
//! These functions are part of the format of a bookie with several journals, and must never change.

use std::path::{Path, PathBuf};

use magnetar_proto_base::ids::LedgerId;

use crate::identity::{Identity, InstanceId};

/// Maximum number of shards. Each has three threads and a write cache of at least 21 MiB.
pub(crate) const SHARDS_MAX: usize = 64;

/// The start of the name of a shard's folder in a ledger directory.
const FOLDER_PREFIX: &str = "shard-";

/// Returns the number of the shard that stores a ledger.
pub(crate) fn shard_of(ledger: LedgerId, count: usize) -> usize {
    // Topics and cursors often take ids in turns, so the remainder of the id would leave shards idle. Fibonacci
    // hashing spreads even a few ids evenly.
    let mixed = ledger.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
    ((mixed * count as u64) >> 32) as usize
}

/// Returns the number of shards according to the name of one shard's folder, or `None` for any other name.
pub(crate) fn count_in(name: &str) -> Option<usize> {
    name.strip_prefix(FOLDER_PREFIX)?.split_once("-of-")?.1.parse().ok()
}

/// The directories of one shard. They look like those of a bookie with a single journal.
#[derive(Clone, Debug)]
pub(crate) struct ShardDirs {
    number: usize,
    count: usize,
    pub(crate) journal_dir: PathBuf,
    pub(crate) ledger_dirs: Vec<PathBuf>,
}

/// Returns a shard for each journal directory. A single shard uses the ledger directories themselves.
pub(crate) fn shard_dirs(journal_dirs: &[PathBuf], ledger_dirs: &[PathBuf]) -> Vec<ShardDirs> {
    let count = journal_dirs.len();
    let mut shards = Vec::new();
    for (number, journal_dir) in journal_dirs.iter().enumerate() {
        let folder = |dir: &Path| match count {
            1 => dir.to_owned(),
            _ => dir.join(format!("{FOLDER_PREFIX}{}-of-{count}", number + 1)),
        };
        let ledger_dirs = ledger_dirs.iter().map(|dir| folder(dir)).collect();
        shards.push(ShardDirs { number, count, journal_dir: journal_dir.clone(), ledger_dirs });
    }
    shards
}

impl ShardDirs {
    pub(crate) fn has_own_folders(&self) -> bool {
        self.count > 1
    }

    /// Returns whether a folder has the name of any shard of this bookie.
    pub(crate) fn is_sibling(&self, name: &str) -> bool {
        count_in(name) == Some(self.count)
    }

    /// Converts the bookie's identity into the one in this shard's files, or back.
    ///
    /// Each shard has its own instance id, so that no release takes a shard for another shard or for a whole bookie.
    /// It would report the entries of the other shards as absent.
    pub(crate) fn convert(&self, identity: &Identity) -> Identity {
        let mut bytes = *identity.instance.as_bytes();
        if self.has_own_folders() {
            bytes[14] ^= self.number as u8;
            bytes[15] ^= self.count as u8;
        }
        Identity { instance: InstanceId::from_bytes(bytes), bookie: identity.bookie.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ledger_stays_in_its_shard_in_every_release() {
        let shards = [0, 1, 2, 3, 1 << 40].map(|ledger| shard_of(LedgerId(ledger), 7));
        assert_eq!(shards, [0, 4, 1, 5, 2]);
    }

    #[test]
    fn ids_that_are_taken_in_turns_reach_every_shard() {
        for count in [2, 3, 4, 8] {
            for step in [1, 2, 3, 4, 8] {
                let mut ledgers = vec![0; count];
                for number in 0..8 * count as u64 {
                    ledgers[shard_of(LedgerId(number * step), count)] += 1;
                }
                assert!(ledgers.iter().all(|ledgers| *ledgers >= 5), "step {step}: {ledgers:?}");
            }
        }
    }
}
