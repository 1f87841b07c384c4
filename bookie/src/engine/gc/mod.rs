//! Garbage collection: finds deleted ledgers and drops their data. A ledger counts as deleted only if a successful
//! point read of its metadata finds nothing, a grace period after an earlier such read or the event of its deletion,
//! and only if the metadata store has this bookie's cookie. Listings only supply candidates. Any metadata store
//! error ends the round without dropping anything. Nothing is dropped in restore mode.
//!
//! A watch reports deletions immediately. A periodic sweep finds the deletions that the watch missed, because
//! the bookie was down or a burst of events overflowed the watch. The sweep lists the metadata folder of each
//! local ledger, with one request per 10,000 consecutive ledger ids, and treats unlisted ledgers as
//! candidates. In a large cluster, a listing holds mostly the ledgers of other bookies, so the bookie reads its
//! own ledgers instead. It checks all of very many ledgers only if it has a reason to, and otherwise the share
//! that each sweep checks for over-replication.
//!
//! Ledgers that have been re-replicated away from this bookie are dropped too; see `overreplicated` and `moved`.

mod deletions;
mod moved;
mod overreplicated;
mod removal;
mod request;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_common::runtime::spawn_blocking;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::paths::{self, ledger_path};
use tokio::sync::Notify;

use self::deletions::Deletions;
use self::overreplicated::Overreplicated;
pub(crate) use self::request::SweepRequest;
use crate::engine::Engine;
use crate::engine::background::StopSignal;
use crate::identity::Identity;
use crate::restore_check::{Raise, RestoreCheck, StoreState};

/// Maximum number of concurrent point reads of the metadata store. They fill two of the transactions in which
/// etcd's client combines reads.
const READS_MAX: usize = 128;

/// A sweep stops listing folders once it has received this many names for each of its own ledgers, beyond
/// [`LISTED_NAMES_FREE`]. A ledger's record is about as long as this many names.
const LISTED_NAMES_PER_LEDGER: usize = 8;
const LISTED_NAMES_FREE: usize = 10_000;
/// Number of names after which a routine sweep stops in any case, so that its cost does not grow with the ledgers.
const ROUTINE_NAMES_MAX: usize = 50_000;

/// Delay before a failed round is retried. Also the minimum interval between sweeps triggered by a broken
/// watch.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maximum interval between sweeps while disk space is low, overriding the configured interval. Adds are then
/// waiting for the space of deleted ledgers, including deletions that the watch missed.
const LOW_SPACE_INTERVAL: Duration = Duration::from_secs(30);

/// Delay of the second reads for every thousand candidates. A mass deletion is then confirmed in large batches, each of
/// which costs one check of the metadata store and one log line.
const BATCH_DELAY: Duration = Duration::from_millis(10);

/// The timing settings of garbage collection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// Interval between sweeps.
    pub(crate) interval: Duration,
    /// Delay between the first sign of a ledger's deletion and the metadata read that confirms it.
    pub(crate) grace: Duration,
}

/// A function that returns whether the bookies that a ledger lists have its entries. Only a process with a ledger
/// client sets it.
pub(crate) type SurplusCheck = Arc<OnceLock<Box<dyn Fn(LedgerId) -> BoxFuture<'static, bool> + Send + Sync>>>;

/// The checks that precede the dropping of entries. All shards share them.
#[derive(Clone)]
pub(crate) struct Checks {
    pub(crate) restore: Arc<RestoreCheck>,
    pub(crate) surplus: SurplusCheck,
}

/// The background task that finds deleted ledgers and drops their data.
pub(crate) struct Collector<T> {
    pub(crate) engine: Arc<Engine<T>>,
    /// The number of the engine's shard.
    pub(crate) shard: usize,
    pub(crate) shard_count: usize,
    pub(crate) metadata: SharedMetadata,
    pub(crate) clock: SharedClock,
    pub(crate) identity: Identity,
    pub(crate) settings: Settings,
    /// Notified when ledgers have been dropped, so that the compactor can reclaim their space.
    pub(crate) freed: Arc<Notify>,
    /// The operator's request for a sweep.
    pub(crate) sweep_request: Arc<SweepRequest>,
    pub(crate) checks: Checks,
    pub(crate) stop: StopSignal,
}

