//! Defines a span: consecutive entries of one ledger that are read from one entry log in a single read.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::ReadAhead;

/// The cache key of a span, which identifies its first entry. Entry logs are immutable, so a cached span
/// never becomes stale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) ledger: LedgerId,
    pub(crate) log: u64,
    pub(crate) first: EntryId,
}

/// Consecutive entries of one ledger in the read cache. A span is created before its entries are read from
/// disk, and readers block until it is filled.
#[derive(Debug)]
pub(crate) struct Span {
    pub(crate) key: Key,
    /// Number of entries in the span, at least 1.
    pub(crate) count: u64,
    /// Memory used by the span, in bytes.
    pub(crate) memory: usize,
    /// The entry bodies. There are fewer than `count` if reading stopped at an unreadable entry.
    bodies: OnceLock<Vec<Bytes>>,
}

impl Span {
    pub(crate) fn new(key: Key, count: u64, memory: usize) -> Self {
        Span { key, count, memory, bodies: OnceLock::new() }
    }

    /// Creates a span that is already filled with `bodies`.
    pub(crate) fn filled(key: Key, bodies: Vec<Bytes>) -> Self {
        let memory = bodies.iter().map(Bytes::len).sum();
        Span { key, count: bodies.len() as u64, memory, bodies: bodies.into() }
    }

    pub(crate) fn contains(&self, ledger: LedgerId, entry: EntryId) -> bool {
        self.key.ledger == ledger && (self.key.first..self.end()).contains(&entry)
    }

    /// Returns the id of the first entry after the span.
    pub(crate) fn end(&self) -> EntryId {
        EntryId(self.key.first.0 + self.count)
    }

    /// Returns the body of an entry, or `None` if the span does not contain the entry or the entry could not
    /// be read. Blocks until the span is filled.
    pub(crate) fn body(&self, ledger: LedgerId, entry: EntryId) -> Option<Bytes> {
        if !self.contains(ledger, entry) {
            return None;
        }
        self.bodies.wait().get((entry.0 - self.key.first.0) as usize).cloned()
    }
}

/// A handle for filling a span. Dropping the handle fills the span with no entries, so that no reader waits
/// forever.
pub(crate) struct SpanFiller {
    span: Arc<Span>,
    /// The read-ahead job, held so that it counts as running until the span is filled.
    _job: Option<ReadAhead>,
}

impl SpanFiller {
    pub(super) fn new(span: Arc<Span>, job: Option<ReadAhead>) -> Self {
        SpanFiller { span, _job: job }
    }

    pub(crate) fn span(&self) -> &Arc<Span> {
        &self.span
    }

    pub(crate) fn fill(self, bodies: Vec<Bytes>) {
        let _ = self.span.bodies.set(bodies);
    }
}

impl Drop for SpanFiller {
    fn drop(&mut self) {
        // This call has no effect if the span is already filled.
        let _ = self.span.bodies.set(Vec::new());
    }
}
