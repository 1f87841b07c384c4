//! Drains bookies before they are decommissioned. A drain request is a record in the metadata store, which
//! the bookie, the auditor and the workers act on. The request stays until it is cancelled.

use super::names::{self, NameError, UnknownBookie};
use super::queue::{MarkRequest, Queue};
use super::readmission;
use crate::client::Client;
use crate::error::LedgerError;
use crate::metadata;
use crate::placement::{Isolation, Topology};
use magnetar_common::bookies::Bookies;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Value};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::LedgerState;
use magnetar_proto_bookkeeper::underreplication::leader_path;
use std::collections::BTreeSet;

/// Maximum number of remaining ledgers that a progress report lists.
const EXAMPLES: usize = 10;

/// Requests that a bookie be drained: it becomes read-only, and its replicas are copied to other bookies.
/// Idempotent.
pub async fn request(store: &SharedMetadata, bookie: &BookieId) -> Result<(), MetadataError> {
    request_as(store, bookie, "").await
}

/// Works like [`request`], and records a name by which the author recognises its own request.
pub async fn request_as(
    store: &SharedMetadata,
    bookie: &BookieId,
    author: &str,
) -> Result<(), MetadataError> {
    store.put(&layout::draining(bookie), author.to_owned().into(), Expect::Any).await.map(drop)
}

/// Returns the author of a bookie's drain request, which is empty for an operator, or `None` if there is no request.
pub async fn author(store: &SharedMetadata, bookie: &BookieId) -> Result<Option<String>, MetadataError> {
    let request = store.get(&layout::draining(bookie)).await?;
    Ok(request.map(|request| String::from_utf8_lossy(&request.bytes).into_owned()))
}

/// Cancels the request to drain a bookie. Replicas that were already moved stay on their new bookies.
/// Idempotent.
pub async fn cancel(store: &SharedMetadata, bookie: &BookieId) -> Result<(), MetadataError> {
    match store.delete(&layout::draining(bookie), Expect::Any).await {
        Err(MetadataError::NotFound { .. }) => Ok(()),
        other => other,
    }
}

/// Returns the bookies that have a drain request.
pub async fn draining(store: &SharedMetadata) -> Result<BTreeSet<BookieId>, MetadataError> {
    let names = store.children(layout::DRAINING).await?;
    Ok(names.iter().filter_map(|name| BookieId::new(name).ok()).collect())
}

/// The progress of draining a bookie.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Number of ledgers that still have the bookie in an ensemble.
    pub ledgers: u64,
    /// Number of unclosed ledgers that have the bookie in their last ensemble. They wait for an ensemble
    /// change by their writer, or for a recovery.
    pub open: u64,
    /// Number of ledgers whose metadata could not be decoded. They may or may not use the bookie.
    pub unreadable: u64,
    /// A sample of the ledgers that still use the bookie, lowest ids first.
    pub examples: Vec<LedgerId>,
}

impl Progress {
    /// Returns whether the drain is complete, so that no ledger needs the bookie.
    pub fn is_done(&self) -> bool {
        self.left() == 0
    }

    /// Returns the number of ledgers that use the bookie or whose metadata is unreadable.
    pub fn left(&self) -> u64 {
        self.ledgers + self.unreadable
    }
}

/// Scans all ledgers and counts those that still use the bookie.
pub async fn progress(
    store: &SharedMetadata,
    clock: &SharedClock,
    bookie: &BookieId,
) -> Result<Progress, MetadataError> {
    let mut walk = LedgerScan::new(store.clone(), clock.clone());
    let mut progress = Progress::default();
    while let Some(page) = walk.next().await? {
        for (ledger, record) in page {
            if !record.segments.values().any(|ensemble| ensemble.contains(bookie)) {
                continue;
            }
            progress.ledgers += 1;
            let is_open = !matches!(record.state, LedgerState::Closed { .. });
            if is_open && record.last_segment().1.contains(bookie) {
                progress.open += 1;
            }
            if progress.examples.len() < EXAMPLES {
                progress.examples.push(ledger);
            }
        }
    }
    progress.unreadable = walk.undecodable().len() as u64;
    Ok(progress)
}

/// Describes why a drain cannot finish, if the metadata shows a reason. Checks only the ledgers in `progress.examples`.
pub async fn obstacle(
    store: &SharedMetadata,
    bookie: &BookieId,
    progress: &Progress,
) -> Result<Option<String>, LedgerError> {
    if progress.ledgers == 0 {
        return Ok(None);
    }
    if Queue::new(store.clone()).is_disabled().await? {
        return Ok(Some("re-replication is paused; run `magnetar admin bookies resume-recovery`".to_owned()));
    }
    if store.get(&leader_path()).await?.is_none() {
        return Ok(Some("no auditor is elected; some bookie must run without --no-auto-recovery".to_owned()));
    }
    let bookies = Bookies::read(store).await?;
    let leaving = draining(store).await?;
    let topology = Topology::read(store).await?;
    for &ledger in &progress.examples {
        let record = match metadata::read(store, ledger).await {
            Ok(current) => current.metadata,
            Err(LedgerError::NoSuchLedger(_)) => continue,
            Err(error) => return Err(error),
        };
        let isolation = Isolation::of(&record.custom);
        let pool = &isolation.servers.pool;
        for ensemble in record.segments.values().filter(|ensemble| ensemble.contains(bookie)) {
            let can_take = |id: &BookieId| {
                !ensemble.contains(id)
                    && !leaving.contains(id)
                    && isolation.tier(&topology, id, pool).is_some()
            };
            if !bookies.writable_in(pool).any(|(id, _)| can_take(id)) {
                let mut advice = "add a bookie".to_owned();
                if !isolation.servers.primary.is_empty() {
                    advice += " to the ledger's groups";
                }
                if !pool.is_default() {
                    advice += &format!(" with --pool {pool}");
                }
                return Ok(Some(format!("no other writable bookie can take ledger {ledger}; {advice}")));
            }
        }
    }
    Ok(None)
}

