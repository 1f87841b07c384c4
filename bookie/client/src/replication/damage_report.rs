//! Reports a bookie's own damage to the cluster, and tells the bookie when the damage is repaired.
//!
//! A ledger of which the bookie lacks an entry is marked as under-replicated at once, and the workers restore it. The
//! bookie forgets a ledger's damage only if it has every entry that the ledger's metadata assigns to it.

use super::inventory::segments;
use super::queue::Queue;
use super::repair::check_capacity;
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use futures::{StreamExt, stream};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::local_damage::{DamagedLedger, LocalDamage};
use magnetar_common::metadata::MetadataError;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of ledgers that are checked concurrently.
const CONCURRENCY_MAX: usize = 16;
/// Minimum interval between two rounds while the bookie has damage.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between two checks of a ledger that stays marked.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time per damaged ledger by which the interval between rounds grows. The interval between checks grows ten times as
/// much. Both bound the load on the metadata store.
const TIME_PER_LEDGER: Duration = Duration::from_micros(500);

/// The task that connects a bookie's damage to re-replication.
pub struct DamageReporter {
    client: Client,
    queue: Queue,
    me: BookieId,
    damage: Arc<dyn LocalDamage>,
    open_ledger_grace: Duration,
}

/// The history of a damaged ledger that is marked as under-replicated.
#[derive(Clone, Copy)]
struct Reported {
    version: u64,
    since: Duration,
    checked_at: Duration,
}

/// The entries of a damaged ledger that the bookie should have and lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    Nothing,
    /// The bookie lacks entries of segments that cannot grow.
    Settled,
    /// The bookie lacks entries of the last segment of a ledger that is not closed, or cannot know whether it does.
    Unsettled,
}

enum Outcome {
    Repaired,
    Marked,
    /// Somebody is copying the ledger, perhaps to this bookie, so the metadata may be about to change.
    Busy,
}

impl DamageReporter {
    /// Creates the reporter for the bookie `me`. A damaged open ledger that the workers cannot restore within
    /// `open_ledger_grace` is recovered.
    pub fn new(
        client: Client,
        me: BookieId,
        damage: Arc<dyn LocalDamage>,
        open_ledger_grace: Duration,
    ) -> Self {
        let queue = Queue::new(client.metadata_store().clone());
        Self { client, queue, me, damage, open_ledger_grace }
    }

    /// Runs until it is cancelled, which is safe at any time.
    #[magnetar_common::boxed]
    pub async fn run(self) {
        let mut reported = BTreeMap::new();
        loop {
            let damaged = self.damage.damaged_ledgers();
            if damaged.is_empty() {
                reported.clear();
                self.damage.more_damage().await;
                continue;
            }
            let extra_time = TIME_PER_LEDGER * u32::try_from(damaged.len()).unwrap_or(u32::MAX);
            if let Err(error) = self.round(damaged, &mut reported, RECHECK_INTERVAL + 10 * extra_time).await {
                tracing::warn!(%error, "could not report this bookie's damaged ledgers; retrying");
            }
            self.client.env().clock.sleep(ROUND_INTERVAL + extra_time).await;
        }
    }

    async fn round(
        &self,
        mut damaged: Vec<DamagedLedger>,
        reported: &mut BTreeMap<LedgerId, Reported>,
        recheck_interval: Duration,
    ) -> Result<(), MetadataError> {
        let now = self.client.env().clock.now();
        let marked = self.queue.all().await?;
        let is_paused = self.queue.is_disabled().await?;
        reported.retain(|ledger, _| damaged.binary_search_by_key(ledger, |found| found.ledger).is_ok());
        damaged.retain(|found| {
            let waits = |known: &Reported| {
                known.version == found.version && now < known.checked_at + recheck_interval
            };
            !marked.contains(&found.ledger) || !reported.get(&found.ledger).is_some_and(waits)
        });
        let due =
            Vec::from_iter(damaged.into_iter().map(|found| (found, reported.get(&found.ledger).copied())));
        let mut checks = stream::iter(due)
            .map(|(found, known)| async move { (found, self.check(found, known, is_paused).await) })
            .buffer_unordered(CONCURRENCY_MAX);
        let mut repaired = Vec::new();
        let mut failure = None;
        while let Some((found, outcome)) = checks.next().await {
            match outcome {
                Ok(Outcome::Repaired) => repaired.push(found),
                Ok(Outcome::Marked) => {
                    let since = reported.get(&found.ledger).map_or(now, |known| known.since);
                    reported
                        .insert(found.ledger, Reported { version: found.version, since, checked_at: now });
                }
                Ok(Outcome::Busy) => {}
                Err(error) => failure = Some(error),
            }
        }
        if !repaired.is_empty() {
            tracing::info!(
                ledgers = repaired.len(),
                "this bookie has all its entries of damaged ledgers again"
            );
            crash_points::reached(CrashPoint::DamageRepaired).await;
            self.damage.forget_damage(repaired).await;
        }
        failure.map_or(Ok(()), Err)
    }

