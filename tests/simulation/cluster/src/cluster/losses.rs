//! Destroys parts of a bookie's storage, plays the operator who replaces its disks, and waits for the repair.

use std::path::{Path, PathBuf};
use std::sync::Weak;
use std::time::Duration;

use magnetar_common::storage::{MemoryStorage, Storage, Unsynced};
use magnetar_ledger::replication::{drain, names, readmission};

use super::replicas::{Inspector, Replica};
use super::{Cluster, roles};
use crate::dice::Dice;
use crate::plan::{Node, StorageLoss};
use crate::world::{now, sleep};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which the cluster may report all replicas as good although one is lost.
const DETECTION_TIME_MAX: Duration = Duration::from_secs(60);
/// The time in which a loss must be repaired. It covers the longest delay after which a bookie counts as lost.
const REPAIR_TIME_MAX: Duration = Duration::from_secs(900);
/// The first bytes of a journal segment that is not merely preallocated.
const STARTED_SEGMENT: &[u8] = b"MAGJRNL";

impl Cluster {
    pub(super) async fn lose_storage(&self, bookie: usize, loss: StorageLoss) -> Result<(), String> {
        let _one_at_a_time = self.losing.lock().await;
        let inspector = Inspector::new(self).await;
        // A bookie that has never started has no storage to lose, and would simply join as a new one.
        let has_joined = async || names::cookie(&inspector.metadata, &inspector.id(bookie)).await.is_ok();
        wait_until("the bookie had joined", has_joined).await?;
        let held = inspector.held_by(bookie, Unsynced::Lost).await;
        let config = roles::bookie_config(&self.bookies[bookie], &self.plan.cluster);
        let dice = &self.world.dice;
        let disk = self.bookies[bookie].state.lock().disk.clone();
        let ledger_dir = dice.pick(&config.ledger_dirs);
        let journal_dirs = config.journal_dirs();
        let journal_dir = dice.pick(&journal_dirs);
        let all_dirs = [journal_dirs, config.ledger_dirs].concat();
        tracing::info!(bookie, ?loss, entries = held.len(), "a bookie loses storage");
        match loss {
            StorageLoss::Machine => {
                self.kill(Node::Bookie(bookie), self.plan.cluster.lost_bookie_delay);
                self.replace_disks(bookie, &all_dirs);
                let id = inspector.id(bookie);
                let is_forgotten =
                    async || drain::forget(&inspector.metadata, &inspector.clock, &id).await.is_ok();
                wait_until("the lost bookie could be forgotten", is_forgotten).await?;
            }
            StorageLoss::AllDisks => self.readmit(&inspector, bookie, &all_dirs).await?,
            StorageLoss::JournalDisk => self.readmit(&inspector, bookie, &[journal_dir]).await?,
            StorageLoss::LedgerDisk => {
                self.readmit(&inspector, bookie, std::slice::from_ref(&ledger_dir)).await?
            }
            StorageLoss::LedgerDiskInUse => disk.remove_dir_all(&ledger_dir),
            StorageLoss::DeletedLog | StorageLoss::TruncatedLog | StorageLoss::BytesOfLog => {
                if dice.percent(30) {
                    self.kill(Node::Bookie(bookie), Duration::ZERO);
                }
                damage_log(&disk, &ledger_dir, loss, dice);
            }
            StorageLoss::BytesOfJournal => {
                self.kill(Node::Bookie(bookie), Duration::ZERO);
                damage_journal(&disk, &journal_dir, dice);
            }
        }
        self.wait_for_repair(&inspector, bookie, loss, held).await?;
        if matches!(loss, StorageLoss::LedgerDiskInUse) {
            // The new disk holds nothing, but the bookie may not yet have recorded that the old one is repaired.
            let held = inspector.held_by(bookie, Unsynced::Lost).await;
            self.readmit(&inspector, bookie, &[ledger_dir]).await?;
            self.wait_for_repair(&inspector, bookie, loss, held).await?;
        }
        Ok(())
    }

    /// Kills the bookie and empties the directories. Its restarts must fail until it is readmitted.
    fn replace_disks(&self, bookie: usize, dirs: &[PathBuf]) {
        self.kill(Node::Bookie(bookie), Duration::ZERO);
        let disk = self.bookies[bookie].state.lock().disk.clone();
        for dir in dirs {
            disk.remove_dir_all(dir);
            disk.create_dir_all(dir).expect("a simulated directory can be created");
        }
    }

    async fn readmit(
        &self,
        inspector: &Inspector<'_>,
        bookie: usize,
        dirs: &[PathBuf],
    ) -> Result<(), String> {
        self.replace_disks(bookie, dirs);
        let id = inspector.id(bookie);
        let is_allowed = async || readmission::allow(&inspector.metadata, &id).await.is_ok();
        wait_until("the bookie could be readmitted", is_allowed).await
    }

