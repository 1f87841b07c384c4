//! Limits a tenant's searches through messages, topics and metrics, so that they do not slow down message traffic.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use magnetar_common::runtime::BackgroundThreads;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent searches of one kind per tenant. Each search holds a few MiB at most.
const SEARCHES_PER_TENANT_MAX: usize = 16;

#[derive(Debug, thiserror::Error)]
#[error(
    "this tenant already has {SEARCHES_PER_TENANT_MAX} searches in progress on this broker; stop one, or \
     retry later"
)]
pub struct TooManySearches;

#[derive(Default)]
pub struct Searches {
    tenants: Mutex<HashMap<[String; 2], Weak<Semaphore>>>,
    /// The threads that decode messages.
    pub decoding: BackgroundThreads,
}

impl Searches {
    /// Admits a search, and returns a permit to hold until the search ends. Each kind has its own limit, so
    /// that endless searches of one kind cannot block the others.
    pub fn admit(&self, tenant: &str, kind: &str) -> Result<OwnedSemaphorePermit, TooManySearches> {
        self.permits(tenant, kind).try_acquire_owned().or(Err(TooManySearches))
    }

    /// Works like [`Self::admit`] for short work, and waits for its turn.
    pub async fn wait_for_turn(&self, tenant: &str, kind: &str) -> OwnedSemaphorePermit {
        self.permits(tenant, kind).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn permits(&self, tenant: &str, kind: &str) -> Arc<Semaphore> {
        let key = [tenant, kind].map(str::to_owned);
        let mut tenants = self.tenants.lock();
        tenants.retain(|_, permits| permits.strong_count() > 0);
        let permits = tenants
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(Semaphore::new(SEARCHES_PER_TENANT_MAX)));
        tenants.insert(key, Arc::downgrade(&permits));
        permits
    }
}
