//! Runs the periodic integrity check, which compares the entries that this bookie stores with those that it
//! should store, and marks incomplete ledgers as under-replicated. The check runs in the bookie's process and
//! queries the bookie over the network.
//!
//! A segment that can still grow is compared up to its last add confirmed. An add can still be in flight after that, or
//! after its segment ends, so an entry counts as missing only if two checks find that.

use super::holdings::Holdings;
use super::metrics::Metrics;
use super::plan::{BookieStatus, plan};
use super::queue::Queue;
use super::share::WorkShare;
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::info::EntryLister;
use crate::last_segment::LastSegment;
use magnetar_common::backoff::Backoff;
use magnetar_common::ledger_scan::{self, LedgerScan};
use magnetar_common::metadata::MetadataError;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Delay before missing entries are checked again. It is longer than a writer's timeout for a bookie's
/// response.
const RECHECK_DELAY: Duration = Duration::from_secs(15);
/// Delay between the checks of two ledgers, which limits the rate to 50 ledgers per second.
const LEDGER_DELAY: Duration = Duration::from_millis(20);
/// Maximum random delay of the integrity check after a registration, so that bookies that register together do not check
/// together.
const REGISTRATION_DELAY_MAX: Duration = Duration::from_secs(300);
/// Maximum interval between the checks of a read-only bookie. A writer that finds no replacement goes on without it.
const READ_ONLY_INTERVAL: Duration = Duration::from_secs(600);
/// Initial backoff after an integrity check that failed or skipped some ledgers. It doubles with each retry.
const BACKOFF_MIN: Duration = Duration::from_secs(60);

/// The result of comparing this bookie's entries of one ledger with those that it should have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Finding {
    Complete,
    /// This is the first entry that the bookie lacks.
    Lacks(EntryId),
    Unknown,
}

/// One registration of this bookie.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Registration {
    number: u64,
    is_writable: bool,
}

/// The task that periodically checks whether this bookie stores all the entries that the ledger metadata
/// assigns to it.
pub(crate) struct IntegrityCheck {
    pub(crate) client: Client,
    pub(crate) queue: Queue,
    pub(crate) me: BookieId,
    pub(crate) metrics: Arc<Metrics>,
    /// Interval between complete integrity checks.
    pub(crate) interval: Duration,
}

impl IntegrityCheck {
    /// Runs integrity checks until cancelled. A check runs soon after startup, and whenever the bookie registers again,
    /// because it misses entries while it is read-only, or in an outage that is too short for it to count as lost.
    pub(crate) async fn run(&self) {
        self.wait_after_registration().await;
        let mut backoff = Backoff::new(BACKOFF_MIN, self.interval);
        loop {
            let registration = self.registration();
            let is_complete = match self.check().await {
                Ok(untold) => untold == 0,
                Err(error) => {
                    tracing::warn!(%error, "could not finish the integrity check; retrying after a backoff");
                    false
                }
            };
            let wait = if is_complete {
                backoff.reset();
                self.interval
            } else {
                backoff.after_failure()
            };
            let is_read_only = registration.is_some_and(|registration| !registration.is_writable);
            let wait = if is_read_only { wait.min(READ_ONLY_INTERVAL) } else { wait };
            tokio::select! {
                biased;
                () = self.client.env().clock.sleep(wait) => {}
                () = self.wait_for_other_registration(registration) => {}
            }
        }
    }

    async fn wait_after_registration(&self) {
        let env = self.client.env();
        let delay_ms_max =
            u64::try_from(self.interval.min(REGISTRATION_DELAY_MAX).as_millis()).unwrap_or(u64::MAX);
        env.clock.sleep(Duration::from_millis(env.random.below(delay_ms_max))).await;
    }

    /// Resolves shortly after this bookie has another registration than `known`.
    async fn wait_for_other_registration(&self, known: Option<Registration>) {
        let mut directory = self.client.directory().clone();
        while self.registration().is_none_or(|registration| Some(registration) == known) {
            directory.changed().await;
        }
        self.wait_after_registration().await;
    }

    fn registration(&self) -> Option<Registration> {
        let bookies = self.client.directory().now();
        let is_writable = bookies.writable().any(|(bookie, _)| *bookie == self.me);
        Some(Registration { number: bookies.registration(&self.me)?, is_writable })
    }

