//! Ensemble changes: replaces failed bookies of a ledger that is being written.

use crate::client::Client;
use crate::error::LedgerError;
use crate::metadata::{self, Versioned};
use crate::placement::{self, Needs, Trust};
use crate::protocol::quorum::Slots;
use crate::protocol::record;
use crate::reused_ids;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Between attempts while the metadata store does not answer.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// A metadata store that takes longer to answer a read counts as silent. Nothing is acknowledged while
/// waiting for it; a wrong guess leaves the ledger a bookie short for a second.
const SILENCE: Duration = Duration::from_millis(200);

/// Pause between checks whether the store answers again, after a change was postponed.
const POSTPONED: Duration = Duration::from_secs(1);

/// How an ensemble change ended.
pub(crate) enum Change {
    /// It is recorded: `slots` have other bookies now.
    Made { current: Versioned, slots: Slots },
    /// There is no bookie to choose. Nothing has been written.
    NoReplacement,
    /// The metadata store is silent, and the ledger can go on as it is. Nothing has been written.
    Postponed,
    /// The ledger is no longer ours to change.
    TakenOver,
}

/// Set while a change waits for the metadata store.
pub(crate) type AwaitsMetadata = Arc<AtomicBool>;

/// The change to be made.
pub(crate) struct Request {
    pub(crate) id: LedgerId,
    pub(crate) first_entry: EntryId,
    pub(crate) failed: Slots,
    /// The ledger cannot go on without.
    pub(crate) required: bool,
}

/// Replaces the bookies in the failed slots, from `first_entry` on, by compare-and-set: only while the ledger
/// is open and the failed bookies are still in their slots.
///
/// A change that is not required is not begun while the metadata store is silent. But once the write was
/// tried, its outcome must be known before this returns. If the change were recorded and the writer went on
/// with the old bookies, it would acknowledge entries that a new reader does not find.
pub(crate) async fn change(
    client: Client,
    mut current: Versioned,
    request: Request,
    awaits: AwaitsMetadata,
) -> Change {
    let Request { id, first_entry, failed, required } = request;
    let before = current.metadata.last_segment().1.to_vec();
    let needs = Needs::of_record(&current.metadata);
    let trust = if required { Trust::First } else { Trust::Only };
    let mut unfit = Vec::new();
    let (ensemble, slots) = loop {
        let (ensemble, slots) = placement::replace(&client, &needs, &before, failed, &unfit, trust);
        if slots.is_empty() {
            return Change::NoReplacement;
        }
        let chosen = slots.iter().map(|slot| ensemble[slot].clone()).collect();
        let refused = reused_ids::unfit(&client, id, &current.metadata, chosen).await;
        if refused.is_empty() {
            break (ensemble, slots);
        }
        unfit.extend(refused);
    };
    if !required {
        match answered_soon(&client, id).await {
            Some(Ok(read)) => current = read,
            None | Some(Err(LedgerError::Metadata(_))) => {
                tracing::warn!(ledger = %id, "the metadata store is silent; going on without the failed bookies");
                return Change::Postponed;
            }
            Some(Err(_)) => return Change::TakenOver,
        }
    }
    loop {
        let change = |record: &LedgerMetadata| {
            let changed = record::change_ensemble(record, first_entry, &before, &ensemble);
            changed.map_err(|_| LedgerError::Fenced(id))
        };
        match metadata::update(client.metadata_store(), id, current, change).await {
            Ok(current) => {
                awaits.store(false, Ordering::Relaxed);
                return Change::Made { current, slots };
            }
            Err(LedgerError::Metadata(error)) => {
                tracing::warn!(ledger = %id, %error, "cannot record another ensemble; trying again");
            }
            Err(error) => {
                tracing::warn!(ledger = %id, %error, "the ledger is not ours any more");
                return Change::TakenOver;
            }
        }
        awaits.store(true, Ordering::Relaxed);
        current = loop {
            client.env().clock.sleep(RETRY_PAUSE).await;
            match metadata::read(client.metadata_store(), id).await {
                Ok(current) => break current,
                Err(LedgerError::Metadata(_)) => {}
                Err(_) => return Change::TakenOver,
            }
        };
    }
}

/// Resolves when the metadata store answers again, or says that the ledger is gone: then a change that was put off is worth
/// another try.
pub(crate) async fn answers_again(client: Client, id: LedgerId) {
    loop {
        client.env().clock.sleep(POSTPONED).await;
        if !matches!(answered_soon(&client, id).await, None | Some(Err(LedgerError::Metadata(_)))) {
            return;
        }
    }
}

/// The record, unless it takes too long.
async fn answered_soon(client: &Client, id: LedgerId) -> Option<Result<Versioned, LedgerError>> {
    tokio::select! {
        read = metadata::read(client.metadata_store(), id) => Some(read),
        () = client.env().clock.sleep(SILENCE) => None,
    }
}
