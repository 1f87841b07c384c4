//! Makes it safe for an empty bookie to serve under an id that ledgers name.
//!
//! Such a bookie would deny entries that it had acknowledged, and a recovery counts denials as proof of
//! absence. So before it registers, every open ledger that names it is recovered without it, and every ledger
//! that names it is marked for re-replication.
//!
//! It has forgotten its fences too. A writer that slept since its ledger was recovered could find a quorum in
//! this bookie and one that the recovery had missed. So the other bookies are fenced again.

use super::queue::Queue;
use super::walk::Walk;
use crate::client::Client;
use crate::error::LedgerError;
use crate::last_segment::LastSegment;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_common::metadata::MetadataError;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use std::collections::BTreeSet;

/// Ledgers settled at once: a cluster of many topics has as many open ledgers.
const AT_ONCE: usize = 32;

/// Why the bookie must not serve under this name yet.
#[derive(Debug, thiserror::Error)]
pub enum RejoinError {
    /// What it held of the ledger cannot be settled without it.
    #[error(
        "bookie {bookie} has no data, but open ledger {ledger} names it and cannot be recovered now ({error}): start the \
         other bookies first, bring back its data, or start it under another name"
    )]
    Unsettled {
        /// The bookie.
        bookie: BookieId,
        /// The ledger.
        ledger: LedgerId,
        /// What the recovery said.
        error: LedgerError,
    },
    /// Whether ledgers name it is not known.
    #[error(
        "{0} ledger records cannot be understood, so that nobody can tell whether they name bookie {1}, which has no data"
    )]
    Unknown(u64, BookieId),
    /// The store failed.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
}

/// Makes it safe for a bookie without data to serve as `bookie`. Gives the number of ledgers that name it. Idempotent.
pub async fn before_serving(client: &Client, bookie: &BookieId) -> Result<u64, RejoinError> {
    let (store, clock) = (client.metadata_store(), &client.env().clock);
    let queue = Queue::new(store.clone());
    let mut walk = Walk::new(store.clone(), clock.clone());
    let (mut unreadable, mut named) = (0, 0);
    while let Some(page) = walk.next(&mut unreadable).await? {
        let mut settling = FuturesUnordered::new();
        for (ledger, record) in page {
            if !record.segments.values().any(|ensemble| ensemble.contains(bookie)) {
                continue;
            }
            if settling.len() == AT_ONCE
                && let Some(settled) = settling.next().await
            {
                settled?;
            }
            settling.push(settle(client, &queue, bookie, ledger, record));
            named += 1;
        }
        while let Some(settled) = settling.next().await {
            settled?;
        }
    }
    match unreadable {
        0 => Ok(named),
        unreadable => Err(RejoinError::Unknown(unreadable, bookie.clone())),
    }
}

/// Settles the end of a ledger without the bookie, then marks the ledger.
async fn settle(
    client: &Client,
    queue: &Queue,
    bookie: &BookieId,
    ledger: LedgerId,
    record: LedgerMetadata,
) -> Result<(), RejoinError> {
    if record.last_segment().1.contains(bookie) {
        let settled = match record.state {
            LedgerState::Closed { last_entry, .. } => {
                fence_others(client, bookie, ledger, &record, last_entry).await
            }
            LedgerState::Open | LedgerState::InRecovery => {
                client.recover(ledger, &record.password).await.map(drop)
            }
        };
        match settled {
            Ok(()) | Err(LedgerError::NoSuchLedger(_)) => {}
            Err(error) => return Err(RejoinError::Unsettled { bookie: bookie.clone(), ledger, error }),
        }
    }
    let now_ms = client.env().clock.unix_ms();
    queue.mark(ledger, &BTreeSet::from([bookie.clone()]), true, now_ms).await?;
    Ok(())
}

/// Fences the other bookies of a closed ledger, as far as they answer. Asks for an entry that does not exist,
/// which costs no disk read.
async fn fence_others(
    client: &Client,
    bookie: &BookieId,
    ledger: LedgerId,
    record: &LedgerMetadata,
    last_entry: Option<EntryId>,
) -> Result<(), LedgerError> {
    let asking = LastSegment::fencing(client, ledger, record)?;
    let behind = EntryId(last_entry.map_or(0, |last| last.0 + 1));
    let ensemble = record.last_segment().1;
    let others: Vec<usize> = (0..ensemble.len()).filter(|slot| ensemble[*slot] != *bookie).collect();
    join_all(others.into_iter().map(|slot| asking.ask(slot, Some(behind)))).await;
    Ok(())
}
