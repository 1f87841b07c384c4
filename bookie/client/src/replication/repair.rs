//! Restores all replicas of one under-replicated ledger.
//!
//! Completed segments are repaired first. If the ledger is still open on a lost bookie, and there are enough
//! bookies for its writer's next ledger, the ledger is then fenced and recovered, and its last segment is
//! repaired. A running bookie receives its missing entries without a metadata change. A lost or draining
//! bookie is replaced in the metadata, after the new replicas are durable.

use super::copy::{CopyError, EntryCopier};
use super::holdings::Holdings;
use super::metrics::Metrics;
use super::plan::{BookieStatus, Fragment, plan, replaced};
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::info::{EntryLister, InfoError};
use crate::last_segment::LastSegment;
use crate::metadata;
use crate::placement::{self, Constraints, PlacementError};
use crate::protocol::support::Support;
use crate::reused_ids;
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::{BookieId, Code};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

/// Maximum number of times that a repair is replanned because the ledger's metadata changed. After that, the
/// repair fails and is retried later.
const REPLANS_MAX: usize = 10;

/// Delay before an entry list is requested again from a bookie that did not return one. Apache bookies with
/// DbLedgerStorage never respond to the request, and waiting for a timeout on each ledger would take longer
/// than copying it.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The outcome of a repair that did not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairOutcome {
    /// The ledger is fully replicated or has been deleted.
    Complete,
    /// The completed segments are repaired. The last segment is still open, and its writer's grace period has
    /// not ended.
    Open,
}

/// An error that left a ledger under-replicated. The worker retries the repair after any of these errors.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("{0}")]
    Placement(#[from] PlacementError),
    #[error("{0}")]
    Copy(#[from] CopyError),
    #[error("could not list the entries on bookie {bookie}: {error}")]
    ListFailed { bookie: BookieId, error: InfoError },
    #[error("bookie {0} is no longer registered")]
    Unregistered(BookieId),
    #[error("the ledger's metadata changed too often during the repair")]
    TooManyChanges,
}

/// The context for re-replicating one ledger.
pub(crate) struct Repair<'a> {
    pub(crate) client: &'a Client,
    pub(crate) metrics: &'a Metrics,
    pub(crate) limiter: &'a Mutex<RateLimiter>,
    /// Whether each bookie supports the request that lists its entries.
    pub(crate) lists: &'a Mutex<BTreeMap<BookieId, Support>>,
    pub(crate) lister: &'a EntryLister,
    pub(crate) ledger: LedgerId,
    /// The bookies that the ledger's under-replication mark lists as possibly missing replicas.
    pub(crate) suspects: &'a BTreeSet<String>,
    /// The bookies that are being drained.
    pub(crate) draining: &'a [BookieId],
}

