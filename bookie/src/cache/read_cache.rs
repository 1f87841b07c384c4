//! The read cache, which keeps spans of consecutive entries from entry logs for later reads.
//!
//! The engine fills the cache on a miss and during read-ahead. The cache is limited in bytes and evicts the
//! least recently used span first. Spans of deleted or compacted entry logs age out in the same way. The
//! cache must never decide whether an entry exists: callers look up the entry in the index first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::BufferPool;
use super::read_ahead::Readers;
use super::span::{Key, Span, SpanFiller};

/// Maximum number of concurrent read-ahead jobs across all readers. Each job occupies a thread.
const JOBS_MAX: usize = 16;

/// An LRU cache of spans of consecutive entries, with read-ahead for sequential readers.
pub(crate) struct ReadCache {
    bytes_max: usize,
    state: Mutex<State>,
    /// Notified when a read-ahead job has determined the length of its span.
    planned: Condvar,
    buffers: Arc<BufferPool>,
}

struct State {
    spans: BTreeMap<Key, CachedSpan>,
    /// The keys of the cached spans, ordered by time of last use. A span that was read ahead counts as used in the
    /// future, because the spans that its reader passes on the way there would otherwise displace it.
    ages: BTreeSet<(u64, Key)>,
    clock: u64,
    bytes: usize,
    readers: Readers,
    /// Number of read-ahead jobs in progress, at most [`JOBS_MAX`].
    jobs: usize,
}

struct CachedSpan {
    span: Arc<Span>,
    used: u64,
}

/// The result of looking up an on-disk entry in the read cache.
pub(crate) enum Found {
    /// The entry is in this span, which may still be loading.
    Span(Arc<Span>),
    /// The entry is not cached. The caller should read `window` bytes starting at the entry, or only the
    /// entry if `window` is 0.
    Missing { window: usize },
}

/// A job that reads one span ahead of a reader. Dropping an unfinished job records that there is nothing more
/// to read ahead.
pub(crate) struct ReadAhead {
    ledger: LedgerId,
    first: EntryId,
    window: usize,
    finished: bool,
    job: JobGuard,
}

/// A guard that counts one read-ahead job towards [`JOBS_MAX`] until it is dropped.
struct JobGuard(Arc<ReadCache>);

impl Drop for JobGuard {
    fn drop(&mut self) {
        self.0.lock().jobs -= 1;
    }
}

impl ReadCache {
    /// Creates a cache of at most `bytes_max` bytes, not counting evicted entries that are still being sent.
    /// A size of 0 disables caching and read-ahead.
    pub(crate) fn new(bytes_max: usize) -> Self {
        let state = State {
            spans: BTreeMap::new(),
            ages: BTreeSet::new(),
            clock: 0,
            bytes: 0,
            // Read-ahead may use only half of the cache, so that its spans are not evicted before they are
            // used.
            readers: Readers::new(bytes_max / 2),
            jobs: 0,
        };
        ReadCache { bytes_max, state: Mutex::new(state), planned: Condvar::new(), buffers: Arc::default() }
    }

    /// Returns the pool of read buffers.
    pub(crate) fn buffers(&self) -> &Arc<BufferPool> {
        &self.buffers
    }

