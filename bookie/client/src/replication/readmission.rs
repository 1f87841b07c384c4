//! Lets a bookie that has lost its data serve again under its old id, with empty directories.
//!
//! An operator confirms the loss ([`allow`]), which is recorded together with the bookie's cookie. Only a
//! bookie that has found its own directories empty acts on it ([`readmit`]). One that still has its data
//! removes the record ([`withdraw`]), so a mistyped name does no harm.

use super::names::{self, NameError};
use super::queue::Queue;
use super::rejoin::{self, RejoinError};
use super::walk::Walk;
use crate::client::Client;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use std::collections::BTreeSet;

/// Parent of the confirmed losses. Each holds the cookie of the lost data, and does not apply to later data
/// under the same id.
const LOST: &str = "/magnetar/lost";

/// Why a bookie is not let back.
#[derive(Debug, thiserror::Error)]
pub enum ReadmitError {
    /// There is no such bookie.
    #[error(transparent)]
    Name(#[from] NameError),
    /// It serves, so it has its data.
    #[error(
        "bookie {0} is registered, so it runs and has its data: stop it first; after a crash wait until its session has ended"
    )]
    Registered(BookieId),
    /// The others cannot do without what it held yet.
    #[error(transparent)]
    Unsettled(#[from] RejoinError),
    /// The store failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// Notes that a bookie's data are lost, so that it may start with empty directories. Idempotent; without effect on a bookie
/// that has its data.
pub async fn allow(store: &SharedMetadata, bookie: &BookieId) -> Result<(), ReadmitError> {
    let cookie = names::cookie(store, bookie).await?;
    let word = Op::Put { key: word_of(bookie), value: cookie.bytes, expect: Expect::Any, lease: None };
    match store.transact(unregistered(bookie).into_iter().chain([word]).collect()).await {
        Ok(_) => Ok(()),
        Err(MetadataError::Conflict { .. }) => Err(ReadmitError::Registered(bookie.clone())),
        Err(error) => Err(error.into()),
    }
}

/// Takes back what was said of a bookie: it has its data. Idempotent.
pub async fn withdraw(store: &SharedMetadata, bookie: &BookieId) -> Result<(), MetadataError> {
    let key = word_of(bookie);
    // Nearly always there is nothing, and a read costs the store less than a write.
    if store.get(&key).await?.is_none() {
        return Ok(());
    }
    match store.delete(&key, Expect::Any).await {
        Err(MetadataError::NotFound { .. }) => Ok(()),
        other => other,
    }
}

/// For a bookie that has found its directories empty, before it serves. If the loss was confirmed, recovers
/// its open ledgers without it, marks all its ledgers for re-replication, and removes its cookie, so that it
/// can start as a new bookie. Returns the number of those ledgers; `None`: the loss was not confirmed, and
/// the bookie must not start. May be repeated after a failure.
pub async fn readmit(client: &Client, bookie: &BookieId) -> Result<Option<u64>, ReadmitError> {
    let store = client.metadata_store();
    let Some(word) = store.get(&word_of(bookie)).await? else { return Ok(None) };
    let cookie = names::cookie(store, bookie).await?;
    if word.bytes != cookie.bytes {
        return Ok(None);
    }
    let ledgers = rejoin::before_serving(client, bookie).await?;
    let [word, cookie] = [(word_of(bookie), word.version), (layout::cookie(bookie), cookie.version)]
        .map(|(key, version)| Op::Delete { key, expect: Expect::Version(version) });
    match store.transact(unregistered(bookie).into_iter().chain([word, cookie]).collect()).await {
        Ok(_) => Ok(Some(ledgers)),
        Err(MetadataError::Conflict { key }) if unregistered_keys(bookie).contains(&key) => {
            Err(ReadmitError::Registered(bookie.clone()))
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether the loss of a bookie's data is confirmed, and no bookie has started under its id since.
pub async fn is_allowed(store: &SharedMetadata, bookie: &BookieId) -> Result<bool, MetadataError> {
    Ok(store.get(&word_of(bookie)).await?.is_some())
}

/// The ledgers that lose data with a bookie.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AtStake {
    /// Ledgers of which some entry may have been nowhere else, lowest ids first.
    pub ledgers: Vec<LedgerId>,
    /// Ledger records that could not be understood.
    pub unreadable: u64,
}

impl AtStake {
    /// Whether the others have everything.
    pub fn is_nothing(&self) -> bool {
        self.ledgers.is_empty() && self.unreadable == 0
    }
}

/// Finds the ledgers that may lose entries with the data of these bookies. Bookies that a ledger's mark names
/// may lack copies, so they count as lost too.
pub async fn at_stake(
    store: &SharedMetadata,
    clock: &SharedClock,
    lost: &BTreeSet<BookieId>,
) -> Result<AtStake, MetadataError> {
    let queue = Queue::new(store.clone());
    let marked = queue.all().await?;
    let mut walk = Walk::new(store.clone(), clock.clone());
    let mut found = AtStake::default();
    while let Some(page) = walk.next(&mut found.unreadable).await? {
        for (ledger, record) in page {
            if !record.segments.values().flatten().any(|bookie| lost.contains(bookie)) {
                continue;
            }
            let mark = if marked.contains(&ledger) { queue.get(ledger).await? } else { None };
            let lacking = mark.map(|(mark, _)| mark.replicas).unwrap_or_default();
            let is_lost = |bookie: &&BookieId| lost.contains(*bookie) || lacking.contains(bookie.as_str());
            let acks = usize::try_from(record.ack_quorum).unwrap_or(usize::MAX);
            if record.segments.values().any(|ensemble| ensemble.iter().filter(is_lost).count() >= acks) {
                found.ledgers.push(ledger);
            }
        }
    }
    Ok(found)
}

fn word_of(bookie: &BookieId) -> String {
    format!("{LOST}/{bookie}")
}

fn unregistered_keys(bookie: &BookieId) -> [String; 2] {
    [layout::bookie(bookie), layout::bookie_read_only(bookie)]
}

fn unregistered(bookie: &BookieId) -> [Op; 2] {
    unregistered_keys(bookie).map(|key| Op::Check { key, expect: Expect::Missing })
}
