//! Evens out the stored data within each pool of bookies, by moving replicas of closed ledgers from fuller to emptier ones.
//!
//! `magnetar bookie rebalance` runs this in its own process, and the auditor runs it by itself. The plan is derived from
//! the ledgers' metadata, so an interrupted rebalance resumes when it is started again. It must never move a ledger that
//! lacks a replica, because re-replication comes first.

mod automatic;
mod misplaced;
mod mover;
mod pools;
mod usage;

pub(super) use self::automatic::AutoRebalance;
pub use self::misplaced::Misplaced;
pub(super) use self::misplaced::keep_placed;
pub use self::pools::{PoolMoveError, PoolMover, is_in_pool};
pub use self::usage::Usage;

use self::mover::{Move, MoveError, Mover};
use super::drain;
use super::session::Session;
use crate::client::Client;
use futures::{StreamExt, stream};
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::MetadataError;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time to live of the lease for the ledger locks. A repair waits this long for the lock of a killed rebalance.
const LEASE_TTL: Duration = Duration::from_secs(10);

/// Maximum number of passes over all ledgers. A further pass accounts for what was written and deleted meanwhile.
const PASSES_MAX: usize = 5;

/// Maximum number of concurrent requests for the size of a bookie or of an open ledger.
const CONCURRENCY: usize = 16;

/// The settings of a rebalance.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Maximum bytes per second that are copied; 0 means no limit.
    pub bytes_per_second: u64,
    /// The fraction of its fair share by which a bookie's stored bytes may differ from that share.
    pub tolerance: f64,
    /// Whether the moves are only planned.
    pub is_dry_run: bool,
}

/// The state of a rebalance.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The stored bytes after the moves so far.
    pub usage: Usage,
    /// Number of moves. Each takes the replicas of one ledger from one bookie to another.
    pub moves: u64,
    pub moved_bytes: u64,
    /// Bytes of replicas in open ledgers, which cannot move.
    pub open_bytes: u64,
    /// Number of moves that have failed in the latest pass.
    pub failures: u64,
    /// The ledgers that spanned too few racks. They are moved before all others.
    pub misplaced: Misplaced,
    pub last_failure: Option<String>,
    /// The bookies that free the space of moved ledgers only with their daily check.
    pub slow_to_drop: BTreeSet<BookieId>,
    /// The bookies that store ledgers but are not running. Their ledgers are not moved.
    pub unavailable: BTreeSet<BookieId>,
}

/// Moves ledgers until no further move helps. Calls `report` after the first measurement and after each move.
/// Cancel-safe.
pub async fn run(
    client: &Client,
    settings: Settings,
    report: impl FnMut(&Progress),
) -> Result<Progress, MetadataError> {
    let mut rebalance = Rebalance::new(client, settings, report);
    let outcome = rebalance.run().await;
    rebalance.session.end().await;
    outcome.map(|()| Progress { slow_to_drop: rebalance.mover.slow_to_drop, ..rebalance.progress })
}

struct Rebalance<'a, R> {
    client: &'a Client,
    settings: Settings,
    mover: Mover,
    session: Session,
    progress: Progress,
    report: R,
}

fn count(last: Option<EntryId>) -> u64 {
    last.map_or(0, |last| last.0 + 1)
}

impl<'a, R: FnMut(&Progress)> Rebalance<'a, R> {
    fn new(client: &'a Client, settings: Settings, report: R) -> Self {
        Rebalance {
            mover: Mover::new(client, settings.bytes_per_second),
            session: Session::new(client.metadata_store().clone(), client.env().clock.clone(), LEASE_TTL),
            client,
            settings,
            progress: Progress::default(),
            report,
        }
    }

    async fn run(&mut self) -> Result<(), MetadataError> {
        let mover = &mut self.mover;
        let session = &mut self.session;
        self.progress.misplaced =
            misplaced::move_all(self.client, mover, session, self.settings.is_dry_run).await?;
        self.measure().await?;
        (self.report)(&self.progress);
        self.even_out().await
    }

    /// Moves ledgers until no further move helps. The usage must have been measured.
    async fn even_out(&mut self) -> Result<(), MetadataError> {
        for _ in 0..PASSES_MAX {
            let before = self.progress.moves;
            self.progress.failures = 0;
            let mut scan = self.scan();
            while self.progress.usage.deviation() > self.settings.tolerance
                && let Some(page) = scan.next().await?
            {
                for (ledger, record) in page {
                    self.spread(ledger, record).await?;
                }
            }
            if self.progress.moves == before || self.settings.is_dry_run {
                return Ok(());
            }
            // The result is measured, because the estimate misses what others have moved meanwhile.
            self.measure().await?;
        }
        Ok(())
    }