/// An error from removing a bookie's identity with [`forget`].
#[derive(Debug, thiserror::Error)]
pub enum ForgetError {
    /// The cluster has no bookie with this id.
    #[error(transparent)]
    Unknown(#[from] UnknownBookie),
    /// The bookie is still running.
    #[error("bookie {0} is registered, or registered again during the check; stop it first")]
    Registered(BookieId),
    /// Some ledgers still have replicas on the bookie.
    #[error("{} ledgers still use bookie {bookie}; wait until they are re-replicated", .progress.left())]
    Needed {
        /// The bookie that was to be removed.
        bookie: BookieId,
        /// The ledgers that still use the bookie.
        progress: Progress,
    },
    /// A request to the metadata store failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// Deletes the cookie of a stopped bookie that no ledger uses, so that its id can be reused.
pub async fn forget(
    store: &SharedMetadata,
    clock: &SharedClock,
    bookie: &BookieId,
) -> Result<(), ForgetError> {
    let known = cookie_of_stopped(store, bookie).await?;
    let progress = progress(store, clock, bookie).await?;
    if !progress.is_done() {
        return Err(ForgetError::Needed { bookie: bookie.clone(), progress });
    }
    delete_cookie(store, bookie, known).await
}

/// Fails unless the bookie exists and is not running.
pub async fn check_stopped(store: &SharedMetadata, bookie: &BookieId) -> Result<(), ForgetError> {
    cookie_of_stopped(store, bookie).await.map(drop)
}

/// Deletes the cookie of a stopped bookie even if ledgers still list it. Re-replication replaces the bookie in those
/// ledgers once enough other bookies run. The bookie can never start with its old data again.
pub async fn forget_by_force(store: &SharedMetadata, bookie: &BookieId) -> Result<(), ForgetError> {
    let known = cookie_of_stopped(store, bookie).await?;
    delete_cookie(store, bookie, known).await
}

/// Marks all ledgers of a bookie that will not return as under-replicated, so that their re-replication does not wait
/// for the lost-bookie delay.
pub async fn mark_ledgers(client: &Client, bookie: &BookieId) -> Result<(), MetadataError> {
    let clock = &client.env().clock;
    let queue = Queue::new(client.metadata_store().clone());
    let lost = BTreeSet::from([bookie.clone()]);
    let mut scan = LedgerScan::new(client.metadata_store().clone(), clock.clone());
    while let Some(page) = scan.next().await? {
        let mut marks = Vec::new();
        for (ledger, record) in page {
            if record.segments.values().any(|ensemble| ensemble.contains(bookie)) {
                marks.push(MarkRequest { ledger, replicas: lost.clone(), renewed: true });
            }
        }
        queue.mark_all(&marks, clock.unix_ms()).await?;
    }
    Ok(())
}

fn registrations(bookie: &BookieId) -> [String; 2] {
    [layout::bookie(bookie), layout::bookie_read_only(bookie)]
}

async fn cookie_of_stopped(store: &SharedMetadata, bookie: &BookieId) -> Result<Option<Value>, ForgetError> {
    for key in &registrations(bookie) {
        if store.get(key).await?.is_some() {
            return Err(ForgetError::Registered(bookie.clone()));
        }
    }
    match names::cookie(store, bookie).await {
        Ok(known) => Ok(Some(known)),
        // A drain request without a cookie means that an earlier call was interrupted, so this call finishes
        // it.
        Err(NameError::Unknown(_)) if store.get(&layout::draining(bookie)).await?.is_some() => Ok(None),
        Err(NameError::Unknown(unknown)) => Err(unknown.into()),
        Err(NameError::Metadata(error)) => Err(error.into()),
    }
}

async fn delete_cookie(
    store: &SharedMetadata,
    bookie: &BookieId,
    known: Option<Value>,
) -> Result<(), ForgetError> {
    let cookie = layout::cookie(bookie);
    // Scanning all ledgers can take minutes, so the transaction checks again that the bookie has not been
    // restarted.
    let unregistered = registrations(bookie).map(|key| Op::Check { key, expect: Expect::Missing });
    let removed = match known {
        Some(known) => Op::Delete { key: cookie, expect: Expect::Version(known.version) },
        None => Op::Check { key: cookie, expect: Expect::Missing },
    };
    match store.transact(unregistered.into_iter().chain([removed]).collect()).await {
        Ok(_) => {
            readmission::withdraw(store, bookie).await?;
            Ok(cancel(store, bookie).await?)
        }
        Err(MetadataError::Conflict { key }) if key != layout::cookie(bookie) => {
            Err(ForgetError::Registered(bookie.clone()))
        }
        Err(error) => Err(error.into()),
    }
}
