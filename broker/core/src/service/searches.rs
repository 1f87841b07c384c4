//! Bounds the searches of people, through messages and through topics: they must not slow the messages themselves.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use magnetar_common::runtime::in_background;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Each holds a few MiB at most.
const OF_A_TENANT: usize = 16;
const THREADS: usize = 2;

#[derive(Debug, thiserror::Error)]
#[error("this tenant has {OF_A_TENANT} searches under way at this broker; end one, or try again")]
pub struct TooManySearches;

#[derive(Default)]
pub struct Searches {
    tenants: Mutex<HashMap<[String; 2], Weak<Semaphore>>>,
    /// For decoding messages.
    pub decoding: Threads,
    /// For summaries of topics: monitoring must not wait for a tenant's messages.
    pub counting: Threads,
}

impl Searches {
    /// To be held as long as the search lasts. Each kind has places of its own: one that has no end must not keep out the others.
    pub fn admit(&self, tenant: &str, kind: &str) -> Result<OwnedSemaphorePermit, TooManySearches> {
        let key = [tenant, kind].map(str::to_owned);
        let mut tenants = self.tenants.lock();
        tenants.retain(|_, places| places.strong_count() > 0);
        let places = tenants
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| Arc::new(Semaphore::new(OF_A_TENANT)));
        tenants.insert(key, Arc::downgrade(&places));
        places.try_acquire_owned().or(Err(TooManySearches))
    }
}

pub struct Threads(Arc<Semaphore>);

impl Default for Threads {
    fn default() -> Self {
        Threads(Arc::new(Semaphore::new(THREADS)))
    }
}

impl Threads {
    /// Computes at a low priority, in its turn. The turn lasts as long as the work, also when the caller leaves.
    pub async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let turn = Arc::clone(&self.0).acquire_owned().await.ok()?;
        in_background(move || {
            let _turn = turn;
            work()
        })
        .await
    }
}