    async fn check(
        &self,
        damaged: DamagedLedger,
        known: Option<Reported>,
        is_paused: bool,
    ) -> Result<Outcome, MetadataError> {
        let ledger = damaged.ledger;
        // The lock is read first, so a copy that ends meanwhile shows in the metadata.
        let is_locked = self.queue.is_locked(ledger).await?;
        let record = match self.client.metadata(ledger).await {
            Ok(record) => Some(record),
            Err(LedgerError::NoSuchLedger(_)) => return Ok(Outcome::Repaired),
            Err(LedgerError::Metadata(error)) => return Err(error),
            Err(_) => None,
        };
        // Nobody can tell what a ledger with unreadable metadata lacks, so it stays damaged.
        let lack = record.as_ref().map_or(Lack::Settled, |record| {
            lack(damaged, record, &self.me, &self.damage.intact_entries(ledger))
        });
        if lack == Lack::Nothing {
            // A recovery writes to a replacement bookie before the metadata lists it.
            let awaits_recovery = record.is_some_and(|record| {
                record.state == LedgerState::InRecovery && !record.last_segment().1.contains(&self.me)
            });
            return Ok(if is_locked || awaits_recovery { Outcome::Busy } else { Outcome::Repaired });
        }
        let clock = &self.client.env().clock;
        // A worker may have listed the entries before the new damage was found, and must not remove the mark.
        let is_new = known.is_none_or(|known| known.version != damaged.version);
        self.queue.mark(ledger, &BTreeSet::from([self.me.clone()]), is_new, clock.unix_ms()).await?;
        if let Some(record) = record.filter(|_| lack == Lack::Unsettled && !is_paused) {
            let is_overdue = known.is_some_and(|known| clock.now() >= known.since + self.open_ledger_grace);
            // If any entry may be lost, only a recovery can show which ones exist.
            if damaged.end.is_none() || (is_overdue && check_capacity(&self.client, &record, &[]).is_ok()) {
                self.recover(ledger, &record).await?;
            }
        }
        Ok(Outcome::Marked)
    }

    async fn recover(&self, ledger: LedgerId, record: &LedgerMetadata) -> Result<(), MetadataError> {
        match self.client.recover(ledger, &record.password).await {
            Ok(_) => {
                let now_ms = self.client.env().clock.unix_ms();
                self.queue.mark(ledger, &BTreeSet::from([self.me.clone()]), true, now_ms).await?;
            }
            Err(LedgerError::NoSuchLedger(_)) => {}
            Err(error) => {
                tracing::warn!(%ledger, %error, "could not recover a damaged open ledger; retrying")
            }
        }
        Ok(())
    }
}

/// Compares the sorted `intact` entries of the bookie `me` with those that the metadata assigns to it.
fn lack(damaged: DamagedLedger, record: &LedgerMetadata, me: &BookieId, intact: &[EntryId]) -> Lack {
    let Ok(quorum) = quorum_of(damaged.ledger, record) else { return Lack::Settled };
    let mut lack = Lack::Nothing;
    for segment in segments(record) {
        let Some(slot) = segment.ensemble.iter().position(|bookie| bookie == me) else { continue };
        let Some(end) = segment.end.or(damaged.end.map(|end| end.0)) else { return Lack::Unsettled };
        let mut assigned = (segment.first..end).map(EntryId).filter(|entry| quorum.keeps(*entry, slot));
        if assigned.any(|entry| intact.binary_search(&entry).is_err()) {
            lack = if segment.end.is_some() { Lack::Settled } else { Lack::Unsettled };
        }
    }
    lack
}
