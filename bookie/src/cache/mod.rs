//! The write cache, which holds every accepted entry that is not yet in an entry log, and the read cache (see
//! `read_cache`). The engine inserts into the write cache and reads from it, and the flush thread writes it
//! out one generation at a time. The write cache must never exceed its capacity, so an add first waits for a
//! permit, outside any lock.

mod buffers;
mod generation;
mod read_ahead;
mod read_cache;
mod span;
mod tails;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId};

pub(crate) use self::buffers::{BufferPool, POOLED_BYTES};
pub(crate) use self::generation::Generation;
pub(crate) use self::read_cache::{Found, ReadAhead, ReadCache};
pub(crate) use self::span::{Key, Span, SpanFiller};
use self::tails::TailFinder;
use crate::body::Body;

/// The two generations of the write cache. `active` receives new entries. `flushing` is read-only while it is
/// being written to an entry log.
#[derive(Default)]
pub(crate) struct WriteCache {
    pub(crate) active: Generation,
    flushing: Option<Arc<Generation>>,
    /// `None` while entries must not share their tails.
    tails: Option<TailFinder>,
}

impl WriteCache {
    pub(crate) fn share_tails(&mut self) {
        self.tails.get_or_insert_default();
    }

    /// Returns the form in which an entry is kept. The caller must insert it into the active generation.
    pub(crate) fn split(&mut self, ledger: LedgerId, bytes: Bytes) -> Body {
        match &mut self.tails {
            Some(tails) => tails.split(ledger, bytes),
            None => Body::from(bytes),
        }
    }

    pub(crate) fn get(&self, ledger: LedgerId, entry: EntryId) -> Option<&Body> {
        let flushing = || self.flushing.as_ref()?.get(ledger, entry);
        self.active.get(ledger, entry).or_else(flushing)
    }

    /// Returns the reserved bytes and the number of entries, summed over both generations.
    pub(crate) fn size(&self) -> (u64, u64) {
        let flushing = self.flushing.as_deref().into_iter();
        let generations = std::iter::once(&self.active).chain(flushing);
        generations.fold((0, 0), |sum, g| (sum.0 + g.bytes() as u64, sum.1 + g.entries()))
    }

    /// Returns the total length of the entries in both generations.
    pub(crate) fn body_bytes(&self) -> u64 {
        self.active.body_bytes() + self.flushing.as_deref().map_or(0, Generation::body_bytes)
    }

    /// Turns the active generation into the flushing generation and returns it. The previous flushing
    /// generation must have been released.
    pub(crate) fn swap(&mut self) -> Arc<Generation> {
        assert!(
            self.flushing.is_none(),
            "the previous generation must be released before the next flush starts"
        );
        if let Some(tails) = &mut self.tails {
            tails.clear();
        }
        let generation = Arc::new(std::mem::take(&mut self.active));
        self.flushing = Some(generation.clone());
        generation
    }

    /// Removes the flushing generation and returns it, so that the caller can free its memory outside the
    /// lock.
    pub(crate) fn release(&mut self) -> Option<Arc<Generation>> {
        self.flushing.take()
    }

    /// Returns the ids of a ledger's cached entries, in no particular order and possibly with duplicates.
    pub(crate) fn entries_of(&self, ledger: LedgerId) -> impl Iterator<Item = EntryId> + '_ {
        let flushing = self.flushing.as_deref().into_iter().flat_map(move |g| g.entries_of(ledger));
        self.active.entries_of(ledger).chain(flushing)
    }
}
