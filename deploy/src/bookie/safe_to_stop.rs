//! Decides whether a cluster can spare one bookie for a restart.
//!
//! `magnetar bookie safe-to-stop` and the rollout on Kubernetes call this module. It changes nothing.

use std::sync::atomic::{AtomicUsize, Ordering};

use magnetar_common::bookies::Bookies;
use magnetar_common::layout;
use magnetar_common::metadata::MetadataError;
use magnetar_common::text::printable;
use magnetar_ledger::Client;
use magnetar_ledger::replication::census;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;

/// Returns the reason why no bookie should be stopped now, or `None` if any one of them can be.
pub(crate) async fn obstacle(client: &Client) -> Result<Option<String>, MetadataError> {
    let largest_ensemble = AtomicUsize::new(0);
    let select_all = |ledger: &LedgerMetadata| {
        largest_ensemble.fetch_max(ledger.last_segment().1.len(), Ordering::Relaxed);
        Some(String::new())
    };
    let census = census::take(client, &select_all).await?;
    if census.undecodable > 0 {
        return Ok(Some(format!(
            "the metadata of {} ledgers cannot be decoded, so their replicas are unknown",
            census.undecodable
        )));
    }
    if census.under_replicated > 0 {
        let mut reason = format!("{} ledgers are under-replicated", census.under_replicated);
        if !census.unavailable_bookies.is_empty() {
            let names = Vec::from_iter(census.unavailable_bookies).join(", ");
            reason += &format!("; bookies that are not running: {}", printable(&names));
        }
        if census.is_paused {
            reason += "; auto-recovery is paused";
        }
        return Ok(Some(reason));
    }

    let store = client.metadata_store();
    let bookies = Bookies::read(store).await?;
    let writable = Vec::from_iter(bookies.writable().map(|(id, _)| id.as_str()));
    let mut not_writable = store.children(layout::COOKIES).await?;
    not_writable.retain(|id| !writable.contains(&id.as_str()));
    let ensemble = largest_ensemble.load(Ordering::Relaxed);
    // A cluster that has no spare bookie even when all are writable could otherwise never be restarted.
    if !not_writable.is_empty() && writable.len() <= ensemble {
        return Ok(Some(format!(
            "only {} bookies accept writes, and a ledger needs {ensemble}; bookies that are read-only or not running: {}",
            writable.len(),
            printable(&not_writable.join(", "))
        )));
    }
    Ok(None)
}
