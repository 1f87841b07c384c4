//! Garbage collection: finds ledgers that were deleted, and forgets them. That takes two proofs: two point reads of the
//! ledger's metadata that succeeded and found nothing, the grace period apart, from a store that knows this bookie.
//! Watches and listings only say where to look. Any error of the store ends a round with nothing forgotten.
//!
//! A watch tells of deletions at once. What it misses (while the bookie was down, or in a burst that was too long for
//! it) is found by a sweep: the names next to each ledger of this bookie are listed, one request for up to 10,000
//! ledgers in a row, and a ledger that is not listed becomes a suspect. A million ledgers cost the store a hundred
//! requests a sweep.
//!
//! Ledgers that only other bookies hold by now are dropped too: see `overreplicated`.

mod deletions;
mod overreplicated;
mod removal;
mod request;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::paths::{self, ledger_path};
use tokio::sync::Notify;

use self::deletions::Deletions;
use self::overreplicated::Overreplicated;
pub(crate) use self::request::SweepRequest;
use crate::cookie;
use crate::engine::Engine;
use crate::engine::background::Stop;
use crate::identity::Identity;

/// Point reads that may be under way at once: some ten thousand a second against a store a millisecond away, and no
/// flood for one that is slower.
const READS_MAX: usize = 32;

/// A failed round is tried again after this; sweeps that a broken watch asks for are at least this far apart.
const RETRY: Duration = Duration::from_secs(5);

/// While there is little space, sweeps are no further apart than this, whatever the settings say: adds wait for the
/// space of deleted ledgers, also of those that no watch told of.
const LOW_SPACE_INTERVAL: Duration = Duration::from_secs(30);

/// When ledgers are looked for and forgotten.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// Between two sweeps.
    pub(crate) interval: Duration,
    /// Between the two reads that prove an absence.
    pub(crate) grace: Duration,
}

/// See the module.
pub(crate) struct Collector<T> {
    pub(crate) engine: Arc<Engine<T>>,
    pub(crate) metadata: SharedMetadata,
    pub(crate) clock: SharedClock,
    /// The bookie that the store must know.
    pub(crate) identity: Identity,
    pub(crate) settings: Settings,
    /// Notified when ledgers were forgotten: the compactor can free their space.
    pub(crate) freed: Arc<Notify>,
    /// The operator's request for a sweep.
    pub(crate) asked: Arc<SweepRequest>,
    pub(crate) stop: Stop,
}

/// Why nothing is forgotten now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoProof {
    #[error("{0}")]
    Metadata(#[from] MetadataError),
    #[error(
        "the metadata store does not know this bookie: it was emptied, or is another one; no ledger is forgotten"
    )]
    Stranger,
}

/// Ledgers that may have been deleted.
#[derive(Debug, Default)]
struct Suspects {
    /// Not looked at yet.
    new: BTreeSet<LedgerId>,
    /// Read once and not found, with the time after that read.
    absent: HashMap<LedgerId, Duration>,
}

