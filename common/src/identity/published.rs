//! Caches the key set of an identity provider, and decides when to fetch it again.
//!
//! A token is rejected for an unknown key only after a successful fetch that started after the token arrived.
//! If that fetch fails, the error is retriable. Fetches run one at a time, with a minimum interval between
//! them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;

use super::provider::{Provider, ProviderKeys};
use super::tokens::UNKNOWN_KEY;
use super::{ConfigError, Identity, Rejected};
use crate::clock::SharedClock;

/// Minimum time between the end of a fetch and the start of the next. It limits the fetches that
/// unauthenticated clients can cause.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Age of the cached key set at which a login starts a background refresh.
const REFRESH_AGE: Duration = Duration::from_secs(300);
/// Age of the cached key set at which a login waits for the refresh. The set gets this old only after a
/// period without logins.
const STALE_AGE: Duration = Duration::from_secs(600);

const UNREACHABLE: Rejected = Rejected::Unavailable("the identity provider's key set cannot be fetched");

pub(super) struct KeySetCache {
    provider: Provider,
    clock: SharedClock,
    cached: Mutex<CachedKeys>,
    /// The number of fetches that have started.
    started: AtomicU64,
    /// The lock that serialises fetches. It is held during a fetch and during the minimum interval before
    /// one.
    fetch_lock: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone, Default)]
struct CachedKeys {
    /// The keys of the last successful fetch.
    keys: ProviderKeys,
    /// The number of the last fetch that ended, counted from 1. The fields below describe that fetch.
    fetch: u64,
    ended: Option<Duration>,
    has_failed: bool,
}

impl KeySetCache {
    pub(super) fn new(url: &str, clock: SharedClock) -> Result<Self, ConfigError> {
        Ok(Self {
            provider: Provider::new(url, clock.clone())?,
            clock,
            cached: Mutex::default(),
            started: AtomicU64::new(0),
            fetch_lock: Arc::default(),
        })
    }

    /// Calls `verify` with the cached keys, and retries with newer keys while it returns [`UNKNOWN_KEY`].
    /// Makes at most three calls. Cancel-safe.
    pub(super) async fn verify<F: Future<Output = Result<Identity, Rejected>>>(
        self: &Arc<Self>,
        verify: impl Fn(ProviderKeys) -> F,
    ) -> Result<Identity, Rejected> {
        let started_before = self.started.load(Ordering::SeqCst);
        let mut cached = self.current().await;
        loop {
            let outcome = verify(cached.keys).await;
            if outcome != Err(UNKNOWN_KEY) {
                return outcome;
            }
            if cached.fetch > started_before {
                return Err(if cached.has_failed { UNREACHABLE } else { UNKNOWN_KEY });
            }
            cached = self.newer_than(cached.fetch).await.ok_or(UNREACHABLE)?;
        }
    }

    fn cached(&self) -> CachedKeys {
        self.cached.lock().clone()
    }

    /// Returns the cached set, and refreshes it if it is old.
    async fn current(self: &Arc<Self>) -> CachedKeys {
        let cached = self.cached();
        let Some(ended) = cached.ended else { return cached };
        let age = self.clock.now().saturating_sub(ended);
        if age >= STALE_AGE {
            return self.newer_than(cached.fetch).await.unwrap_or(cached);
        }
        let refresh_age = if cached.has_failed { FETCH_INTERVAL_MIN } else { REFRESH_AGE };
        if age >= refresh_age
            && let Ok(fetch_lock) = self.fetch_lock.clone().try_lock_owned()
            && self.cached().fetch == cached.fetch
        {
            self.start_fetch(fetch_lock);
        }
        cached
    }

    /// Waits for the outcome of a fetch later than number `seen`. Returns `None` if the last fetch failed too recently to retry.
    async fn newer_than(self: &Arc<Self>, seen: u64) -> Option<CachedKeys> {
        let fetch_lock = self.fetch_lock.clone().lock_owned().await;
        let cached = self.cached();
        if cached.fetch > seen {
            return Some(cached);
        }
        let allowed_at = cached.ended.map_or(Duration::ZERO, |ended| ended + FETCH_INTERVAL_MIN);
        let delay = allowed_at.saturating_sub(self.clock.now());
        if !delay.is_zero() {
            if cached.has_failed {
                return None;
            }
            self.clock.sleep(delay).await;
        }
        // If the fetch panicked, the panic hook has already reported it.
        self.start_fetch(fetch_lock).await.ok()?;
        Some(self.cached())
    }

    /// Starts a fetch on a blocking thread. The fetch holds the lock until it ends, even if its caller is
    /// cancelled.
    fn start_fetch(self: &Arc<Self>, fetch_lock: OwnedMutexGuard<()>) -> JoinHandle<()> {
        let fetch = self.started.fetch_add(1, Ordering::SeqCst) + 1;
        let this = self.clone();
        tokio::task::spawn_blocking(move || {
            let outcome = this.provider.fetch().inspect_err(|error| {
                let host = this.provider.host();
                tracing::warn!(host, %error, "could not fetch the key set; the last known keys stay in use");
            });
            let has_failed = outcome.is_err();
            let keys = outcome.unwrap_or_else(|_| this.cached().keys);
            *this.cached.lock() = CachedKeys { keys, fetch, ended: Some(this.clock.now()), has_failed };
            drop(fetch_lock);
        })
    }
}
