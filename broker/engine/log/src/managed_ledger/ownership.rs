//! Checks that no other broker has taken a managed ledger over, and makes writes depend on that.

use std::time::Duration;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, Version};
use tokio::sync::watch;

use super::config::MlEnv;
use super::error::MlError;
use super::info_store::Status;
use super::shell::ManagedLedger;

/// Timeout for a pending write of the record. That write is retried for minutes while the metadata store is
/// unavailable.
pub(super) const PENDING_WRITE_TIMEOUT: Duration = Duration::from_secs(4);

/// Acts as the owner of a managed ledger without borrowing it, so that appends continue meanwhile. The managed ledger
/// must be polled while a method waits. Once it has been dropped, every method fails with [`MlError::Fenced`].
pub struct Owner {
    pub(crate) env: MlEnv,
    pub(crate) name: String,
    /// The newest generation of the record when this value was created.
    generation: u64,
    status: watch::Receiver<Status>,
}

impl Owner {
    pub fn of(ml: &mut ManagedLedger) -> Self {
        Owner {
            env: ml.env.clone(),
            name: ml.name.clone(),
            generation: ml.info.generation(),
            status: ml.info.watch(ml.failed.as_ref()),
        }
    }

    /// Waits until the managed ledger has handled another event.
    pub async fn changed(&mut self) -> Result<(), MlError> {
        self.status.changed().await.map_err(|_| self.fenced())
    }

    /// Waits until all changes that were made to the record before this value was created are durable.
    pub async fn recorded(&mut self) -> Result<(), MlError> {
        loop {
            let status = self.status.borrow_and_update().clone();
            if status.durable >= self.generation {
                return Ok(());
            }
            if let Some(error) = status.failure {
                return Err(error);
            }
            self.changed().await?;
        }
    }

    /// Checks in the metadata store that this broker still owns the managed ledger.
    ///
    /// # Errors
    ///
    /// Returns [`MlError::Fenced`] if another broker has taken the topic over. The caller must then stop and
    /// change nothing more.
    #[magnetar_common::boxed]
    pub async fn check(&mut self) -> Result<(), MlError> {
        let key = layout::managed_ledger(&self.name);
        loop {
            let version = self.stored_version().await?;
            if self.env.metadata.get(&key).await?.is_some_and(|found| found.version == version) {
                return Ok(());
            }
            self.check_own_write_since(version)?;
        }
    }

    /// Applies `op` only if no other broker has taken the topic over or has deleted it. Returns the version that it wrote.
    pub(crate) async fn write(&mut self, op: Op) -> Result<Option<Version>, MlError> {
        let record = layout::managed_ledger(&self.name);
        loop {
            let version = self.stored_version().await?;
            let unchanged = Op::Check { key: record.clone(), expect: Expect::Version(version) };
            match self.env.metadata.transact(vec![unchanged, op.clone()]).await {
                Ok(mut versions) => return Ok(versions.pop().flatten()),
                Err(MetadataError::Conflict { key } | MetadataError::NotFound { key }) if key == record => {
                    self.check_own_write_since(version)?;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns the version of the stored record, once no write of it is in progress.
    async fn stored_version(&mut self) -> Result<Version, MlError> {
        let mut timeout = self.env.clock.sleep(PENDING_WRITE_TIMEOUT);
        loop {
            let status = self.status.borrow_and_update().clone();
            if let Some(error) = status.failure {
                return Err(error);
            }
            if let Some(version) = status.version.filter(|_| status.durable >= self.generation) {
                return Ok(version);
            }
            tokio::select! {
                biased;
                changed = self.changed() => changed?,
                () = &mut timeout => {
                    let reason = "an earlier write of the topic's ledger list has not finished";
                    return Err(MetadataError::Unavailable(reason.to_owned()).into());
                }
            }
        }
    }

    /// The stored record no longer has `version`. Fails unless a write of this owner can explain that.
    fn check_own_write_since(&self, version: Version) -> Result<(), MlError> {
        if self.status.borrow().version == Some(version) { Err(self.fenced()) } else { Ok(()) }
    }

    fn fenced(&self) -> MlError {
        MlError::Fenced(self.name.clone())
    }
}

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

    /// Writes the pending changes of the record until `work` has ended. No append is confirmed meanwhile.
    #[cfg(test)]
    pub(crate) async fn write_record_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                recorded = self.info.next(), if self.failed.is_none() => self.on_step(super::shell::Step::Recorded(recorded)),
                outcome = &mut work => return outcome,
            }
        }
    }
}
