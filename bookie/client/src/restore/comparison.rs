//! Runs the task with which a bookie compares its ledgers with restored metadata, and reports that it has done so.

use super::search::Search;
use crate::client::Client;
use futures::{StreamExt, stream};
use magnetar_common::metadata::MetadataError;
use magnetar_common::restore_mode::{self, ListLedgers, RestoreMode};
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::BookieId;
use std::time::Duration;

/// Maximum number of ledgers that are compared concurrently.
const CONCURRENCY_MAX: usize = 16;
/// Interval at which failed comparisons are retried, and at which the bookie checks whether it can end the mode.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The task of one bookie. Outside the restore mode, it sends no requests.
pub struct Comparison {
    client: Client,
    me: BookieId,
    list_ledgers: ListLedgers,
}

/// The ledgers that are still to be compared since the mode last began.
struct Progress {
    mode: RestoreMode,
    left: Vec<LedgerId>,
}

impl Comparison {
    /// Creates the task for the bookie `me`, which must be serving requests.
    pub fn new(client: Client, me: BookieId, list_ledgers: ListLedgers) -> Self {
        Self { client, me, list_ledgers }
    }

    /// Runs until it is cancelled, which is safe at any time.
    #[magnetar_common::boxed]
    pub async fn run(self) {
        let mut is_on = self.client.restore_mode().clone();
        let mut progress = None;
        loop {
            if !*is_on.borrow_and_update() {
                progress = None;
                if is_on.changed().await.is_err() {
                    return;
                }
                continue;
            }
            if let Err(error) = self.step(&mut progress).await {
                tracing::warn!(%error, "could not compare this bookie's ledgers with the restored metadata; retrying");
            }
            tokio::select! {
                biased;
                Ok(()) = is_on.changed() => {}
                () = self.client.env().clock.sleep(RETRY_INTERVAL) => {}
            }
        }
    }

    async fn step(&self, progress: &mut Option<Progress>) -> Result<(), MetadataError> {
        let store = self.client.metadata_store();
        let Some(mode) = super::read(&self.client).await? else { return Ok(()) };
        // After a second restore, the record can equal an earlier one, so a finished comparison is never kept.
        let earlier = progress.take().filter(|progress| mode.continues(&progress.mode));
        if !mode.is_compared(&self.me) {
            let ledgers = match earlier {
                Some(progress) => progress.left,
                None => (self.list_ledgers)().await?,
            };
            let left = self.compare(&mode, ledgers).await?;
            if !left.is_empty() {
                *progress = Some(Progress { mode, left });
                return Ok(());
            }
        }
        // The report is repeated, because the last pending bookie may have been forgotten since.
        restore_mode::report_compared(store, &self.me, &mode).await
    }

    /// Compares the ledgers, and returns those that must be retried.
    async fn compare(
        &self,
        mode: &RestoreMode,
        mut ledgers: Vec<LedgerId>,
    ) -> Result<Vec<LedgerId>, MetadataError> {
        ledgers.retain(|ledger| !mode.is_new(*ledger));
        self.client.directory().refresh().await?;
        let bookies = mode.bookies(self.client.metadata_store()).await?;
        let total = ledgers.len();
        let mut searches = stream::iter(ledgers)
            .map(|ledger| {
                let search = Search { client: &self.client, me: &self.me, bookies: &bookies, ledger };
                async move { (ledger, search.run().await) }
            })
            .buffer_unordered(CONCURRENCY_MAX);
        let mut left = Vec::new();
        while let Some((ledger, outcome)) = searches.next().await {
            let Err(error) = outcome else { continue };
            if left.is_empty() {
                tracing::warn!(%ledger, %error, "could not compare a ledger with its restored metadata; retrying");
            }
            left.push(ledger);
        }
        tracing::info!(total, left = left.len(), "compared this bookie's ledgers with the restored metadata");
        Ok(left)
    }
}