impl Repair<'_> {
    /// Repairs the ledger. `on_plan` is called for each plan with whether the ledger needs a recovery, and
    /// returns whether the recovery may start. The repair is idempotent, and never loses replicas if it fails
    /// or is cancelled.
    pub(crate) async fn run(
        &self,
        mut on_plan: impl FnMut(bool) -> bool,
    ) -> Result<RepairOutcome, RepairError> {
        // This set holds the (segment, slot) pairs whose suspect bookie was checked and now has every entry.
        let mut sound: BTreeSet<(EntryId, usize)> = BTreeSet::new();
        // This set holds the pairs whose repair has failed. They must not keep the others from being repaired.
        let mut failed: BTreeSet<(EntryId, usize)> = BTreeSet::new();
        let mut first_error = None;
        // A bookie can lose its new replicas before the metadata lists it, and would then not report them.
        let mut new_members: Vec<BookieId> = Vec::new();
        let mut replans = 0;
        while replans < REPLANS_MAX {
            let record = match metadata::read(self.client.metadata_store(), self.ledger).await {
                Ok(current) => current.metadata,
                Err(LedgerError::NoSuchLedger(_)) => return Ok(RepairOutcome::Complete),
                Err(error) => return Err(error.into()),
            };
            let plan = plan(&record, |bookie| match self.standing(bookie) {
                BookieStatus::Sound if new_members.contains(bookie) && self.is_registered(bookie) => {
                    BookieStatus::Suspect
                }
                status => status,
            });
            let may_recover = on_plan(plan.abandoned);
            let is_left = |fragment: &&Fragment| {
                // A bookie that was complete when it was checked may since have been lost or started
                // draining.
                let place = (fragment.segment, fragment.slot);
                !failed.contains(&place)
                    && (fragment.standing != BookieStatus::Suspect || !sound.contains(&place))
            };
            // Fragments are repaired one at a time, because each metadata change can affect the best
            // placement for the next.
            if let Some(fragment) = plan.fragments.iter().find(is_left) {
                let place = (fragment.segment, fragment.slot);
                match self.repair(&record, fragment).await {
                    Ok(FragmentOutcome::Sound) => drop(sound.insert(place)),
                    Ok(FragmentOutcome::Replaced(by)) if self.may_list(&by) => new_members.push(by),
                    Ok(FragmentOutcome::Replaced(_)) => {}
                    Ok(FragmentOutcome::Changed) => replans += 1,
                    Err(error) => {
                        failed.insert(place);
                        first_error.get_or_insert(error);
                    }
                }
            } else if record.state == LedgerState::InRecovery && !plan.abandoned && !plan.fragments.is_empty()
            {
                // A suspect may have every known entry and still not know where the ledger ends. Only a successful
                // recovery shows that nothing is lost, so the mark stays until then.
                self.client.recover(self.ledger, &record.password).await?;
                sound.clear();
                failed.clear();
                first_error = None;
                replans += 1;
            } else if !plan.abandoned {
                return first_error.map_or(Ok(RepairOutcome::Complete), Err);
            } else if !may_recover {
                return first_error.map_or(Ok(RepairOutcome::Open), Err);
            } else {
                check_capacity(self.client, &record, self.draining)?;
                tracing::info!(ledger = %self.ledger, "an open ledger uses a lost or draining bookie; fencing and recovering it");
                self.client.recover(self.ledger, &record.password).await?;
                self.metrics.ledgers_recovered.add(1);
                // The entries of the last segment are known only now.
                sound.clear();
                failed.clear();
                first_error = None;
                replans += 1;
            }
        }
        Err(RepairError::TooManyChanges)
    }

    /// Returns the bookie's status for this repair. If the ledger's mark lists no bookies, every bookie is
    /// suspect.
    fn standing(&self, bookie: &BookieId) -> BookieStatus {
        let is_suspect = self.suspects.is_empty() || self.suspects.contains(bookie.as_str());
        BookieStatus::of(self.is_registered(bookie), self.draining.contains(bookie), is_suspect)
    }

    fn is_registered(&self, bookie: &BookieId) -> bool {
        self.client.directory().now().info(bookie).is_some()
    }

    /// Returns false if the bookie has recently shown that it cannot list its entries.
    fn may_list(&self, bookie: &BookieId) -> bool {
        let now = self.client.env().clock.now();
        self.lists.lock().get(bookie).is_none_or(|support| support.may_ask(now))
    }

    fn is_writable(&self, bookie: &BookieId) -> bool {
        self.client.directory().now().writable().any(|(id, _)| id == bookie)
    }

    /// Returns whether a writable bookie of the same pool accepts larger entries than this one.
    fn has_lower_size_limit(&self, bookie: &BookieId) -> bool {
        let bookies = self.client.directory().now();
        let Some(info) = bookies.info(bookie) else { return false };
        let own = bookies.frame_bytes_max(bookie);
        bookies.writable_in(&info.pool).any(|(other, _)| bookies.frame_bytes_max(other) > own)
    }

    async fn repair(
        &self,
        record: &LedgerMetadata,
        fragment: &Fragment,
    ) -> Result<FragmentOutcome, RepairError> {
        match fragment.standing {
            BookieStatus::Sound => Ok(FragmentOutcome::Sound),
            BookieStatus::Suspect => self.refill(record, fragment).await,
            BookieStatus::Leaving | BookieStatus::Gone => self.replace(record, fragment).await,
        }
    }

    /// Copies the fragment's missing entries to its bookie, which is still running.
    async fn refill(
        &self,
        record: &LedgerMetadata,
        fragment: &Fragment,
    ) -> Result<FragmentOutcome, RepairError> {
        if fragment.unsettled {
            return self.refill_open(record, fragment).await.map(|()| FragmentOutcome::Sound);
        }
        let holdings = self.holdings(&fragment.bookie).await?;
        match self.copy_missing(record, fragment, fragment.last, holdings, &fragment.bookie).await {
            // A bookie that is read-only or takes only smaller entries may reject them, in which case it is replaced instead.
            Err(RepairError::Copy(CopyError::NotStored { .. }))
                if !self.is_writable(&fragment.bookie) || self.has_lower_size_limit(&fragment.bookie) =>
            {
                self.replace(record, fragment).await
            }
            other => other.map(|()| FragmentOutcome::Sound),
        }
    }

    /// Copies the missing entries of a segment that can still grow. The writer's last entries are beyond the last add
    /// confirmed that the bookies know. They may not be acknowledged, so it is no error if no bookie returns one.
    async fn refill_open(&self, record: &LedgerMetadata, fragment: &Fragment) -> Result<(), RepairError> {
        let last_segment = LastSegment::plain(self.client, self.ledger, record)?;
        let confirmed = last_segment.last_add_confirmed().await?;
        let newest = last_segment.newest_entry().await?;
        let holdings = self.holdings(&fragment.bookie).await?;
        match self.copy_missing(record, fragment, newest.max(confirmed), holdings, &fragment.bookie).await {
            Err(RepairError::Copy(CopyError::Unreadable { entry, .. })) if Some(entry) > confirmed => Ok(()),
            copied => copied,
        }
    }

    /// Copies the fragment to another bookie, and then replaces the fragment's bookie in the ledger's
    /// metadata.
    async fn replace(
        &self,
        record: &LedgerMetadata,
        fragment: &Fragment,
    ) -> Result<FragmentOutcome, RepairError> {
        assert!(
            !fragment.unsettled,
            "re-replication must not replace a bookie in a segment that can still grow"
        );
        let constraints = Constraints::from_metadata(record);
        let ensemble = &record.segments[&fragment.segment];
        let mut ineligible = self.draining.to_vec();
        loop {
            let by = self.target(record, &constraints, ensemble, fragment.slot, &mut ineligible).await?;
            match self.move_to(record, fragment, &by).await {
                Err(RepairError::Copy(CopyError::NotStored { .. })) if self.has_lower_size_limit(&by) => {
                    ineligible.push(by)
                }
                outcome => return outcome,
            }
        }
    }

    async fn move_to(
        &self,
        record: &LedgerMetadata,
        fragment: &Fragment,
        by: &BookieId,
    ) -> Result<FragmentOutcome, RepairError> {
        // A bookie's garbage collection drops the entries of a closed ledger that does not list the bookie,
        // once no entry has arrived for a while. Writing one entry now protects the existing ones until the
        // metadata lists the bookie.
        self.copy_some(record, fragment, fragment.last, Some(Holdings::default()), by, 1).await?;
        // Entries that the target already has, from an earlier attempt or an earlier ensemble, are not copied
        // again.
        let holdings = self.holdings(by).await?;
        self.copy_missing(record, fragment, fragment.last, holdings, by).await?;
        crash_points::reached(CrashPoint::ReplicasCopied).await;
        self.record(fragment, by).await
    }

    /// Chooses the bookie that receives the fragment's replicas. Skips bookies that hold a different ledger
    /// with the same id, which can happen after the metadata store is restored from a backup.
    async fn target(
        &self,
        record: &LedgerMetadata,
        constraints: &Constraints,
        ensemble: &[BookieId],
        slot: usize,
        ineligible: &mut Vec<BookieId>,
    ) -> Result<BookieId, PlacementError> {
        loop {
            let by = placement::replacement(self.client, constraints, ensemble, slot, ineligible)?;
            if reused_ids::can_receive_replicas(self.client, self.ledger, record, &by).await {
                return Ok(by);
            }
            ineligible.push(by);
        }
    }

    /// Replaces the fragment's bookie with `by` in the ledger's metadata. Uses compare-and-set, and writes
    /// only if the metadata still matches the fragment that was copied.
    async fn record(&self, fragment: &Fragment, by: &BookieId) -> Result<FragmentOutcome, RepairError> {
        let store = self.client.metadata_store();
        let current = metadata::read(store, self.ledger).await?;
        let changed = Mutex::new(false);
        let is_recorded = |record: &LedgerMetadata| {
            record.segments.get(&fragment.segment).is_some_and(|ensemble| ensemble[fragment.slot] == *by)
        };
        let change = |record: &LedgerMetadata| {
            let after = replaced(record, fragment, by);
            let lost = after.is_none() && !is_recorded(record);
            *changed.lock() = lost;
            Ok(after)
        };
        metadata::update(store, self.ledger, current, change).await?;
        if changed.into_inner() {
            return Ok(FragmentOutcome::Changed);
        }
        tracing::info!(
            ledger = %self.ledger, segment = %fragment.segment, gone = %fragment.bookie, %by, "re-replicated a ledger fragment and replaced its bookie in the metadata"
        );
        Ok(FragmentOutcome::Replaced(by.clone()))
    }

    async fn copy_missing(
        &self,
        record: &LedgerMetadata,
        fragment: &Fragment,
        last: Option<EntryId>,
        holdings: Option<Holdings>,
        to: &BookieId,
    ) -> Result<(), RepairError> {
        self.copy_some(record, fragment, last, holdings, to, usize::MAX).await
    }

    /// Copies up to `max` of the fragment's entries that are missing from `holdings` to the bookie `to`. If
    /// `holdings` is `None`, all entries count as missing.
    async fn copy_some(
        &self,
        record: &LedgerMetadata,
        fragment: &Fragment,
        last: Option<EntryId>,
        holdings: Option<Holdings>,
        to: &BookieId,
        max: usize,
    ) -> Result<(), RepairError> {
        let Some(last) = last.filter(|last| *last >= fragment.segment) else { return Ok(()) };
        let quorum = quorum_of(self.ledger, record)?;
        let ensemble = &record.segments[&fragment.segment];
        let unavailable: Vec<BookieId> =
            ensemble.iter().filter(|bookie| !self.is_registered(bookie)).cloned().collect();
        let holdings = holdings.unwrap_or_default();
        let missing = holdings.missing(quorum, fragment.slot, fragment.segment, last).take(max);
        let copier = EntryCopier::new(self.client, self.metrics, self.limiter, self.ledger, quorum, record);
        let copied = copier.copy(missing, ensemble, &unavailable, to).await?;
        if copied > 0 && fragment.standing == BookieStatus::Suspect {
            self.metrics.entries_repaired.add(copied);
        }
        if copied > 0 {
            tracing::info!(ledger = %self.ledger, segment = %fragment.segment, %to, copied, "copied a ledger's missing entries to a bookie");
        }
        Ok(())
    }

    /// Returns the ledger's entries on the bookie, or `None` if the bookie is running but cannot list them.
    async fn holdings(&self, bookie: &BookieId) -> Result<Option<Holdings>, RepairError> {
        let bookies = self.client.directory().now();
        let address =
            bookies.info(bookie).ok_or_else(|| RepairError::Unregistered(bookie.clone()))?.address();
        let now = || self.client.env().clock.now();
        let support = |note: &dyn Fn(&mut Support)| {
            let mut lists = self.lists.lock();
            let support = lists.entry(bookie.clone()).or_default();
            note(support);
            *support
        };
        if !support(&|_| ()).may_ask(now()) {
            return Ok(None);
        }
        let context = self.client.pool().context();
        let reason = match self.lister.entries(context, bookie, &address, self.ledger).await {
            Ok(None) => return Ok(Some(Holdings::default())),
            Ok(Some(list)) => match Holdings::decode(list) {
                Ok(holdings) => {
                    support(&Support::on_answer);
                    return Ok(Some(holdings));
                }
                Err(error) => error.to_string(),
            },
            Err(error) if is_transient(&error) => {
                return Err(RepairError::ListFailed { bookie: bookie.clone(), error });
            }
            Err(error) => error.to_string(),
        };
        tracing::info!(ledger = %self.ledger, %bookie, reason, "the bookie did not list its entries of the ledger; copying all entries to it");
        support(&|support| support.on_silence(now() + LIST_RETRY_DELAY));
        Ok(None)
    }
}

