//! Performs ensemble changes, which replace the failed bookies of a ledger that is being written.

use crate::client::Client;
use crate::error::LedgerError;
use crate::metadata::{self, VersionedMetadata};
use crate::placement::{self, Constraints, Trust};
use crate::protocol::quorum::Slots;
use crate::protocol::record;
use crate::reused_ids;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Delay between retries while the metadata store is unavailable.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Timeout for the read that checks whether the metadata store is available before an optional ensemble
/// change. It is short because acknowledgements can stall during the wait. A spurious timeout only delays the
/// bookie's replacement by a second.
const METADATA_READ_TIMEOUT: Duration = Duration::from_millis(200);

/// Interval between checks of whether the metadata store is available again, after an ensemble change was
/// postponed.
const METADATA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The outcome of an ensemble change.
pub(crate) enum ChangeOutcome {
    /// The new ensemble is stored in the ledger's metadata. `slots` are the ensemble positions whose bookie
    /// was replaced.
    Stored { current: VersionedMetadata, slots: Slots },
    /// No replacement bookie is available. The metadata was not changed.
    NoReplacement,
    /// The metadata store is unavailable, and the writer can continue with its current ensemble. The metadata
    /// was not changed.
    Postponed,
    /// Another client has recovered, changed or deleted the ledger, so this writer must stop.
    TakenOver,
}

/// A shared flag that is set while a writer is blocked on the metadata store.
pub(crate) type AwaitsMetadata = Arc<AtomicBool>;

/// The parameters of one ensemble change.
pub(crate) struct Request {
    pub(crate) id: LedgerId,
    pub(crate) first_entry: EntryId,
    pub(crate) failed: Slots,
    /// Whether the writer cannot reach its ack quorum without this change.
    pub(crate) required: bool,
}

/// Replaces the bookies in the failed slots, starting at `first_entry`. The metadata is updated by
/// compare-and-set, and only while the ledger is open and the failed bookies are still in their slots.
///
/// An optional change is postponed while the metadata store is unavailable. Once the write has been
/// attempted, however, this function retries until the outcome is known. If the change were stored while the
/// writer continued with the old bookies, the writer would acknowledge entries that a new reader cannot find.
pub(crate) async fn change(
    client: Client,
    mut current: VersionedMetadata,
    request: Request,
    awaits: AwaitsMetadata,
) -> ChangeOutcome {
    let Request { id, first_entry, failed, required } = request;
    let before = current.metadata.last_segment().1.to_vec();
    let constraints = Constraints::from_metadata(&current.metadata);
    let trust = if required { Trust::First } else { Trust::Only };
    let mut ineligible = Vec::new();
    let (ensemble, slots) = loop {
        let (ensemble, slots) =
            placement::replace(&client, &constraints, &before, failed, &ineligible, trust);
        if slots.is_empty() {
            return ChangeOutcome::NoReplacement;
        }
        let chosen = slots.iter().map(|slot| ensemble[slot].clone()).collect();
        let rejected = reused_ids::ineligible(&client, id, &current.metadata, chosen).await;
        if rejected.is_empty() {
            break (ensemble, slots);
        }
        ineligible.extend(rejected);
    };
    if !required {
        match read_with_timeout(&client, id).await {
            Some(Ok(read)) => current = read,
            None | Some(Err(LedgerError::Metadata(_))) => {
                tracing::warn!(ledger = %id, "the metadata store is unavailable; postponing the ensemble change and continuing \
                     without the failed bookies");
                return ChangeOutcome::Postponed;
            }
            Some(Err(_)) => return ChangeOutcome::TakenOver,
        }
    }
    loop {
        let change = |record: &LedgerMetadata| {
            let changed = record::change_ensemble(record, first_entry, &before, &ensemble);
            changed.map_err(|_| LedgerError::Fenced(id))
        };
        match metadata::update(client.metadata_store(), id, current, change).await {
            Ok(current) => {
                // `change_ensemble` has checked this metadata, so only a bug here can break the assertions.
                let (start, stored) = current.metadata.last_segment();
                assert!(start <= first_entry, "the new ensemble must cover every unconfirmed entry");
                debug_assert_eq!(stored, ensemble, "the writer must switch to the ensemble that it chose");
                awaits.store(false, Ordering::Relaxed);
                return ChangeOutcome::Stored { current, slots };
            }
            Err(LedgerError::Metadata(error)) => {
                tracing::warn!(ledger = %id, %error, "could not store the ledger's new ensemble; retrying");
            }
            Err(error) => {
                tracing::warn!(ledger = %id, %error, "could not change the ensemble because the ledger was taken over or its metadata is \
                     unusable; the writer stops");
                return ChangeOutcome::TakenOver;
            }
        }
        awaits.store(true, Ordering::Relaxed);
        current = loop {
            client.env().clock.sleep(RETRY_DELAY).await;
            match metadata::read(client.metadata_store(), id).await {
                Ok(current) => break current,
                Err(LedgerError::Metadata(_)) => {}
                Err(_) => return ChangeOutcome::TakenOver,
            }
        };
    }
}

/// Waits until the metadata store responds to a read of the ledger again, even with "not found". The caller
/// then retries the postponed ensemble change.
pub(crate) async fn wait_for_metadata_store(client: Client, id: LedgerId) {
    loop {
        client.env().clock.sleep(METADATA_CHECK_INTERVAL).await;
        if !matches!(read_with_timeout(&client, id).await, None | Some(Err(LedgerError::Metadata(_)))) {
            return;
        }
    }
}

/// Reads the ledger's metadata. Returns `None` if the read times out.
async fn read_with_timeout(client: &Client, id: LedgerId) -> Option<Result<VersionedMetadata, LedgerError>> {
    tokio::select! {
        read = metadata::read(client.metadata_store(), id) => Some(read),
        () = client.env().clock.sleep(METADATA_READ_TIMEOUT) => None,
    }
}