    /// Returns the number of bytes in the cache.
    pub(crate) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the read cache lock is not poisoned")
    }

    /// Looks up the span that contains an entry, which according to the index is in entry log `log`.
    /// `next_requested` is true if the next entry has also been requested. May block until a read-ahead job has
    /// determined the length of the entry's span.
    pub(crate) fn find(&self, ledger: LedgerId, log: u64, entry: EntryId, next_requested: bool) -> Found {
        let mut state = self.lock();
        loop {
            if let Some(span) = state.find(ledger, log, entry) {
                state.readers.used(&span, entry);
                return Found::Span(span);
            }
            if !state.readers.is_planning(ledger, entry) {
                break;
            }
            state = self.planned.wait(state).expect("the read cache lock is not poisoned");
        }
        Found::Missing { window: state.readers.missed(ledger, entry, next_requested) }
    }

    /// Inserts an empty span after a cache miss, and returns the handle with which the caller fills it.
    pub(crate) fn keep(&self, span: Span) -> SpanFiller {
        let span = Arc::new(span);
        let mut state = self.lock();
        state.readers.read(&span);
        state.insert(span.clone(), 0, self.bytes_max);
        drop(state);
        SpanFiller::new(span, None)
    }

    /// Returns a read-ahead job for the reader at `entry`, or `None` if no read-ahead is needed or too many
    /// jobs are running.
    pub(crate) fn ahead(self: &Arc<Self>, ledger: LedgerId, entry: EntryId) -> Option<ReadAhead> {
        let mut state = self.lock();
        if state.jobs >= JOBS_MAX {
            return None;
        }
        let (first, window) = state.readers.plan(ledger, entry)?;
        state.jobs += 1;
        Some(ReadAhead { ledger, first, window, finished: false, job: JobGuard(self.clone()) })
    }
}

impl ReadAhead {
    pub(crate) fn ledger(&self) -> LedgerId {
        self.ledger
    }

    /// Returns the id of the first entry to read.
    pub(crate) fn first(&self) -> EntryId {
        self.first
    }

    /// Returns the number of bytes to read.
    pub(crate) fn window(&self) -> usize {
        self.window
    }

    /// Returns whether this job's span of entry log `log` is already cached. If it is, the job is marked as
    /// finished.
    pub(crate) fn is_present(&mut self, log: u64) -> bool {
        let cache = &self.job.0;
        let mut state = cache.lock();
        let span = state.find(self.ledger, log, self.first).filter(|span| span.key.first == self.first);
        if let Some(span) = span {
            state.readers.planned(&span);
            cache.planned.notify_all();
            self.finished = true;
        }
        self.finished
    }

    /// Inserts an empty span that starts at [`first`](Self::first), and returns the handle with which the
    /// caller fills it.
    pub(crate) fn keep(mut self, span: Span) -> SpanFiller {
        assert_eq!(
            (span.key.ledger, span.key.first),
            (self.ledger, self.first),
            "a read-ahead job must insert the span that it was planned for"
        );
        let cache = &self.job.0;
        let span = Arc::new(span);
        let mut state = cache.lock();
        state.readers.planned(&span);
        // Unless its reader has left, it arrives before each cached span has been inserted and looked up once more.
        let delay = 2 * state.spans.len() as u64;
        state.insert(span.clone(), delay, cache.bytes_max);
        cache.planned.notify_all();
        drop(state);
        self.finished = true;
        SpanFiller::new(span, Some(self))
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        if !self.finished {
            let cache = &self.job.0;
            cache.lock().readers.ended(self.ledger, self.first);
            cache.planned.notify_all();
        }
    }
}

impl State {
    fn find(&mut self, ledger: LedgerId, log: u64, entry: EntryId) -> Option<Arc<Span>> {
        let (_, cached) = self.spans.range_mut(..=Key { ledger, log, first: entry }).next_back()?;
        if cached.span.key.log != log || !cached.span.contains(ledger, entry) {
            return None;
        }
        self.clock += 1;
        self.ages.remove(&(cached.used, cached.span.key));
        self.ages.insert((self.clock, cached.span.key));
        cached.used = self.clock;
        Some(cached.span.clone())
    }

    /// Inserts a span that counts as used after `delay` further lookups.
    fn insert(&mut self, span: Arc<Span>, delay: u64, bytes_max: usize) {
        self.clock += 1;
        self.bytes += span.memory;
        let key = span.key;
        let used = self.clock + delay;
        if let Some(replaced) = self.spans.insert(key, CachedSpan { span, used }) {
            self.ages.remove(&(replaced.used, key));
            self.bytes -= replaced.span.memory;
        }
        self.ages.insert((used, key));
        while self.bytes > bytes_max {
            let (_, oldest) = self
                .ages
                .pop_first()
                .expect("a cache that holds bytes has at least one span in its LRU order");
            let removed =
                self.spans.remove(&oldest).expect("every key in the LRU order belongs to a cached span");
            self.bytes -= removed.span.memory;
        }
    }
}
