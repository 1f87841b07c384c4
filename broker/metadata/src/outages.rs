//! Keeps reads of the metadata store from waiting while that store is silent.

#[cfg(any(test, feature = "testing"))]
pub mod unreadable;

use std::hash::Hash;
use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::metadata::{SharedMetadata, SilenceWatch};

use crate::cache::{Cache, Entry};
use crate::cancellation::within;
use crate::namespace::{PolicyChanges, StoreError};

/// The reads of the metadata store for which clients wait. Clones share the state.
#[derive(Clone)]
pub struct Reads {
    metadata: SharedMetadata,
    changes: PolicyChanges,
    clock: SharedClock,
    silence: SilenceWatch,
}

impl Reads {
    pub fn new(
        metadata: SharedMetadata,
        changes: PolicyChanges,
        clock: SharedClock,
        silence: SilenceWatch,
    ) -> Self {
        Reads { metadata, changes, clock, silence }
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
            if is_fresh || self.silence.is_silent() {
                return Ok(Some(known.value));
            }
        }
        let read = tokio::select! {
            biased;
            read = read => read,
            () = self.clock.sleep(SilenceWatch::TIMEOUT) => {
                self.silence.note_timeout(&self.metadata, &self.clock);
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
        if self.silence.is_silent() {
            return Err(timed_out());
        }
        within(&self.clock, SilenceWatch::TIMEOUT, work).await.ok_or_else(|| {
            self.silence.note_timeout(&self.metadata, &self.clock);
            timed_out()
        })
    }
}
