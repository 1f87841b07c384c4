//! Delivers the changes below a key prefix to watchers.

use super::ops::Version;

use std::collections::BTreeSet;
use std::ops::Range;

use parking_lot::Mutex;
use tokio::sync::mpsc;

/// Maximum number of events queued for one watcher. On overflow the watcher receives [`WatchEvent::Resync`],
/// which keeps memory bounded.
pub(super) const EVENTS_MAX: usize = 1024;
/// The same limit for a watch of deletions in etcd. Those come in bursts, and a `Resync` makes a bookie list all ledgers.
pub(super) const DELETIONS_MAX: usize = 64 * 1024;

/// A listing of this many keys costs the store about as much as reading one key by itself.
const LISTED_KEYS_PER_READ: usize = 16;

/// A change below a watched prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// A key was created or updated.
    Changed {
        /// The key that was written.
        key: String,
        /// The key's new version.
        version: Version,
        /// Whether the write created the key.
        created: bool,
    },
    /// A key was deleted, either explicitly or because its lease ended.
    Deleted {
        /// The key that was deleted.
        key: String,
    },
    /// Events may have been lost. The watcher must list the prefix again.
    Resync,
}

/// A stream of the changes below a prefix, in the order in which they happened. It ends when the store is
/// closed.
#[derive(Debug)]
pub struct Watch {
    events: mpsc::Receiver<WatchEvent>,
}

impl Watch {
    /// Creates a watch that yields `events`, for a store that wraps another one.
    pub fn from_events(events: mpsc::Receiver<WatchEvent>) -> Self {
        Self { events }
    }

    /// Waits for the next event. Returns `None` once the store is closed. Cancel-safe.
    pub async fn next(&mut self) -> Option<WatchEvent> {
        self.events.recv().await
    }

    /// Takes the events that have already arrived, and returns the keys that they and `first` name. Returns
    /// `None` if the caller should list all of its `known` keys instead, because events were lost or because one
    /// listing is cheaper than reading these keys.
    pub fn changed_keys(&mut self, first: WatchEvent, known: usize) -> Option<BTreeSet<String>> {
        let keys =
            std::iter::once(first).chain(std::iter::from_fn(|| self.events.try_recv().ok())).map(|event| {
                match event {
                    WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key } => Some(key),
                    WatchEvent::Resync => None,
                }
            });
        // All events are taken even after a `Resync`, because the listing covers them.
        let keys: Vec<Option<String>> = keys.take(EVENTS_MAX).collect();
        let keys: BTreeSet<String> = keys.into_iter().collect::<Option<_>>()?;
        (keys.len() * LISTED_KEYS_PER_READ <= known).then_some(keys)
    }
}

/// Returns the longest prefix that all keys in the range have.
pub(super) fn common_prefix<'a>(keys: &Range<&'a str>) -> &'a str {
    let shared = keys.start.chars().zip(keys.end.chars()).take_while(|(one, other)| one == other);
    &keys.start[..shared.map(|(shared, _)| shared.len_utf8()).sum()]
}

/// The watchers of a store.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    all: Mutex<Vec<Watcher>>,
}

/// The sending side of a [`Watch`], held by the store.
#[derive(Debug)]
pub(super) struct Watcher {
    prefix: String,
    events: mpsc::Sender<WatchEvent>,
}

impl Watchers {
    pub(super) fn add(&self, prefix: &str) -> Watch {
        let (watcher, watch) = Watcher::new(prefix, EVENTS_MAX);
        let mut all = self.all.lock();
        // Dropped watches are removed here too, or they would accumulate in a store that never changes.
        all.retain(|watcher| !watcher.events.is_closed());
        all.push(watcher);
        watch
    }

    pub(super) fn of(&self, key: &str) -> usize {
        let all = self.all.lock();
        all.iter().filter(|watcher| key.starts_with(&watcher.prefix) && !watcher.events.is_closed()).count()
    }

    /// Ends every watch.
    pub(super) fn end(&self) {
        self.all.lock().clear();
    }

    /// Sends the events to the watches of their prefixes. Must be called in the order of the changes.
    pub(super) fn notify(&self, events: &[WatchEvent]) {
        let mut all = self.all.lock();
        all.retain(|watcher| !watcher.events.is_closed());
        for watcher in all.iter() {
            for event in events {
                watcher.send(event);
            }
        }
    }
}

impl Watcher {
    pub(super) fn new(prefix: &str, events_max: usize) -> (Self, Watch) {
        let (sender, events) = mpsc::channel(events_max);
        (Self { prefix: prefix.to_owned(), events: sender }, Watch { events })
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Resolves once the watch has been dropped.
    pub(super) fn dropped(&self) -> impl Future<Output = ()> + Send + 'static {
        let events = self.events.clone();
        async move { events.closed().await }
    }

    /// Sends an event if it matches the watch's prefix. The last free slot of the queue receives a `Resync`
    /// instead, and further events are dropped until the watcher reads. Every gap in the events is therefore
    /// marked by a `Resync`.
    pub(super) fn send(&self, event: &WatchEvent) {
        let concerned = match event {
            WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key } => key.starts_with(&self.prefix),
            WatchEvent::Resync => true,
        };
        if !concerned {
            return;
        }
        match self.events.capacity() {
            0 => {}
            1 => drop(self.events.try_send(WatchEvent::Resync)),
            _ => drop(self.events.try_send(event.clone())),
        }
    }
}