    fn scan(&self) -> LedgerScan {
        LedgerScan::new(self.client.metadata_store().clone(), self.client.env().clock.clone())
    }

    /// Adds up the ledgers of the bookies that are running and are not being drained.
    async fn measure(&mut self) -> Result<(), MetadataError> {
        let client = self.client;
        let draining = drain::draining(client.metadata_store()).await?;
        let bookies = client.directory().now();
        let members = bookies.writable().chain(bookies.read_only()).filter(|(id, _)| !draining.contains(*id));
        let members = Vec::from_iter(members.map(|(id, info)| (id.clone(), info.address())));
        let capacities = stream::iter(members).map(|(id, address)| async move {
            (id, client.disk_space(&address).await.map(|space| space.total_bytes).filter(|bytes| *bytes > 0))
        });
        let mut usage = Usage::new(capacities.buffered(CONCURRENCY).collect().await);
        for (id, info) in bookies.writable().chain(bookies.read_only()) {
            usage.set_pool(id, &info.pool);
        }
        self.progress.open_bytes = 0;
        self.progress.unavailable.clear();
        let mut scan = self.scan();
        while let Some(page) = scan.next().await? {
            let sizes = stream::iter(page).map(|(ledger, record)| async move {
                (matches!(record.state, LedgerState::Closed { .. }), replicas(client, ledger, &record).await)
            });
            for (is_closed, stored) in sizes.buffered(CONCURRENCY).collect::<Vec<_>>().await {
                for (bookie, bytes) in &stored {
                    usage.add(bookie, *bytes);
                }
                self.progress.unavailable.extend(stored.keys().cloned());
                self.progress.open_bytes += if is_closed { 0 } else { stored.values().sum() };
            }
        }
        self.progress.unavailable.retain(|bookie| !usage.contains(bookie) && !draining.contains(bookie));
        self.progress.usage = usage;
        Ok(())
    }

    /// Moves as many replicas of one ledger as is useful.
    async fn spread(&mut self, ledger: LedgerId, mut record: LedgerMetadata) -> Result<(), MetadataError> {
        let LedgerState::Closed { last_entry, length } = record.state else { return Ok(()) };
        if !record.segments.values().flatten().all(|bookie| self.progress.usage.contains(bookie)) {
            return Ok(());
        }
        loop {
            let stored = usage::replicas(&record, count(last_entry), length);
            let moves = self.progress.usage.moves(&stored, self.settings.tolerance);
            let bookies = self.client.directory().now();
            let mut moves =
                moves.iter().map(|(from, to)| Move { ledger, record: &record, segment: None, from, to });
            let is_writable = |bookie: &BookieId| bookies.writable().any(|(id, _)| id == bookie);
            let Some(planned) =
                moves.find(|planned| is_writable(planned.to) && planned.is_allowed(self.client))
            else {
                return Ok(());
            };
            if !self.settings.is_dry_run {
                match self.mover.run(&planned, self.session.lease().await).await {
                    Ok(()) => {}
                    Err(MoveError::Changed) => return Ok(()),
                    Err(MoveError::Metadata(error)) => return Err(error),
                    Err(error) => {
                        self.progress.failures += 1;
                        self.progress.last_failure = Some(format!("ledger {ledger}: {error}"));
                        return Ok(());
                    }
                }
            }
            self.progress.usage.shift(planned.from, planned.to, stored[planned.from]);
            self.progress.moves += 1;
            self.progress.moved_bytes += stored[planned.from];
            (self.report)(&self.progress);
            record = planned.result();
        }
    }
}

/// Returns the bytes that each bookie stores of a ledger. An open ledger that cannot be read counts as empty.
async fn replicas(client: &Client, ledger: LedgerId, record: &LedgerMetadata) -> BTreeMap<BookieId, u64> {
    let (last, length) = match record.state {
        LedgerState::Closed { last_entry, length } => (last_entry, length),
        _ => client
            .open(ledger, &record.password)
            .await
            .map_or((None, 0), |open| (open.last_entry(), open.length())),
    };
    usage::replicas(record, count(last), length)
}
