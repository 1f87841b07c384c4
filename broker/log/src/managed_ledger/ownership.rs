//! Checks that no other broker has taken a managed ledger over.

use std::time::Duration;

use magnetar_common::metadata::{MetadataError, Op};

use super::error::MlError;
use super::shell::{ManagedLedger, Step};

/// Timeout for a pending write of the record. That write is retried for minutes while the metadata store is
/// unavailable, and the topic serves no client while it waits here.
pub(super) const PENDING_WRITE_TIMEOUT: Duration = Duration::from_secs(4);

impl ManagedLedger {
    /// Checks in the metadata store that this broker still owns the managed ledger.
    ///
    /// # Errors
    ///
    /// Returns [`MlError::Fenced`] if another broker has taken the topic over. The caller must then stop and
    /// change nothing more.
    #[magnetar_common::boxed]
    pub async fn check_owner(&mut self) -> Result<(), MlError> {
        self.settle().await?;
        self.info.check_owner().await
    }

    /// Returns a check that makes a transaction fail if another broker has taken the topic over or has deleted it.
    /// The check is valid until this managed ledger is polled again.
    pub(crate) async fn owner_condition(&mut self) -> Result<Op, MlError> {
        let timeout = self.env.clock.sleep(PENDING_WRITE_TIMEOUT);
        let written = tokio::select! {
            biased;
            written = self.write_record() => Some(written),
            () = timeout => None,
        };
        let reason = "an earlier write of the topic's ledger list has not finished";
        written.ok_or_else(|| MetadataError::Unavailable(reason.to_owned()))??;
        Ok(self.info.unchanged())
    }

    /// Writes the pending changes of the record. No append is confirmed meanwhile, so the end of the log stays where
    /// the caller saw it. The function is cancel-safe.
    async fn write_record(&mut self) -> Result<(), MlError> {
        while !self.info.is_settled() {
            if let Some(error) = &self.failed {
                return Err(error.clone());
            }
            let recorded = self.info.next().await;
            self.on_step(Step::Recorded(recorded));
        }
        Ok(())
    }
}
