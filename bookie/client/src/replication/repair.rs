//! Restores all copies of one marked ledger.
//!
//! First the settled segments. Then, if the ledger is abandoned and there are enough bookies for its writer's
//! next one, a recovery, which fences the writer; then the last segment. A bookie that serves but lacks
//! entries gets them, without a change of the record. One that does not serve, or is to be drained, is
//! replaced in the record, after the copies are durable.

use super::copy::{CopyError, Copying, Source};
use super::holdings::Holdings;
use super::metrics::Metrics;
use super::plan::{Fragment, Standing, plan, replaced};
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::info::{self, AskError};
use crate::last_segment::LastSegment;
use crate::metadata;
use crate::placement::{self, Needs, PlacementError};
use crate::protocol::support::Support;
use crate::reused_ids;
use magnetar_common::rate_limiter::RateLimiter;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::{BookieId, Code};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

/// How often the record may change during one repair before the ledger is left for later.
const SETBACKS_MAX: usize = 10;

/// Pause before a bookie is asked again that did not list its entries. Apache's with DbLedgerStorage never do, and waiting for
/// each ledger would take longer than to copy it.
const LIST_PAUSE: Duration = Duration::from_secs(600);

/// How a repair ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repaired {
    /// Every copy is where the record says, or the ledger is gone.
    Complete,
    /// What is settled is complete; the end is open, and its writer has time yet.
    Open,
}

/// Why a ledger lacks copies still. Each is tried again later.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("{0}")]
    Placement(#[from] PlacementError),
    #[error("{0}")]
    Copy(#[from] CopyError),
    #[error("what bookie {bookie} holds cannot be told now: {error}")]
    Untold { bookie: BookieId, error: AskError },
    #[error("bookie {0} is not registered any more")]
    Left(BookieId),
    #[error("its record keeps changing")]
    Unsteady,
}

/// A repair of one ledger.
pub(crate) struct Repair<'a> {
    pub(crate) client: &'a Client,
    pub(crate) metrics: &'a Metrics,
    pub(crate) limiter: &'a Mutex<RateLimiter>,
    /// Which bookies can list the entries that they hold.
    pub(crate) lists: &'a Mutex<BTreeMap<BookieId, Support>>,
    pub(crate) ledger: LedgerId,
    /// Bookies that the mark names.
    pub(crate) suspects: &'a BTreeSet<String>,
    /// Bookies to be emptied.
    pub(crate) draining: &'a [BookieId],
}

