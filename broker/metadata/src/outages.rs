//! Keeps reads of the metadata store from waiting while that store is silent.

#[cfg(any(test, feature = "testing"))]
pub mod unreadable;

use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::layout;
use magnetar_common::metadata::SharedMetadata;

use crate::cache::{Cache, Entry};
use crate::cancellation::within;
use crate::namespace::{PolicyChanges, StoreError};

/// Time after which the metadata store counts as silent.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The reads of the metadata store for which clients wait. Clones share the state.
#[derive(Clone)]
pub struct Reads {
    metadata: SharedMetadata,
    changes: PolicyChanges,
    clock: SharedClock,
    /// Whether a read has timed out, and the metadata store has not answered since.
    is_silent: Arc<AtomicBool>,
}

impl Reads {
    pub fn new(metadata: SharedMetadata, changes: PolicyChanges, clock: SharedClock) -> Self {
        Reads { metadata, changes, clock, is_silent: Arc::default() }
    }

    /// Returns the cached value if it is younger than `age_max` and than the last change of policies, and otherwise the
    /// result of `read`, which is `None` for something that does not exist.
    ///
    /// The last known value is returned while the metadata store is unavailable. Only the first read of an outage waits.
    pub async fn read_through<K: Clone + Eq + Hash, V: Clone>(
        &self,
        cache: &Cache<K, V>,
        key: &K,
        age_max: Duration,
        read: impl Future<Output = Result<Option<V>, StoreError>>,
    ) -> Result<Option<V>, StoreError> {
        let changes = self.changes.count();
        let read_at = self.clock.now();
        if let Some(known) = cache.get(key) {
            let is_fresh = known.changes == changes && read_at < known.read_at.saturating_add(age_max);
            if is_fresh || self.is_silent.load(Ordering::Relaxed) {
                return Ok(Some(known.value));
            }
        }
        let read = tokio::select! {
            biased;
            read = read => read,
            () = self.clock.sleep(READ_TIMEOUT) => {
                self.note_silence();
                Err(StoreError::Metadata("the request timed out".into()))
            }
        };
        match &read {
            Ok(Some(value)) => cache.insert(key, Entry { value: value.clone(), changes, read_at }),
            Ok(None) => cache.remove(key),
            Err(_) => return cache.get(key).map_or(read, |known| Ok(Some(known.value))),
        }
        read
    }

    /// Runs work that reads the metadata store, unless the store is silent. Only the first call of an outage waits.
    pub async fn unless_silent<T>(&self, work: impl Future<Output = T>) -> Result<T, StoreError> {
        let timed_out = || StoreError::Metadata("the request timed out".into());
        if self.is_silent.load(Ordering::Relaxed) {
            return Err(timed_out());
        }
        within(&self.clock, READ_TIMEOUT, work).await.ok_or_else(|| {
            self.note_silence();
            timed_out()
        })
    }

    /// Marks the metadata store as silent until it has answered a read. An error counts as an answer, because later
    /// reads may then fail quickly too.
    fn note_silence(&self) {
        if self.is_silent.swap(true, Ordering::Relaxed) {
            return;
        }
        let is_silent = Arc::clone(&self.is_silent);
        let metadata = Arc::clone(&self.metadata);
        tokio::spawn(async move {
            _ = metadata.get(layout::INSTANCE_ID).await;
            is_silent.store(false, Ordering::Relaxed);
        });
    }
}
