//! Caches what was fetched from object stores. All readers that wait for a value share one fetch.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use super::store::ObjectError;

/// The name of an object, and an offset in it. Objects never change, so a value never becomes stale.
pub(super) type Key = (Arc<str>, u64);

type Outcome<T> = Result<Arc<T>, ObjectError>;
pub(super) type Fetch<T> = Shared<BoxFuture<'static, Outcome<T>>>;

/// A cache that evicts the least recently used values. At most half of it holds values that were only read ahead.
pub(super) struct Cache<T> {
    bytes_max: usize,
    state: Mutex<State<T>>,
}

struct State<T> {
    slots: BTreeMap<Key, Slot<T>>,
    by_use: BTreeMap<u64, Key>,
    uses: u64,
    bytes: usize,
    unread_bytes: usize,
}

struct Slot<T> {
    fetch: Fetch<T>,
    bytes: usize,
    last_use: u64,
    /// The read-ahead window that requested the value, until a reader asks for it.
    window: Option<usize>,
}

impl<T: Send + Sync + 'static> Cache<T> {
    pub(super) fn new(bytes_max: usize) -> Self {
        let state =
            State { slots: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0, bytes: 0, unread_bytes: 0 };
        Cache { bytes_max, state: Mutex::new(state) }
    }

    /// Returns the fetch of a value, and starts it if the value is missing or its last fetch failed. If this is the
    /// first use of a value that was read ahead, also returns the window of that read-ahead.
    pub(super) fn get<F>(
        &self,
        key: Key,
        bytes: usize,
        fetch: impl FnOnce() -> F,
    ) -> (Fetch<T>, Option<usize>)
    where
        F: Future<Output = Result<T, ObjectError>> + Send + 'static,
    {
        let mut state = self.state.lock();
        let found = state.remove(&key).filter(|slot| !matches!(slot.fetch.peek(), Some(Err(_))));
        let (fetch, window) = found.map_or_else(|| (start(fetch()), None), |slot| (slot.fetch, slot.window));
        state.insert(key, Slot { fetch: fetch.clone(), bytes, last_use: 0, window: None }, self.bytes_max);
        (fetch, window)
    }

    /// Starts a fetch for a reader that will need the value soon. Returns false if there is no room for it.
    pub(super) fn read_ahead<F>(
        &self,
        key: Key,
        bytes: usize,
        window: usize,
        fetch: impl FnOnce() -> F,
    ) -> bool
    where
        F: Future<Output = Result<T, ObjectError>> + Send + 'static,
    {
        let mut state = self.state.lock();
        if state.slots.contains_key(&key) {
            return true;
        }
        let has_room = state.unread_bytes + bytes <= self.bytes_max / 2;
        if has_room {
            let slot = Slot { fetch: start(fetch()), bytes, last_use: 0, window: Some(window) };
            state.insert(key, slot, self.bytes_max);
        }
        has_room
    }
}

/// Runs a fetch in its own task, so that it finishes even if its first reader is cancelled.
fn start<T: Send + Sync + 'static>(
    fetch: impl Future<Output = Result<T, ObjectError>> + Send + 'static,
) -> Fetch<T> {
    let shared = fetch.map(|outcome| outcome.map(Arc::new)).boxed().shared();
    tokio::spawn(shared.clone());
    shared
}

impl<T> State<T> {
    fn remove(&mut self, key: &Key) -> Option<Slot<T>> {
        let slot = self.slots.remove(key)?;
        self.by_use.remove(&slot.last_use);
        self.bytes -= slot.bytes;
        self.unread_bytes -= slot.window.map_or(0, |_| slot.bytes);
        Some(slot)
    }

    fn insert(&mut self, key: Key, slot: Slot<T>, bytes_max: usize) {
        while self.bytes + slot.bytes > bytes_max
            && let Some(oldest) = self.by_use.values().next().cloned()
        {
            self.remove(&oldest);
        }
        self.uses += 1;
        self.bytes += slot.bytes;
        self.unread_bytes += slot.window.map_or(0, |_| slot.bytes);
        self.by_use.insert(self.uses, key.clone());
        self.slots.insert(key, Slot { last_use: self.uses, ..slot });
    }
}
