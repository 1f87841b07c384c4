//! Provides one asynchronous lock for each key that is in use.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// A map of asynchronous locks. A lock and its value exist only while a task holds the lock or waits for it.
pub struct KeyedLocks<K, V>(Mutex<HashMap<K, Weak<AsyncMutex<V>>>>);

impl<K, V> Default for KeyedLocks<K, V> {
    fn default() -> Self {
        KeyedLocks(Mutex::default())
    }
}

impl<K: Eq + Hash + Clone, V: Default> KeyedLocks<K, V> {
    /// Acquires the lock for a key. Tasks acquire it in the order of their calls. Cancel-safe.
    pub async fn lock(&self, key: &K) -> OwnedMutexGuard<V> {
        let lock = {
            let mut locks = self.0.lock();
            locks.get(key).and_then(Weak::upgrade).unwrap_or_else(|| {
                if locks.len() == locks.capacity() {
                    locks.retain(|_, lock| lock.strong_count() > 0);
                }
                let lock = Arc::<AsyncMutex<V>>::default();
                locks.insert(key.clone(), Arc::downgrade(&lock));
                lock
            })
        };
        lock.lock_owned().await
    }
}