    /// Checks every ledger that uses this bookie, and marks the incomplete ones. Returns the number of
    /// ledgers that could not be checked.
    async fn check(&self) -> Result<u64, MetadataError> {
        let clock = &self.client.env().clock;
        let share = WorkShare::of(&self.me, &self.client.directory().now());
        let mut walk = LedgerScan::new(self.client.metadata_store().clone(), clock.clone())
            .with_pause(share.time_for(ledger_scan::PAGE_SIZE));
        let lister = EntryLister::default();
        let mut checked = 0_u64;
        let mut lacking = 0_u64;
        let mut untold = 0_u64;
        while let Some(page) = walk.next().await? {
            let mut to_recheck = Vec::new();
            for (ledger, record) in page {
                if !record.segments.values().any(|ensemble| ensemble.contains(&self.me)) {
                    continue;
                }
                checked += 1;
                self.metrics.integrity_ledgers_checked.add(1);
                match self.inspect(&lister, ledger, &record).await {
                    Finding::Lacks(first) => to_recheck.push((ledger, first)),
                    Finding::Complete => {}
                    Finding::Unknown => untold += 1,
                }
                clock.sleep(LEDGER_DELAY).await;
            }
            if to_recheck.is_empty() {
                continue;
            }
            clock.sleep(RECHECK_DELAY).await;
            for (ledger, earlier) in to_recheck {
                let record = match self.client.metadata(ledger).await {
                    Ok(record) => record,
                    Err(LedgerError::NoSuchLedger(_)) => continue,
                    Err(_) => {
                        untold += 1;
                        continue;
                    }
                };
                let finding = self.inspect(&lister, ledger, &record).await;
                // A later entry may only be in flight, so the next integrity check decides about it.
                let is_confirmed = matches!(finding, Finding::Lacks(first) if first <= earlier);
                untold += u64::from(!is_confirmed && finding != Finding::Complete);
                if is_confirmed {
                    lacking += 1;
                    self.metrics.integrity_ledgers_incomplete.add(1);
                    tracing::warn!(%ledger, bookie = %self.me, "this bookie is missing entries of a ledger; marking the ledger as under-replicated");
                    let me = BTreeSet::from([self.me.clone()]);
                    self.queue.mark(ledger, &me, true, clock.unix_ms()).await?;
                }
            }
        }
        tracing::info!(checked, lacking, untold, "finished the integrity check of this bookie's ledgers");
        Ok(untold)
    }

    async fn inspect(&self, lister: &EntryLister, ledger: LedgerId, record: &LedgerMetadata) -> Finding {
        let Ok(quorum) = quorum_of(ledger, record) else { return Finding::Unknown };
        let bookies = self.client.directory().now();
        let Some(address) = bookies.info(&self.me).map(|info| info.address()) else {
            return Finding::Unknown;
        };
        let mine =
            |bookie: &BookieId| if *bookie == self.me { BookieStatus::Suspect } else { BookieStatus::Sound };
        let fragments = plan(record, mine).fragments;
        let mut confirmed = Ok(None);
        if fragments.iter().any(|fragment| fragment.unsettled) {
            confirmed = self.last_add_confirmed(ledger, record).await;
        }
        let holdings = match lister.entries(self.client.pool().context(), &self.me, &address, ledger).await {
            Ok(None) => Holdings::default(),
            Ok(Some(list)) => match Holdings::decode(list) {
                Ok(holdings) => holdings,
                Err(_) => return Finding::Unknown,
            },
            Err(error) => {
                tracing::debug!(%ledger, %error, "could not list this bookie's entries of a ledger; the next integrity check retries it");
                return Finding::Unknown;
            }
        };
        for fragment in &fragments {
            let last = match confirmed {
                _ if !fragment.unsettled => fragment.last,
                Ok(last) => last,
                Err(_) => return Finding::Unknown,
            };
            if let Some(last) = last
                && let Some(first) = holdings.missing(quorum, fragment.slot, fragment.segment, last).next()
            {
                return Finding::Lacks(first);
            }
        }
        Finding::Complete
    }

    async fn last_add_confirmed(
        &self,
        ledger: LedgerId,
        record: &LedgerMetadata,
    ) -> Result<Option<EntryId>, LedgerError> {
        LastSegment::plain(&self.client, ledger, record)?.last_add_confirmed().await
    }
}
