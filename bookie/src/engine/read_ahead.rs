//! Reads entries from entry logs through the read cache, and reads ahead of sequential readers.
//!
//! Each span is read by one thread, and several threads can read ahead of one reader concurrently. Each
//! thread first determines the length of its span, then starts the job for the following span, and only then
//! reads its own span.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use magnetar_common::runtime::spawn_blocking;
use tokio::runtime::Handle;

use super::{Engine, EntryLocation, Lookup};
use crate::cache::{Found, ReadAhead, Span, SpanFiller};
use crate::entry_log::{Extent, Unreadable};

impl<T: Send + 'static> Engine<T> {
    /// Returns a span that contains the entry at `place`, or an error if that entry is unreadable. Set
    /// `next_requested` if the next entry has also been requested, so that more entries are read at once.
    /// Starts read-ahead for sequential readers when called inside a tokio runtime. Blocks on disk I/O.
    pub(crate) fn read(
        self: &Arc<Self>,
        place: &EntryLocation,
        next_requested: bool,
    ) -> Result<Arc<Span>, Unreadable> {
        let read = self.read_span(place, next_requested);
        if let Err(reason) = &read
            && self.note_unreadable(place.ledger, place.entry, place.log.id, reason)
        {
            // Damage rarely hits one entry alone, and the next scrub pass may be a day away.
            self.findings.suspect(place.log.id);
        }
        read
    }

    fn read_span(
        self: &Arc<Self>,
        place: &EntryLocation,
        next_requested: bool,
    ) -> Result<Arc<Span>, Unreadable> {
        let key = place.key();
        let span = match self.reads.find(key.ledger, key.log, key.first, next_requested) {
            Found::Span(span) => {
                self.metrics.storage.read_cache_hits.add(1);
                self.read_ahead(place);
                span
            }
            Found::Missing { window: 0 } => {
                self.metrics.storage.read_cache_misses.add(1);
                return self.read_alone(place);
            }
            Found::Missing { window } => {
                self.metrics.storage.read_cache_misses.add(1);
                let extent = place.extent(u64::MAX, window)?;
                let filler = self.reads.keep(Span::new(key, extent.count(), extent.memory()));
                self.read_ahead(place);
                let span = filler.span().clone();
                filler.fill(place.load(&extent, self.reads.buffers(), &|| false)?);
                span
            }
        };
        // The span may have been read for an earlier entry and may end at a damaged entry before this one.
        if span.body(key.ledger, key.first).is_some() { Ok(span) } else { self.read_alone(place) }
    }

    /// Reads a single entry without adding it to the read cache. Only the OS page cache keeps it.
    fn read_alone(&self, place: &EntryLocation) -> Result<Arc<Span>, Unreadable> {
        let bodies = place.load(&place.extent(1, 0)?, self.reads.buffers(), &|| false)?;
        Ok(Arc::new(Span::filled(place.key(), bodies)))
    }

    /// Starts reading the entries that the reader at `place` will request next, unless they are already being
    /// read.
    fn read_ahead(self: &Arc<Self>, place: &EntryLocation) {
        if Handle::try_current().is_err() {
            return;
        }
        let key = place.key();
        let Some(ahead) = self.reads.ahead(key.ledger, key.first) else { return };
        let engine = self.clone();
        let reader = place.clone();
        drop(spawn_blocking(move || {
            let Some((place, extent, filler)) = engine.plan(ahead, &reader) else { return };
            engine.reads_ahead.fetch_add(1, Ordering::Relaxed);
            let loaded = place.load(&extent, engine.reads.buffers(), &|| engine.should_read_ahead_yield());
            engine.reads_ahead.fetch_sub(1, Ordering::Relaxed);
            if let Ok(bodies) = loaded {
                filler.fill(bodies);
            }
        }));
    }

    /// Returns whether a read-ahead should leave gaps for the syncs of a busy journal on the same disk. Several reads at
    /// once mean that readers need the disk's bandwidth. A single one serves a slow reader, such as an offloader.
    fn should_read_ahead_yield(&self) -> bool {
        self.reads_ahead.load(Ordering::Relaxed) == 1 && self.is_journal_disk_busy()
    }

    /// Determines the span for a read-ahead job, and starts the job for the following span. Returns `None` if
    /// there is nothing to read.
    fn plan(
        self: &Arc<Self>,
        mut ahead: ReadAhead,
        reader: &EntryLocation,
    ) -> Option<(EntryLocation, Extent, SpanFiller)> {
        let found = self.lock().lookup(ahead.ledger(), Some(ahead.first()));
        let Lookup::OnDisk(place) = found else { return None };
        if ahead.is_present(place.key().log) {
            drop(ahead);
            self.read_ahead(reader);
            return None;
        }
        // A read error is ignored here. The reader gets the error when it reaches this entry.
        let extent = place.extent(u64::MAX, ahead.window()).ok()?;
        let filler = ahead.keep(Span::new(place.key(), extent.count(), extent.memory()));
        self.read_ahead(reader);
        Some((place, extent, filler))
    }
}
