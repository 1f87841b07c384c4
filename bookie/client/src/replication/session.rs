//! Maintains the metadata store lease that backs a process's repair locks and its auditor leadership.

use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{Lease, LeaseId, MetadataError, SharedMetadata};
use std::time::Duration;

/// Delay between attempts to obtain a lease.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A metadata store lease that is replaced by a new one after it expires.
pub(crate) struct Session {
    store: SharedMetadata,
    clock: SharedClock,
    ttl: Duration,
    lease: Option<Lease>,
}

impl Session {
    pub(crate) fn new(store: SharedMetadata, clock: SharedClock, ttl: Duration) -> Self {
        Self { store, clock, ttl, lease: None }
    }

    /// Returns the current lease, or obtains a new one if it has expired. Retries until the metadata store
    /// grants a lease.
    pub(crate) async fn lease(&mut self) -> LeaseId {
        loop {
            match self.try_lease().await {
                Ok(lease) => return lease,
                Err(error) => {
                    tracing::warn!(%error, "could not obtain a metadata lease for re-replication; retrying");
                    self.clock.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn try_lease(&mut self) -> Result<LeaseId, MetadataError> {
        if let Some(lease) = &self.lease {
            if futures::FutureExt::now_or_never(lease.lost()).is_none() {
                return Ok(lease.id());
            }
            self.lease = None;
        }
        let lease = self.store.grant_lease(self.ttl).await?;
        Ok(self.lease.insert(lease).id())
    }

    /// Waits until the lease is lost. Returns immediately if there is no lease. Cancel-safe.
    pub(crate) async fn lost(&self) {
        if let Some(lease) = &self.lease {
            lease.lost().await;
        }
    }

    /// Revokes the lease, which releases every lock and election key attached to it.
    pub(crate) async fn end(&mut self) {
        if let Some(lease) = self.lease.take() {
            lease.revoke().await;
        }
    }
}