/// The reason why a garbage collection round could not confirm any deletion.
#[derive(Debug, thiserror::Error)]
pub(crate) enum GcError {
    #[error("{0}")]
    Metadata(#[from] MetadataError),
    #[error(
        "the metadata store has no matching cookie for this bookie, so it was wiped or belongs to another \
         cluster; no ledger is dropped"
    )]
    UnknownBookie,
    #[error("the cluster is in restore mode")]
    RestoreMode,
}

/// The ledgers that a round checks in addition to those that the watch has reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sweep {
    None,
    /// The ledgers in as many folders as are worth listing.
    Routine,
    /// All ledgers, because the watch has missed events, an operator has asked, or space is low.
    Complete,
}

/// Ledgers that may have been deleted.
#[derive(Debug, Default)]
struct Candidates {
    /// Candidates whose metadata has not been read yet.
    new: BTreeSet<LedgerId>,
    /// Candidates whose deletion was reported or whose first metadata read found nothing, each with the time of that.
    absent: HashMap<LedgerId, Duration>,
    /// The same candidates as in `absent`, oldest first.
    absent_by_time: BTreeSet<(Duration, LedgerId)>,
}

impl<T: Send + 'static> Collector<T> {
    /// Runs garbage collection until the task is stopped.
    pub(crate) async fn run(self) {
        let deletions = Deletions::default();
        // The biased order starts the watch before the first sweep, so that sweep covers everything that the
        // watch missed.
        tokio::select! {
            biased;
            () = self.stop.wait() => {}
            () = self.listen(&deletions) => {}
            () = self.forward_sweep_requests(&deletions) => {}
            () = self.collect(&deletions) => {}
            () = self.drop_moved_ledgers() => {}
        }
    }

    /// Watches the ledger metadata and records deletions, without ever blocking the watch. Restarts the watch
    /// if it ends.
    async fn listen(&self, deletions: &Deletions) {
        loop {
            // The keys of ledgers continue with a digit. The other keys below the root are bookies and repairs.
            let [first, end] = ['0', ':'].map(|next| format!("{}/{next}", paths::ROOT));
            let mut watch = self.metadata.watch_deletions(&first..&end);
            // The watch does not report deletions from before it started, so request a sweep.
            deletions.request_sweep();
            while let Some(event) = watch.next().await {
                deletions.take(event, |ledger| self.engine.knows(ledger));
            }
            self.clock.sleep(RETRY_DELAY).await;
        }
    }

    async fn forward_sweep_requests(&self, deletions: &Deletions) {
        loop {
            self.sweep_request.next().await;
            deletions.request_sweep();
        }
    }

    async fn collect(&self, deletions: &Deletions) {
        let mut candidates = Candidates::default();
        let mut overreplicated = Overreplicated::default();
        let mut last_sweep = None;
        let mut next_sweep = self.clock.now();
        let mut mode = self.engine.mode();
        let mut has_missed = true;
        loop {
            if mode.borrow_and_update().is_low_on_space() {
                next_sweep =
                    next_sweep.min(last_sweep.map_or(Duration::ZERO, |last| last + LOW_SPACE_INTERVAL));
            }
            let wake = candidates.next_due(self.settings.grace).map_or(next_sweep, |due| due.min(next_sweep));
            let wait = self.clock.sleep(wake.saturating_sub(self.clock.now()));
            tokio::select! {
                () = deletions.wait_for_change() => {}
                () = wait => {}
                // This cannot fail, because the engine owns the sender and the collector keeps the engine
                // alive.
                _ = mode.changed() => {}
            }
            let (deleted, missed) = deletions.drain();
            for ledger in deleted {
                candidates.note_absent(ledger, self.clock.now());
            }
            has_missed |= missed;
            if missed {
                next_sweep = next_sweep.min(last_sweep.map_or(Duration::ZERO, |last| last + RETRY_DELAY));
            }
            let sweep = self.clock.now() >= next_sweep;
            let begun = self.clock.now();
            let is_urgent = has_missed || mode.borrow().is_low_on_space();
            let extent = match (sweep, is_urgent) {
                (false, _) => Sweep::None,
                (true, false) => Sweep::Routine,
                (true, true) => Sweep::Complete,
            };
            let mut round = self.round(&mut candidates, extent).await;
            if sweep && round.is_ok() {
                round = self.drop_overreplicated(&mut overreplicated, &mut candidates).await;
            }
            if matches!(round, Err(GcError::RestoreMode)) {
                self.wait_for_end_of_restore_mode().await;
                // The comparison has changed metadata, and the round may have left its sweep unfinished.
                deletions.request_sweep();
                continue;
            }
            if sweep && let Err(error) = self.checks.restore.check(Raise::IfDue).await {
                tracing::debug!(%error, "could not check for a restore of the metadata store; the next sweep retries");
            }
            self.engine.metrics().gc.round.ended(self.clock.now() - begun, &round);
            match round {
                Ok(()) if sweep => {
                    last_sweep = Some(self.clock.now());
                    has_missed = false;
                    if self.sweep_request.is_pending() {
                        self.sweep_request.done();
                        self.freed.notify_one();
                    }
                    next_sweep = self.clock.now() + self.settings.interval;
                }
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "garbage collection could not check for deleted ledgers; retrying after a delay"
                    );
                    self.clock.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Reads the metadata of every candidate that is due, and drops the ledgers whose deletion is confirmed.
    async fn round(&self, candidates: &mut Candidates, sweep: Sweep) -> Result<(), GcError> {
        if sweep != Sweep::None {
            let engine = self.engine.clone();
            let now_ms = self.clock.unix_ms();
            // The blocking task fails only if the runtime is shutting down.
            let _ = spawn_blocking(move || engine.expire_deleted(now_ms)).await;
            candidates.new.append(&mut self.unlisted(sweep).await?);
        }
        candidates.new.retain(|ledger| !candidates.absent.contains_key(ledger));
        let new: Vec<_> = candidates.new.iter().copied().collect();
        for (ledger, present) in self.read(new).await? {
            candidates.new.remove(&ledger);
            if !present {
                candidates.note_absent(ledger, self.clock.now());
            }
        }
        let due = candidates.due(self.clock.now(), self.settings.grace);
        if due.is_empty() {
            return Ok(());
        }
        let read = self.read(due).await?;
        self.check_may_drop(Raise::IfRestored).await?;
        let dead: Vec<_> = read.iter().filter(|(_, present)| !present).map(|(ledger, _)| *ledger).collect();
        for (ledger, _) in &read {
            candidates.remove_absent(*ledger);
        }
        tracing::info!(ledgers = dead.len(), "dropping the data of deleted ledgers");
        let engine = self.engine.clone();
        let now_ms = self.clock.unix_ms();
        let _ = spawn_blocking(move || engine.forget(&dead, now_ms)).await;
        self.freed.notify_one();
        Ok(())
    }

    /// Returns this bookie's ledgers that are missing from the metadata store's listings. A complete sweep
    /// also returns those whose folders were not worth listing.
    async fn unlisted(&self, sweep: Sweep) -> Result<BTreeSet<LedgerId>, GcError> {
        // Collect the local ledgers before listing the store. A ledger's metadata exists before its first
        // add, so in this order a new ledger cannot appear to be deleted.
        let engine = self.engine.clone();
        // The blocking task fails only if the runtime is shutting down.
        let folders = spawn_blocking(move || by_folder(engine.ledgers())).await.unwrap_or_default();
        let mut unlisted = BTreeSet::new();
        // List the folders one at a time, because a sweep is not urgent.
        let mut names = 0;
        let mut names_max = LISTED_NAMES_FREE;
        for (folder, ledgers) in folders {
            if names >= names_max || (sweep == Sweep::Routine && names >= ROUTINE_NAMES_MAX) {
                unlisted.extend(ledgers.into_iter().filter(|_| sweep == Sweep::Complete));
                continue;
            }
            let listed: HashSet<String> = self.metadata.children(&folder).await?.into_iter().collect();
            names += listed.len();
            names_max += LISTED_NAMES_PER_LEDGER * ledgers.len();
            unlisted
                .extend(ledgers.into_iter().filter(|ledger| !listed.contains(&folder_and_name(*ledger).1)));
        }
        Ok(unlisted)
    }

    /// Returns whether each ledger has metadata, using one point read per ledger. Fails if any read fails.
    async fn read(&self, ledgers: Vec<LedgerId>) -> Result<Vec<(LedgerId, bool)>, GcError> {
        let reads = stream::iter(ledgers).map(|ledger| async move {
            let present = self.metadata.get(&ledger_path(ledger)).await?.is_some();
            Ok((ledger, present))
        });
        reads.buffer_unordered(READS_MAX).try_collect().await
    }

    /// Returns an error unless the metadata that was read before this call is a reason to drop entries. A wiped store has
    /// neither cookies nor ledgers, and a restored one may list the wrong bookies.
    async fn check_may_drop(&self, raise: Raise) -> Result<(), GcError> {
        match self.checks.restore.check(raise).await? {
            StoreState::Current => Ok(()),
            StoreState::Restored => Err(GcError::RestoreMode),
            StoreState::Foreign => Err(GcError::UnknownBookie),
        }
    }

    async fn wait_for_end_of_restore_mode(&self) {
        tracing::info!("garbage collection is paused until the restore mode ends");
        while matches!(self.check_may_drop(Raise::IfRestored).await, Err(GcError::RestoreMode)) {
            self.clock.sleep(RETRY_DELAY).await;
        }
    }
}

impl Candidates {
    fn note_absent(&mut self, ledger: LedgerId, now: Duration) {
        let since = *self.absent.entry(ledger).or_insert(now);
        self.absent_by_time.insert((since, ledger));
    }

    fn remove_absent(&mut self, ledger: LedgerId) {
        if let Some(since) = self.absent.remove(&ledger) {
            self.absent_by_time.remove(&(since, ledger));
        }
    }

    /// Returns the time at which the next batch of candidates is read again.
    fn next_due(&self, grace: Duration) -> Option<Duration> {
        let (since, _) = self.absent_by_time.first()?;
        Some(*since + grace + BATCH_DELAY * (self.absent.len() / 1000) as u32)
    }

    /// Returns the candidates whose grace period has ended, if the next batch is due.
    fn due(&self, now: Duration, grace: Duration) -> Vec<LedgerId> {
        if self.next_due(grace).is_none_or(|due| now < due) {
            return Vec::new();
        }
        let due = self.absent_by_time.iter().take_while(|(since, _)| now >= *since + grace);
        due.map(|(_, ledger)| *ledger).collect()
    }
}

/// Groups ledgers by the folder of their metadata.
fn by_folder(ledgers: Vec<LedgerId>) -> BTreeMap<String, Vec<LedgerId>> {
    let mut folders: BTreeMap<String, Vec<LedgerId>> = BTreeMap::new();
    for ledger in ledgers {
        folders.entry(folder_and_name(ledger).0).or_default().push(ledger);
    }
    folders
}

fn folder_and_name(ledger: LedgerId) -> (String, String) {
    let path = ledger_path(ledger);
    let (folder, name) = path.rsplit_once('/').expect("a ledger's metadata path contains a slash");
    (folder.to_owned(), name.to_owned())
}