    fn runs_without_damage(&self, bookie: usize) -> bool {
        let damage = self.bookies[bookie].state.lock().damage.as_ref().and_then(Weak::upgrade);
        damage.is_some_and(|damage| damage.damaged_ledgers().is_empty())
    }

    /// Waits until the replicas that the bookie held are readable again, and the cluster reports no lack.
    async fn wait_for_repair(
        &self,
        inspector: &Inspector<'_>,
        bookie: usize,
        loss: StorageLoss,
        held: Vec<Replica>,
    ) -> Result<(), String> {
        let started = now();
        let mut last_admitted = started;
        loop {
            if matches!(loss, StorageLoss::BytesOfLog) {
                self.bookies[bookie].scrub.notify_one();
            }
            sleep(POLL_INTERVAL).await;
            let census = inspector.census().await;
            if census.under_replicated > 0 || !inspector.is_registered(bookie).await {
                last_admitted = now();
            } else {
                let missing = inspector.first_missing(&held).await;
                if missing.is_none() && self.runs_without_damage(bookie) {
                    return Ok(());
                }
                if let Some(missing) = missing.filter(|_| now() > last_admitted + DETECTION_TIME_MAX) {
                    return Err(format!(
                        "after {loss:?} on bookie {bookie}, {missing:?} is lost but reported as good"
                    ));
                }
            }
            if now() > started + REPAIR_TIME_MAX {
                return Err(format!("{loss:?} on bookie {bookie} was not repaired: {census:?}"));
            }
        }
    }
}

async fn wait_until<F: Future<Output = bool>>(what: &str, is_done: impl Fn() -> F) -> Result<(), String> {
    let deadline = now() + REPAIR_TIME_MAX;
    while !is_done().await {
        if now() > deadline {
            return Err(format!("{REPAIR_TIME_MAX:?} passed before {what}"));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Returns the files in `dir` whose names contain `part`, in the order of their names, with their contents.
fn files(disk: &MemoryStorage, dir: &Path, part: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let names = disk.list(dir).unwrap_or_default();
    let paths = names.into_iter().filter(|name| name.contains(part)).map(|name| dir.join(name));
    paths.filter_map(|path| Some((path.clone(), disk.read(&path).ok()?))).collect()
}

/// Returns the length of a file without the zeros at its end.
fn used_length(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Overwrites a random range of the used part of `bytes` with zeros or with other garbage.
fn garble(bytes: &mut [u8], dice: &Dice) {
    let used = used_length(bytes);
    let start = dice.index(used);
    let end = used.min(start + dice.pick(&[1, 100, 4096, 100_000]));
    bytes[start..end].fill(dice.pick(&[0, 0xa5]));
}

fn damage_log(disk: &MemoryStorage, dir: &Path, loss: StorageLoss, dice: &Dice) {
    let mut shards = disk.list(dir).unwrap_or_default();
    shards.retain(|name| name.starts_with("shard-"));
    let dir = &if shards.is_empty() { dir.to_owned() } else { dir.join(dice.pick(&shards)) };
    let mut logs = files(disk, dir, ".elog");
    logs.retain(|(_, bytes)| used_length(bytes) > 0);
    if logs.is_empty() {
        return;
    }
    let (path, mut bytes) = logs.swap_remove(dice.index(logs.len()));
    tracing::info!(path = %path.display(), "an entry log is damaged");
    match loss {
        StorageLoss::DeletedLog => {
            disk.remove(&path).expect("the file was just listed");
            // If the sync fails, a power cut may bring the file back, which does no harm.
            _ = disk.sync_dir(dir);
            return;
        }
        StorageLoss::TruncatedLog => bytes.truncate(dice.index(used_length(&bytes))),
        _ => garble(&mut bytes, dice),
    }
    disk.overwrite(&path, &bytes).expect("the file was just listed");
}

/// Damages a segment that has a successor. Damage at the very end of a journal looks like a write that a
/// power cut has interrupted, so no bookie can detect it.
fn damage_journal(disk: &MemoryStorage, dir: &Path, dice: &Dice) {
    let mut segments = files(&disk.crash(Unsynced::Lost), dir, "journal-");
    segments.retain(|(_, bytes)| bytes.starts_with(STARTED_SEGMENT));
    segments.pop();
    if segments.is_empty() {
        return;
    }
    let (path, mut bytes) = segments.swap_remove(dice.index(segments.len()));
    tracing::info!(path = %path.display(), "a journal segment is damaged");
    garble(&mut bytes, dice);
    // The segment may have been freed since the directory was last synced.
    _ = disk.overwrite(&path, &bytes);
}
