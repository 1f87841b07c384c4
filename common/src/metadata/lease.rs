//! Defines leases, which determine how long ephemeral keys exist.

use std::fmt;
use tokio::sync::watch;

/// The id of a lease within its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

/// A lease that its store keeps alive. Dropping it revokes the lease in the background, which deletes its
/// keys.
pub struct Lease {
    id: LeaseId,
    lost: watch::Receiver<bool>,
    on_drop: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl Lease {
    /// Creates a lease handle in a store implementation. `lost` becomes true when the lease has ended, and
    /// `on_drop` revokes it.
    pub fn new(
        id: LeaseId,
        lost: watch::Receiver<bool>,
        on_drop: impl FnOnce() + Send + Sync + 'static,
    ) -> Self {
        Self { id, lost, on_drop: Some(Box::new(on_drop)) }
    }

    /// Returns the id to pass to [`put_ephemeral`](super::MetadataStore::put_ephemeral).
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Revokes the lease and returns once its keys are deleted. The lease is still revoked if the future is
    /// dropped.
    pub async fn revoke(mut self) {
        if let Some(revoke) = self.on_drop.take() {
            revoke();
        }
        self.lost().await;
    }

    /// Resolves once the lease has ended, for whatever reason. Cancel-safe.
    pub async fn lost(&self) {
        // An error means that the store has been dropped, which also ends the lease.
        let _ = self.lost.clone().wait_for(|lost| *lost).await;
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Lease({})", self.id.0)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(revoke) = self.on_drop.take() {
            revoke();
        }
    }
}
