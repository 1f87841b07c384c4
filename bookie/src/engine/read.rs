//! Looks up entries, and reads from entry logs the entries that are not in the write cache.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::State;
use crate::body::Body;
use crate::cache::{BufferPool, Key};
use crate::entry_log::{Extent, Log, Unreadable};
use crate::index::Ledger;

/// The result of looking up an entry in the engine.
#[derive(Clone)]
pub(crate) enum Lookup {
    /// The entry is in the write cache, and this is its body.
    Cached(Body),
    OnDisk(EntryLocation),
    /// The bookie has the ledger but definitely does not have the entry.
    NoEntry,
    /// The bookie definitely does not have the ledger.
    NoLedger,
    /// The entry was not found, but it may have been in a damaged entry log or journal.
    Unknown,
}

/// The location of an entry in an entry log.
#[derive(Clone)]
pub(crate) struct EntryLocation {
    pub(super) log: Arc<Log>,
    pub(super) slot_at: u64,
    /// Number of consecutive entries, starting with this one, that are stored contiguously.
    pub(super) stretch: u64,
    pub(super) ledger: LedgerId,
    pub(super) entry: EntryId,
}

impl EntryLocation {
    pub(crate) fn entry(&self) -> EntryId {
        self.entry
    }

    /// Returns the id of the first entry after this contiguous range. That entry needs a new lookup.
    pub(crate) fn stretch_end(&self) -> EntryId {
        EntryId(self.entry.0.saturating_add(self.stretch))
    }

    /// Returns the read cache key of a span that starts at this entry.
    pub(super) fn key(&self) -> Key {
        Key { ledger: self.ledger, log: self.log.id, first: self.entry }
    }

    /// Reads up to `count` consecutive entries starting with this one, within `max_bytes` in total, bypassing
    /// the read cache. The first entry is read regardless of its size, and an error is returned if it is
    /// unreadable. Blocks on disk I/O.
    pub(crate) fn read(&self, count: u64, max_bytes: usize) -> Result<Vec<Bytes>, Unreadable> {
        self.load(&self.extent(count, max_bytes)?, &Arc::default(), &|| false)
    }

    /// Returns the file extent of up to `count` consecutive entries starting with this one, within
    /// `max_bytes` in total. Blocks on disk I/O.
    pub(super) fn extent(&self, count: u64, max_bytes: usize) -> Result<Extent, Unreadable> {
        self.log.extent(self.slot_at, count.min(self.stretch), max_bytes)
    }

    /// Reads the entries in `extent`, stopping before the first damaged entry. Returns an error if the first
    /// entry is unreadable. See [`Log::load`] for `should_yield`. Blocks on disk I/O.
    pub(super) fn load(
        &self,
        extent: &Extent,
        buffers: &Arc<BufferPool>,
        should_yield: &dyn Fn() -> bool,
    ) -> Result<Vec<Bytes>, Unreadable> {
        let mut bodies = self.log.load(extent, buffers, should_yield)?;
        let sound = bodies.iter().zip(self.entry.0..);
        let sound = sound.take_while(|(body, entry)| is_entry(body, self.ledger, EntryId(*entry))).count();
        if sound == 0 {
            return Err(Unreadable::Damaged { offset: self.slot_at });
        }
        bodies.truncate(sound);
        Ok(bodies)
    }
}

/// Returns whether `body` starts with this ledger id and entry id, which every entry body has in its first 16
/// bytes.
pub(crate) fn is_entry(mut body: &[u8], ledger: LedgerId, entry: EntryId) -> bool {
    body.try_get_u64() == Ok(ledger.0) && body.try_get_u64() == Ok(entry.0)
}

impl State {
    pub(super) fn lookup(&self, ledger: LedgerId, entry: Option<EntryId>) -> Lookup {
        let unless_damaged =
            |absent| if self.may_have_lost(ledger, entry) { Lookup::Unknown } else { absent };
        let known = match self.ledgers.get(ledger) {
            Some(known) if known.deleted_ms().is_none() => known,
            // A client reads the last entry to check whether a ledger id is in use. The id of a deleted
            // ledger counts as in use, because adds to it are rejected.
            Some(_) if entry.is_none() => return unless_damaged(Lookup::NoEntry),
            _ => return unless_damaged(Lookup::NoLedger),
        };
        let Some(entry) = entry.or(known.last_entry()) else { return unless_damaged(Lookup::NoEntry) };
        if let Some(body) = self.cache.get(ledger, entry) {
            assert!(
                is_entry(&body.head, ledger, entry),
                "the write cache must return the entry that was requested"
            );
            return Lookup::Cached(body.clone());
        }
        match self.place(known, ledger, entry) {
            Some(place) => Lookup::OnDisk(place),
            None => unless_damaged(Lookup::NoEntry),
        }
    }

    /// Returns whether an entry that is not found may have been lost, so that it cannot be reported as absent.
    /// `None` stands for any entry of the ledger.
    fn may_have_lost(&self, ledger: LedgerId, entry: Option<EntryId>) -> bool {
        let lost_below = self.ledgers.damage_of(ledger).map_or(0, |damage| damage.lost_below);
        self.incomplete || entry.unwrap_or(EntryId::ZERO).0 < lost_below
    }

    fn place(&self, known: &Ledger, ledger: LedgerId, entry: EntryId) -> Option<EntryLocation> {
        let part = known.runs().find(entry)?;
        let log = self
            .logs
            .get(&part.log())
            .expect("an entry log stays open while the index refers to it")
            .log
            .clone();
        let slot_at = log.slot_at(part.slot_of(entry));
        Some(EntryLocation { log, slot_at, stretch: part.last().0 - entry.0 + 1, ledger, entry })
    }

    /// Returns the entries of a ledger that the bookie vouches for, in ascending order. Returns `None` if it
    /// definitely does not have the ledger.
    pub(super) fn entries(&self, ledger: LedgerId) -> Option<Vec<EntryId>> {
        let Some(known) = self.ledgers.get(ledger) else { return self.incomplete.then(Vec::new) };
        let damage = self.ledgers.damage_of(ledger);
        let mut entries = Vec::new();
        for part in known.runs().parts() {
            let mut next = part.first().0;
            for bad in damage.iter().flat_map(|damage| damage.bad_in(part)) {
                entries.extend((next..*bad.start()).map(EntryId));
                next = bad.end() + 1;
            }
            entries.extend((next..=part.last().0).map(EntryId));
        }
        entries.extend(self.cache.entries_of(ledger));
        entries.sort();
        entries.dedup();
        Some(entries)
    }
}