impl Repair<'_> {
    /// Repairs the ledger. `on_plan` is told of each plan whether the ledger is abandoned, and answers whether it may be
    /// recovered. Idempotent; cancelled or failed at any point, it leaves nothing worse than before.
    pub(crate) async fn run(&self, mut on_plan: impl FnMut(bool) -> bool) -> Result<Repaired, RepairError> {
        // Suspects that were asked and have everything now.
        let mut sound: BTreeSet<(EntryId, usize)> = BTreeSet::new();
        let mut setbacks = 0;
        while setbacks < SETBACKS_MAX {
            let record = match metadata::read(self.client.metadata_store(), self.ledger).await {
                Ok(current) => current.metadata,
                Err(LedgerError::NoSuchLedger(_)) => return Ok(Repaired::Complete),
                Err(error) => return Err(error.into()),
            };
            let plan = plan(&record, |bookie| self.standing(bookie));
            let may_recover = on_plan(plan.abandoned);
            let is_left = |fragment: &&Fragment| {
                // A bookie that had everything when it was asked may have gone since, or be drained now.
                fragment.standing != Standing::Suspect || !sound.contains(&(fragment.segment, fragment.slot))
            };
            // One at a time: every change of the record may change what is best for the next.
            if let Some(fragment) = plan.fragments.iter().find(is_left) {
                match self.repair(&record, fragment).await? {
                    End::Sound => drop(sound.insert((fragment.segment, fragment.slot))),
                    End::Replaced => {}
                    End::Changed => setbacks += 1,
                }
            } else if !plan.abandoned {
                return Ok(Repaired::Complete);
            } else if !may_recover {
                return Ok(Repaired::Open);
            } else {
                self.check_room(&record)?;
                tracing::info!(ledger = %self.ledger, "recovering an abandoned ledger");
                self.client.recover(self.ledger, &record.password).await?;
                self.metrics.ledgers_recovered.add(1);
                setbacks += 1;
            }
        }
        Err(RepairError::Unsteady)
    }

    /// A recovery takes an open ledger from its writer, if it still has one. The writer needs a full ensemble
    /// for its next ledger; without enough bookies it would have to stop.
    fn check_room(&self, record: &LedgerMetadata) -> Result<(), PlacementError> {
        if record.state != LedgerState::Open {
            return Ok(());
        }
        let size = usize::try_from(record.ensemble_size).unwrap_or(usize::MAX);
        placement::ensemble(self.client, &Needs::of_record(record), size, self.draining).map(drop)
    }

    /// A mark without names is about all bookies.
    fn standing(&self, bookie: &BookieId) -> Standing {
        let is_suspect = self.suspects.is_empty() || self.suspects.contains(bookie.as_str());
        Standing::of(self.is_registered(bookie), self.draining.contains(bookie), is_suspect)
    }

    fn is_registered(&self, bookie: &BookieId) -> bool {
        self.client.directory().now().info(bookie).is_some()
    }

    fn is_writable(&self, bookie: &BookieId) -> bool {
        self.client.directory().now().writable().any(|(id, _)| id == bookie)
    }

    async fn repair(&self, record: &LedgerMetadata, fragment: &Fragment) -> Result<End, RepairError> {
        match fragment.standing {
            Standing::Sound => Ok(End::Sound),
            Standing::Suspect => self.refill(record, fragment).await,
            Standing::Leaving | Standing::Gone => self.replace(record, fragment).await,
        }
    }

    /// Gives a bookie that serves what it lacks.
    async fn refill(&self, record: &LedgerMetadata, fragment: &Fragment) -> Result<End, RepairError> {
        let last = match fragment.unsettled {
            true => LastSegment::plain(self.client, self.ledger, record)?.last_add_confirmed().await?,
            false => fragment.last,
        };
        let holdings = self.holdings(&fragment.bookie).await?;
        match self.copy_missing(record, fragment, last, holdings, &fragment.bookie).await {
            // A read-only bookie may take copies, and need not.
            Err(RepairError::Copy(CopyError::NotTaken { .. }))
                if !fragment.unsettled && !self.is_writable(&fragment.bookie) =>
            {
                self.replace(record, fragment).await
            }
            other => other.map(|()| End::Sound),
        }
    }

    /// Puts another bookie in the place of the fragment's, once it has everything.
    async fn replace(&self, record: &LedgerMetadata, fragment: &Fragment) -> Result<End, RepairError> {
        let (needs, ensemble) = (Needs::of_record(record), &record.segments[&fragment.segment]);
        let by = self.target(record, &needs, ensemble, fragment.slot).await?;
        // Garbage collection drops entries of closed ledgers that do not name the bookie, once no entry has
        // come for a while. One entry written now keeps the others until the record names the bookie.
        self.copy_some(record, fragment, fragment.last, Some(Holdings::default()), &by, 1).await?;
        // What an earlier attempt, or an earlier place in the ledger, left there need not be copied again.
        let holdings = self.holdings(&by).await?;
        self.copy_missing(record, fragment, fragment.last, holdings, &by).await?;
        self.record(fragment, &by).await
    }

    /// The bookie that gets the copies. After a restore of the metadata store a bookie may hold an older
    /// ledger of the same id, whose entries would pass for copies.
    async fn target(
        &self,
        record: &LedgerMetadata,
        needs: &Needs,
        ensemble: &[BookieId],
        slot: usize,
    ) -> Result<BookieId, PlacementError> {
        let mut unfit = self.draining.to_vec();
        loop {
            let by = placement::replacement(self.client, needs, ensemble, slot, &unfit)?;
            if reused_ids::takes_copies(self.client, self.ledger, record, &by).await {
                return Ok(by);
            }
            unfit.push(by);
        }
    }

    /// By compare-and-set, and only where the record still says what the copies were made for.
    async fn record(&self, fragment: &Fragment, by: &BookieId) -> Result<End, RepairError> {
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
            return Ok(End::Changed);
        }
        tracing::info!(
            ledger = %self.ledger, segment = %fragment.segment, gone = %fragment.bookie, %by, "copies are complete again"
        );
        Ok(End::Replaced)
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

    /// Copies at most so many of the entries that `holdings` lacks; without them, of all that the bookie should have.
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
        let away: Vec<BookieId> =
            ensemble.iter().filter(|bookie| !self.is_registered(bookie)).cloned().collect();
        // If no other bookie gives an entry, the target may have it.
        let source = if holdings.is_some() { Source::Others } else { Source::TargetLast };
        let holdings = holdings.unwrap_or_default();
        let missing = holdings.missing(quorum, fragment.slot, fragment.segment, last).take(max);
        let mut copying = Copying::new(self.client, self.metrics, self.limiter, self.ledger, quorum, record);
        copying.source = source;
        let copied = copying.copy(missing, ensemble, &away, to).await?;
        if copied > 0 {
            tracing::info!(ledger = %self.ledger, segment = %fragment.segment, %to, copied, "copied entries");
        }
        Ok(())
    }

    /// The entries that a bookie holds of the ledger; `None`: it serves but cannot list them.
    async fn holdings(&self, bookie: &BookieId) -> Result<Option<Holdings>, RepairError> {
        let bookies = self.client.directory().now();
        let address = bookies.info(bookie).ok_or_else(|| RepairError::Left(bookie.clone()))?.address();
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
        let reason = match info::entries(self.client.pool().context(), &address, self.ledger).await {
            Ok(None) => return Ok(Some(Holdings::default())),
            Ok(Some(list)) => match Holdings::decode(list) {
                Ok(holdings) => {
                    support(&Support::on_answer);
                    return Ok(Some(holdings));
                }
                Err(error) => error.to_string(),
            },
            Err(error) if is_passing(&error) => {
                return Err(RepairError::Untold { bookie: bookie.clone(), error });
            }
            Err(error) => error.to_string(),
        };
        tracing::info!(ledger = %self.ledger, %bookie, reason, "a bookie does not tell what it holds; copying everything");
        support(&|support| support.on_silence(now() + LIST_PAUSE));
        Ok(None)
    }
}

/// Whether the bookie may tell later: it was not reached, or has too much to do. One that was reached and says nothing, or
/// ends the connection, does not know the question.
fn is_passing(error: &AskError) -> bool {
    match error {
        AskError::Io(error) => !matches!(
            error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        ),
        AskError::Refused(code) => *code == Code::TooManyRequests,
        AskError::Silent | AskError::Senseless => false,
    }
}

/// How the repair of one fragment ended.
enum End {
    /// Its bookie has everything.
    Sound,
    /// Another bookie has, and is recorded.
    Replaced,
    /// The record is another one than was planned for.
    Changed,
}