impl<T: Send + 'static> Collector<T> {
    /// Looks for deleted ledgers until told to stop.
    pub(crate) async fn run(self) {
        let deletions = Deletions::default();
        // The watch begins before the first sweep, which then need not be repeated for what it may have missed.
        tokio::select! {
            biased;
            () = self.stop.wait() => {}
            () = self.listen(&deletions) => {}
            () = self.take_requests(&deletions) => {}
            () = self.collect(&deletions) => {}
        }
    }

    /// Notes what the watch tells, and never keeps it waiting.
    async fn listen(&self, deletions: &Deletions) {
        loop {
            let mut watch = self.metadata.watch(&format!("{}/", paths::ROOT));
            // No event tells of what was deleted before this watch began.
            deletions.missed_some();
            while let Some(event) = watch.next().await {
                deletions.take(event, |ledger| self.engine.knows(ledger));
            }
            self.clock.sleep(RETRY).await;
        }
    }

    async fn take_requests(&self, deletions: &Deletions) {
        loop {
            self.asked.next().await;
            deletions.missed_some();
        }
    }

    async fn collect(&self, deletions: &Deletions) {
        let (mut suspects, mut overreplicated) = (Suspects::default(), Overreplicated::default());
        let (mut last_sweep, mut next_sweep) = (None, self.clock.now());
        let mut mode = self.engine.mode();
        loop {
            if mode.borrow_and_update().is_low_on_space() {
                next_sweep =
                    next_sweep.min(last_sweep.map_or(Duration::ZERO, |last| last + LOW_SPACE_INTERVAL));
            }
            let wake = suspects.next_due(self.settings.grace).map_or(next_sweep, |due| due.min(next_sweep));
            let wait = self.clock.sleep(wake.saturating_sub(self.clock.now()));
            tokio::select! {
                () = deletions.something() => {}
                () = wait => {}
                // It cannot fail: the engine has the sender, and the collector holds the engine.
                _ = mode.changed() => {}
            }
            let (deleted, missed) = deletions.drain();
            suspects.new.extend(deleted);
            if missed {
                next_sweep = next_sweep.min(last_sweep.map_or(Duration::ZERO, |last| last + RETRY));
            }
            let sweep = self.clock.now() >= next_sweep;
            let begun = self.clock.now();
            let mut round = self.round(&mut suspects, sweep).await;
            if sweep && round.is_ok() {
                round = self.drop_overreplicated(&mut overreplicated).await;
            }
            self.engine.metrics().gc.round.ended(self.clock.now() - begun, &round);
            match round {
                Ok(()) if sweep => {
                    last_sweep = Some(self.clock.now());
                    if self.asked.is_pending() {
                        self.asked.done();
                        self.freed.notify_one();
                    }
                    next_sweep = self.clock.now() + self.settings.interval;
                }
                Ok(()) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot look for deleted ledgers now");
                    self.clock.sleep(RETRY).await;
                }
            }
        }
    }

    /// Reads the metadata of every suspect that is due, and forgets those that are proven to be deleted.
    async fn round(&self, suspects: &mut Suspects, sweep: bool) -> Result<(), NoProof> {
        if sweep {
            let (engine, now_ms) = (self.engine.clone(), self.clock.unix_ms());
            // The runtime is ending when this cannot be done.
            let _ = tokio::task::spawn_blocking(move || engine.expire_deleted(now_ms)).await;
            suspects.new.append(&mut self.unlisted().await?);
        }
        let new: Vec<_> = suspects.new.iter().copied().collect();
        for (ledger, present) in self.read(new).await? {
            suspects.new.remove(&ledger);
            if !present {
                suspects.absent.entry(ledger).or_insert(self.clock.now());
            }
        }
        let due = suspects.due(self.clock.now(), self.settings.grace);
        if due.is_empty() {
            return Ok(());
        }
        let read = self.read(due).await?;
        self.check_known().await?;
        let dead: Vec<_> = read.iter().filter(|(_, present)| !present).map(|(ledger, _)| *ledger).collect();
        for (ledger, _) in &read {
            suspects.absent.remove(ledger);
        }
        tracing::info!(ledgers = dead.len(), "forgetting deleted ledgers");
        let (engine, now_ms) = (self.engine.clone(), self.clock.unix_ms());
        let _ = tokio::task::spawn_blocking(move || engine.forget(&dead, now_ms)).await;
        self.freed.notify_one();
        Ok(())
    }

    /// Ledgers of this bookie that no listing names.
    async fn unlisted(&self) -> Result<BTreeSet<LedgerId>, NoProof> {
        let mut folders: BTreeMap<String, Vec<LedgerId>> = BTreeMap::new();
        // The bookie's ledgers are taken before the store is asked: metadata exists before a ledger's first add, so a
        // new ledger cannot look deleted.
        for ledger in self.engine.ledgers() {
            folders.entry(folder_and_name(ledger).0).or_default().push(ledger);
        }
        let mut unlisted = BTreeSet::new();
        // One at a time: a sweep is not urgent.
        for (folder, ledgers) in folders {
            let listed: HashSet<String> = self.metadata.children(&folder).await?.into_iter().collect();
            unlisted
                .extend(ledgers.into_iter().filter(|ledger| !listed.contains(&folder_and_name(*ledger).1)));
        }
        Ok(unlisted)
    }

    /// Point reads: whether each ledger has metadata. The first error is the result of all.
    async fn read(&self, ledgers: Vec<LedgerId>) -> Result<Vec<(LedgerId, bool)>, NoProof> {
        let reads = stream::iter(ledgers).map(|ledger| async move {
            let present = self.metadata.get(&ledger_path(ledger)).await?.is_some();
            Ok((ledger, present))
        });
        reads.buffer_unordered(READS_MAX).try_collect().await
    }

    /// Fails unless the store has this bookie's cookie: a store that was emptied has neither cookie nor ledgers.
    async fn check_known(&self) -> Result<(), NoProof> {
        let known = cookie::known_instance(&self.metadata, &self.identity.bookie).await?;
        (known == Some(self.identity.instance.to_string())).then_some(()).ok_or(NoProof::Stranger)
    }
}

impl Suspects {
    /// When the next absence may be proved.
    fn next_due(&self, grace: Duration) -> Option<Duration> {
        self.absent.values().min().map(|since| *since + grace)
    }

    fn due(&self, now: Duration, grace: Duration) -> Vec<LedgerId> {
        let due = self.absent.iter().filter(|(_, since)| now >= **since + grace);
        due.map(|(ledger, _)| *ledger).collect()
    }
}

fn folder_and_name(ledger: LedgerId) -> (String, String) {
    let path = ledger_path(ledger);
    let (folder, name) = path.rsplit_once('/').expect("a ledger's key has folders");
    (folder.to_owned(), name.to_owned())
}
