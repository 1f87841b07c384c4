//! Lets a bookie that has lost a disk start under its old id with empty directories.
//!
//! An operator confirms the loss with [`allow`], which stores a confirmation that contains the bookie's cookie. The
//! bookie's next start removes the confirmation, and uses it only for directories that are empty. Confirming the
//! wrong id is therefore harmless.

use super::names::{self, NameError};
use super::queue::Queue;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use std::collections::BTreeSet;

/// An error from readmitting a bookie that has lost its data.
#[derive(Debug, thiserror::Error)]
pub enum ReadmitError {
    /// The bookie id is unknown, or its cookie could not be read.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The bookie is running, so it has not lost its data.
    #[error(
        "bookie {0} is registered, so it is running and has its data; stop it first, or after a crash wait \
         until its session expires"
    )]
    Registered(BookieId),
    /// A request to the metadata store failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// Confirms that a bookie's data is lost, which allows the bookie to start with empty directories.
/// Idempotent. Has no effect on a bookie that still has its data.
pub async fn allow(store: &SharedMetadata, bookie: &BookieId) -> Result<(), ReadmitError> {
    let cookie = names::cookie(store, bookie).await?;
    let confirmation =
        Op::Put { key: layout::readmission(bookie), value: cookie.bytes, expect: Expect::Any, lease: None };
    match store.transact(unregistered(bookie).into_iter().chain([confirmation]).collect()).await {
        Ok(_) => Ok(()),
        Err(MetadataError::Conflict { .. }) => Err(ReadmitError::Registered(bookie.clone())),
        Err(error) => Err(error.into()),
    }
}

/// Removes the data loss confirmation of a bookie that turns out to have its data. Idempotent.
pub async fn withdraw(store: &SharedMetadata, bookie: &BookieId) -> Result<(), MetadataError> {
    let key = layout::readmission(bookie);
    // There is almost never a confirmation, and a read is cheaper for the metadata store than a delete.
    if store.get(&key).await?.is_none() {
        return Ok(());
    }
    match store.delete(&key, Expect::Any).await {
        Err(MetadataError::NotFound { .. }) => Ok(()),
        other => other,
    }
}

/// Returns whether the loss of the bookie's data is confirmed and no bookie has started under its id since.
pub async fn is_allowed(store: &SharedMetadata, bookie: &BookieId) -> Result<bool, MetadataError> {
    Ok(store.get(&layout::readmission(bookie)).await?.is_some())
}

/// The ledgers that may lose entries if the data of some bookies is lost.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LedgersAtRisk {
    /// The ledgers that may have an entry with no replica on any other bookie, lowest ids first.
    pub ledgers: Vec<LedgerId>,
    /// Number of ledgers whose metadata could not be decoded.
    pub unreadable: u64,
}

impl LedgersAtRisk {
    /// Returns whether no ledger is at risk, because other bookies have every entry.
    pub fn is_nothing(&self) -> bool {
        self.ledgers.is_empty() && self.unreadable == 0
    }
}

/// Finds the ledgers that may lose entries if the data of the `lost` bookies is gone. Bookies in a ledger's
/// under-replication mark may be missing replicas, so they count as lost too.
pub async fn at_stake(
    store: &SharedMetadata,
    clock: &SharedClock,
    lost: &BTreeSet<BookieId>,
) -> Result<LedgersAtRisk, MetadataError> {
    let queue = Queue::new(store.clone());
    let marked = queue.all().await?;
    let mut walk = LedgerScan::new(store.clone(), clock.clone());
    let mut found = LedgersAtRisk::default();
    while let Some(page) = walk.next().await? {
        for (ledger, record) in page {
            if !record.segments.values().flatten().any(|bookie| lost.contains(bookie)) {
                continue;
            }
            let mark = if marked.contains(&ledger) { queue.get(ledger).await? } else { None };
            let marked_bookies = mark.map(|(mark, _)| mark.replicas).unwrap_or_default();
            let is_lost =
                |bookie: &&BookieId| lost.contains(*bookie) || marked_bookies.contains(bookie.as_str());
            let acks = usize::try_from(record.ack_quorum).unwrap_or(usize::MAX);
            if record.segments.values().any(|ensemble| ensemble.iter().filter(is_lost).count() >= acks) {
                found.ledgers.push(ledger);
            }
        }
    }
    found.unreadable = walk.undecodable().len() as u64;
    Ok(found)
}

fn unregistered_keys(bookie: &BookieId) -> [String; 2] {
    [layout::bookie(bookie), layout::bookie_read_only(bookie)]
}

fn unregistered(bookie: &BookieId) -> [Op; 2] {
    unregistered_keys(bookie).map(|key| Op::Check { key, expect: Expect::Missing })
}
