//! Protects unlisted copies: the entries on a bookie that their ledger's metadata does not list.
//!
//! Such a copy is usually surplus, but it is dropped only once the listed bookies have shown that they have the ledger.
//! It is never a source for re-replication, because it may belong to another ledger with the same id. Only the restore
//! mode lists it again.

use super::inventory::segments;
use super::loss::LOST_ENTRIES;
use super::queue::Queue;
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::reused_ids;
use futures::future::join_all;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::{BookieId, Code};
use std::collections::BTreeSet;

/// Returns whether an unlisted copy of a closed ledger may be dropped. The ledger must not be under-replicated, and
/// each listed bookie must return its last entry of each segment. Marks the ledger if a bookie lacks that entry.
pub async fn is_surplus(client: Client, ledger: LedgerId) -> bool {
    check_replicas(&client, ledger).await.unwrap_or_else(|error| {
        tracing::debug!(%ledger, %error, "could not check the replicas of a ledger; keeping this bookie's copy");
        false
    })
}

async fn check_replicas(client: &Client, ledger: LedgerId) -> Result<bool, LedgerError> {
    let record = client.metadata(ledger).await?;
    let mut is_complete = true;
    let mut lacking = BTreeSet::new();
    for (bookie, entry) in last_entries(ledger, &record)? {
        let stored = has_entry(client, &bookie, ledger, entry).await;
        is_complete &= stored == Some(true);
        if stored == Some(false) {
            lacking.insert(bookie);
        }
    }
    let queue = Queue::new(client.metadata_store().clone());
    if !lacking.is_empty() && queue.mark(ledger, &lacking, false, client.env().clock.unix_ms()).await? {
        tracing::warn!(%ledger, ?lacking, "the bookies of a ledger lack entries; marking it as under-replicated and keeping this bookie's unlisted copy");
    }
    // A copy from before an accepted loss keeps its bookie from receiving the ledger, so a drain may be waiting for it.
    let has_accepted_loss = record.custom.contains_key(LOST_ENTRIES);
    Ok(is_complete && (has_accepted_loss || queue.get(ledger).await?.is_none()))
}

/// Returns the last entry that each bookie should store of each completed segment.
fn last_entries(ledger: LedgerId, record: &LedgerMetadata) -> Result<Vec<(BookieId, EntryId)>, LedgerError> {
    let quorum = quorum_of(ledger, record)?;
    let mut entries = Vec::new();
    for segment in segments(record) {
        let Some(end) = segment.end else { continue };
        for (slot, bookie) in segment.ensemble.iter().enumerate() {
            if let Some(last) = (segment.first..end).map(EntryId).rfind(|entry| quorum.keeps(*entry, slot)) {
                entries.push((bookie.clone(), last));
            }
        }
    }
    Ok(entries)
}

/// Returns the running bookies that have an entry although its ensemble does not list them.
pub async fn holders(
    client: &Client,
    ledger: LedgerId,
    record: &LedgerMetadata,
    entry: EntryId,
) -> Vec<BookieId> {
    let bookies = client.directory().now();
    let mut reads = Vec::new();
    for (bookie, _) in bookies.writable().chain(bookies.read_only()) {
        if !record.ensemble_of(entry).contains(bookie) {
            let bookie = bookie.clone();
            reads.push(async move {
                let stored = has_entry(client, &bookie, ledger, entry).await;
                (stored == Some(true)).then_some(bookie)
            });
        }
    }
    let found = join_all(reads).await;
    found.into_iter().flatten().collect()
}

/// Returns `None` if the answer is unknown. A bookie that has just failed is skipped, so that it costs only one
/// timeout. This reads the entry because some of Apache's bookies cannot list their entries.
async fn has_entry(client: &Client, bookie: &BookieId, ledger: LedgerId, entry: EntryId) -> Option<bool> {
    if !client.directory().now().is_registered(bookie) || client.pool().has_failed(bookie) {
        return None;
    }
    match reused_ids::read(client, bookie, ledger, Some(entry)).await {
        Some((Code::Ok, _)) => Some(true),
        Some((Code::NoEntry | Code::NoLedger, _)) => Some(false),
        Some(_) => None,
        None => {
            client.pool().note_failure(bookie);
            None
        }
    }
}
