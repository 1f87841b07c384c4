//! Keeps a fenced writer from being acknowledged by bookies that have lost the fence.
//!
//! A bookie whose disks were replaced accepts the adds of every ledger that no longer lists it, and an idle writer does not
//! know that a repair has closed its ledger. Such a bookie has restarted, so it answers on a new socket. An acknowledgement
//! on a new socket therefore counts only after the writer has read that its ledger is still open. A recovery that starts
//! after this read fences the bookie as it is now.

use std::sync::atomic::Ordering;
use std::time::Duration;

use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::metadata_format::LedgerState;

use crate::client::Client;
use crate::ensemble_change::{AwaitsMetadata, RETRY_DELAY};
use crate::error::LedgerError;
use crate::metadata;

/// Time for which the client's first connection to a bookie waits for the metadata store. It does not wait longer, because
/// a ledger that was created just before an outage of the store must be writable.
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The sockets of an ensemble at the start of a check.
pub(crate) struct Sockets {
    /// For each slot, its generation and the number of sockets that its connection has had.
    pub(crate) slots: Vec<(u64, u64)>,
    /// Whether a socket that is being checked replaces an earlier one.
    pub(crate) has_reconnected: bool,
}

/// Returns the sockets if their acknowledgements count, or `None` if the ledger is no longer open.
pub(crate) async fn check(
    client: Client,
    id: LedgerId,
    sockets: Sockets,
    awaits: AwaitsMetadata,
) -> Option<Sockets> {
    let is_open = tokio::select! {
        biased;
        is_open = is_open(&client, id, &awaits) => is_open,
        () = client.env().clock.sleep(FIRST_CONNECTION_TIMEOUT), if !sockets.has_reconnected => true,
    };
    awaits.store(false, Ordering::Relaxed);
    is_open.then_some(sockets)
}

/// Retries until the metadata store answers.
async fn is_open(client: &Client, id: LedgerId, awaits: &AwaitsMetadata) -> bool {
    loop {
        match metadata::read(client.metadata_store(), id).await {
            Ok(current) => return current.metadata.state == LedgerState::Open,
            Err(LedgerError::Metadata(_)) => awaits.store(true, Ordering::Relaxed),
            Err(_) => return false,
        }
        client.env().clock.sleep(RETRY_DELAY).await;
    }
}
