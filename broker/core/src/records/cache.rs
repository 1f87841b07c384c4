//! Caches values that are derived from the metadata store, until policies change or the values are too old.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magnetar_common::layout;
use parking_lot::Mutex;

use crate::jobs::within;
use crate::namespace::{PolicyChanges, StoreError};
use crate::service::BrokerService;

const ENTRIES_MAX: usize = 1 << 16;

/// Time after which the metadata store counts as silent.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Cache<K, V> {
    entries: Mutex<HashMap<K, Entry<V>>>,
    entries_max: usize,
}

#[derive(Clone)]
struct Entry<V> {
    value: V,
    /// The count of policy changes and the time at which the read began.
    changes: u64,
    read_at: Duration,
}

/// Whether a read has timed out, and the metadata store has not answered since. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Silence(Arc<AtomicBool>);

impl<K: Clone + Eq + Hash, V: Clone> Default for Cache<K, V> {
    fn default() -> Self {
        Self::new(ENTRIES_MAX)
    }
}

impl<K: Clone + Eq + Hash, V: Clone> Cache<K, V> {
    pub(crate) fn new(entries_max: usize) -> Self {
        Cache { entries: Mutex::default(), entries_max }
    }

    /// Returns a value that was read after the last change of policies. Unlike [`BrokerService::read_through`], this never
    /// falls back on an older one.
    pub(crate) async fn current(
        &self,
        key: &K,
        changes: &PolicyChanges,
        read: impl Future<Output = Result<V, StoreError>>,
    ) -> Result<V, StoreError> {
        let changes = changes.count();
        if let Some(known) = self.get(key).filter(|known| known.changes == changes) {
            return Ok(known.value);
        }
        let value = read.await?;
        self.insert(key, Entry { value: value.clone(), changes, read_at: Duration::ZERO });
        Ok(value)
    }

    /// Returns a value that [`Self::current`] would read again, if it was current after `since` changes.
    pub(crate) fn outdated(&self, key: &K, changes: &PolicyChanges, since: u64) -> Option<V> {
        let entries = self.entries.lock();
        let known = entries.get(key)?;
        (since..changes.count()).contains(&known.changes).then(|| known.value.clone())
    }

    fn get(&self, key: &K) -> Option<Entry<V>> {
        self.entries.lock().get(key).cloned()
    }

    /// Stores a value, unless a read that began later has finished first.
    fn insert(&self, key: &K, entry: Entry<V>) {
        let mut entries = self.entries.lock();
        match entries.get(key) {
            Some(known) if (known.changes, known.read_at) > (entry.changes, entry.read_at) => return,
            None if entries.len() >= self.entries_max => entries.clear(),
            _ => {}
        }
        entries.insert(key.clone(), entry);
    }
}

impl BrokerService {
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
        let changes = self.policies.changes().count();
        let read_at = self.clock.now();
        if let Some(known) = cache.get(key) {
            let is_fresh = known.changes == changes && read_at < known.read_at.saturating_add(age_max);
            if is_fresh || self.silence.0.load(Ordering::Relaxed) {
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
            Ok(None) => _ = cache.entries.lock().remove(key),
            Err(_) => return cache.get(key).map_or(read, |known| Ok(Some(known.value))),
        }
        read
    }

    /// Runs work that reads the metadata store, unless the store is silent. Only the first call of an outage waits.
    pub async fn unless_silent<T>(&self, work: impl Future<Output = T>) -> Result<T, StoreError> {
        let timed_out = || StoreError::Metadata("the request timed out".into());
        if self.silence.0.load(Ordering::Relaxed) {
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
        if self.silence.0.swap(true, Ordering::Relaxed) {
            return;
        }
        let silence = self.silence.clone();
        let metadata = Arc::clone(&self.metadata);
        tokio::spawn(async move {
            _ = metadata.get(layout::INSTANCE_ID).await;
            silence.0.store(false, Ordering::Relaxed);
        });
    }
}
