//! Implements the ledger client's part of the restore mode: the rules that hold during the mode, and the comparison
//! that ends it.
//!
//! Recovery and the broker ask this module what they may do, and each bookie's process runs a [`Comparison`]. The module
//! only changes which bookies a ledger lists. It must never copy or drop an entry, nor close a ledger.

mod comparison;
mod relocation;
mod search;

pub use comparison::Comparison;

use crate::client::Client;
use crate::error::LedgerError;
use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, SharedMetadata};
use magnetar_common::restore_mode::{self, RestoreMode};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use std::time::Duration;
use tokio::sync::watch;

/// Delay before a read of the mode is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl Client {
    /// Returns whether the cluster is in restore mode, according to a watch of the metadata store.
    pub fn is_in_restore_mode(&self) -> bool {
        *self.restore_mode().borrow()
    }
}

/// Returns a receiver that is true while the cluster is in restore mode. A watch of the metadata store resynchronises
/// after a restore, so the task behind the receiver also begins the mode if this process detects one.
pub(crate) async fn follow(
    store: SharedMetadata,
    clock: SharedClock,
) -> Result<watch::Receiver<bool>, MetadataError> {
    let mut changes = store.watch(layout::RESTORE_MODE);
    let (sender, receiver) = watch::channel(is_on(&store, &clock).await?);
    let keep_following = async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            () = async {
                while changes.next().await.is_some() {
                    sender.send_replace(is_on_retrying(&store, &clock).await);
                }
            } => {}
        }
    };
    tokio::spawn(keep_following);
    Ok(receiver)
}

async fn is_on(store: &SharedMetadata, clock: &SharedClock) -> Result<bool, MetadataError> {
    match restore_mode::read(store, clock).await {
        Ok(mode) => Ok(mode.is_some()),
        Err(MetadataError::Corrupt(_)) => Ok(true),
        Err(error) => Err(error),
    }
}

async fn is_on_retrying(store: &SharedMetadata, clock: &SharedClock) -> bool {
    loop {
        match is_on(store, clock).await {
            Ok(is_on) => return is_on,
            Err(error) => tracing::debug!(%error, "could not read the restore mode; retrying"),
        }
        clock.sleep(RETRY_DELAY).await;
    }
}

/// Reads the mode from the metadata store.
pub(crate) async fn read(client: &Client) -> Result<Option<RestoreMode>, MetadataError> {
    restore_mode::read(client.metadata_store(), &client.env().clock).await
}

/// Fails unless a recovery may close the ledger at `last_entry`. In restore mode, a pending bookie may have later entries.
pub(crate) async fn check_may_close(
    client: &Client,
    ledger: LedgerId,
    record: &LedgerMetadata,
    last_entry: Option<EntryId>,
) -> Result<(), LedgerError> {
    let Some(mode) = read(client).await?.filter(|mode| !mode.is_new(ledger)) else { return Ok(()) };
    let pending = mode.pending(client.metadata_store()).await?;
    // An acknowledged entry is on an ack quorum, so fewer pending bookies than that cannot hide one. An empty ledger waits
    // for all of them, because its topic deletes it.
    if last_entry.is_some() && pending.len() < record.ack_quorum as usize {
        return Ok(());
    }
    Err(refusal(ledger, &restore_mode::describe_pending(&pending)))
}

/// Fails in restore mode, in which it is too early to say that entries are lost.
pub(crate) async fn check_may_accept_loss(client: &Client, ledger: LedgerId) -> Result<(), LedgerError> {
    let Some(mode) = read(client).await? else { return Ok(()) };
    Err(refusal(ledger, &restore_mode::describe_pending(&mode.pending(client.metadata_store()).await?)))
}

fn refusal(ledger: LedgerId, pending: &str) -> LedgerError {
    LedgerError::Metadata(MetadataError::Unavailable(format!(
        "ledger {ledger} must wait for the end of the restore mode, and {pending}; see `magnetar bookie restore-mode status`"
    )))
}