/// Checks that there are enough bookies for a new ledger before an open ledger is recovered. Recovery
/// fences the writer, which then needs a full ensemble for its next ledger and would otherwise have to
/// stop.
pub(super) fn check_capacity(
    client: &Client,
    record: &LedgerMetadata,
    draining: &[BookieId],
) -> Result<(), PlacementError> {
    if record.state != LedgerState::Open {
        return Ok(());
    }
    let size = usize::try_from(record.ensemble_size).unwrap_or(usize::MAX);
    placement::ensemble(client, &Constraints::from_metadata(record), size, draining).map(drop)
}

/// Returns whether a failure to list entries is transient: the bookie was unreachable or overloaded. A bookie
/// that accepts the connection and then times out or closes it does not support the request.
pub(super) fn is_transient(error: &InfoError) -> bool {
    match error {
        InfoError::Io(error) => !matches!(
            error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        ),
        InfoError::Rejected(code) => *code == Code::TooManyRequests,
        InfoError::Timeout | InfoError::Malformed => false,
    }
}

/// The outcome of repairing one fragment.
enum FragmentOutcome {
    /// The fragment's bookie has all its entries.
    Sound,
    /// Another bookie has all the entries, and has replaced the old one in the metadata.
    Replaced(BookieId),
    /// The ledger's metadata changed during the repair, so the repair must be planned again.
    Changed,
}
