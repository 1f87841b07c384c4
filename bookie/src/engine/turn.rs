//! Applies one batch of requests under the engine lock (a "turn") and queues the resulting journal records.
//!
//! Records are queued while the lock is held, so the journal order matches the order of state changes. An add
//! accepted before a fence precedes the fence in the journal, and an add rejected because of the fence is
//! never journalled.

use std::sync::MutexGuard;

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use tokio::sync::OwnedSemaphorePermit;

use super::{ENTRY_OVERHEAD_BYTES, Engine, Lookup, State, is_entry};
use crate::guards;
use crate::index::Ledger;
use crate::journal::Submission;
use crate::journal::record::{ENTRY_BODY_BYTES_MIN, Record};

/// A request to store one entry.
#[derive(Clone, Debug)]
pub(crate) struct Add {
    pub(crate) ledger: LedgerId,
    pub(crate) entry: EntryId,
    /// The LAC contained in the entry body.
    pub(crate) last_add_confirmed: Option<EntryId>,
    pub(crate) master_key: [u8; 20],
    /// Whether this is a recovery or re-replication add, which is accepted even on a fenced ledger.
    pub(crate) recovery: bool,
    /// Whether the client needs this add in order to free space. Such adds are accepted below the free-space
    /// reserve, until half of it is used.
    pub(crate) high_priority: bool,
    /// The entry body. It has at least [`ENTRY_BODY_BYTES_MIN`] bytes and starts with the ledger id and the
    /// entry id.
    pub(crate) body: Bytes,
}

/// The reason why the engine rejected a write request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteRejected {
    Fenced,
    /// The master key differs from the key with which the ledger was first written.
    WrongMasterKey,
    /// The bookie is read-only for this kind of request.
    ReadOnly,
    /// The journal is waiting for disk space, which may take a long time.
    NoSpace,
}

/// Exclusive access to the engine for one batch of requests. The journal records produced by the batch are
/// queued when the turn ends.
pub(crate) struct Turn<'a, T: Send + 'static> {
    engine: &'a Engine<T>,
    pub(super) state: MutexGuard<'a, State>,
    records: Vec<Record>,
    /// Numbers of write cache hits and misses in this turn.
    hits: u64,
    misses: u64,
    has_cache_capacity: bool,
    /// The write cache capacity that the accepted entries use.
    cached_bytes: usize,
    /// Total length of the accepted entries' tails that the write cache already had.
    repeated_bytes: usize,
    /// The sequence number that this turn's first record will get, if a fence has relied on that number.
    first_sequence: Option<u64>,
}

impl<'a, T: Send + 'static> Turn<'a, T> {
    pub(super) fn new(engine: &'a Engine<T>) -> Self {
        Turn {
            engine,
            state: engine.lock(),
            records: Vec::new(),
            hits: 0,
            misses: 0,
            has_cache_capacity: true,
            cached_bytes: 0,
            repeated_bytes: 0,
            first_sequence: None,
        }
    }

    /// Makes this turn reject every add, because no write cache capacity could be reserved.
    pub(crate) fn reject_adds(&mut self) {
        self.has_cache_capacity = false;
    }

    /// Stores an entry, replacing any earlier entry with the same id. Readers see the entry immediately, and
    /// it is durable once the turn's token is completed. The caller must finish the turn with a write cache
    /// permit that covers all its entries.
    pub(crate) fn add(&mut self, add: Add) -> Result<(), WriteRejected> {
        assert!(
            add.body.len() >= ENTRY_BODY_BYTES_MIN,
            "the request decoder must reject entry bodies that are too short"
        );
        assert!(
            is_entry(&add.body, add.ledger, add.entry),
            "the ids of an add must match the ids in its body"
        );
        let mode = self.state.mode;
        let may_use_reserve =
            add.high_priority && mode.is_only_low_on_space() && self.state.priority_credit > 0;
        let allowed = !mode.is_read_only() || add.recovery || may_use_reserve;
        if !self.has_cache_capacity || mode.is_exhausted() || !allowed {
            return Err(WriteRejected::ReadOnly);
        }
        let Add { ledger, entry, body, .. } = add;
        let known = self.admit(ledger, &add.master_key)?;
        let is_fenced = known.fenced().is_some() && !add.recovery;
        if known.deleted_ms().is_some() || guards::FENCED_LEDGER_REFUSES_ADDS.stops(is_fenced) {
            return Err(WriteRejected::Fenced);
        }
        known.note_entry(entry);
        known.note_last_add_confirmed(add.last_add_confirmed);
        let lac = known.last_add_confirmed();
        self.state.waiters.advanced(ledger, lac);
        let body = self.state.cache.split(ledger, body);
        let added_bytes = self.state.cache.active.bytes_added_by(&body);
        self.cached_bytes += added_bytes + ENTRY_OVERHEAD_BYTES;
        self.repeated_bytes += body.len() - added_bytes;
        self.state.cache.active.insert(ledger, entry, body.clone());
        self.records.push(Record::from(body));
        Ok(())
    }

    /// Fences a ledger, even if this bookie has not seen it before. Returns true if the fence is already
    /// durable; otherwise the fence is durable once the turn's token is completed. If the journal is waiting
    /// for disk space, the ledger is still fenced in memory, but an error is returned so that the caller does
    /// not wait.
    pub(crate) fn fence(&mut self, ledger: LedgerId, master_key: &[u8; 20]) -> Result<bool, WriteRejected> {
        let durable = self.engine.journal.queue.durable();
        let next = self.engine.journal.queue.last_assigned() + 1;
        let known = self.admit(ledger, master_key)?;
        let is_durable = match known.fenced() {
            Some(sequence) => sequence <= durable,
            None => {
                self.records.push(Record::Fence { ledger });
                self.first_sequence.get_or_insert(next);
                let sequence = next + self.records.len() as u64 - 1;
                self.state.ledgers.ensure(ledger).fence(sequence);
                self.state.waiters.changed(ledger);
                false
            }
        };
        if !is_durable && self.engine.journal.queue.is_short_of_space() {
            return Err(WriteRejected::NoSpace);
        }
        Ok(is_durable)
    }

    /// Returns whether the ledger rejects ordinary adds.
    pub(crate) fn is_fenced(&self, ledger: LedgerId) -> bool {
        self.state.ledgers.get(ledger).is_some_and(|known| known.fenced().is_some())
    }

    /// Stores the explicit LAC of a ledger. This is allowed on fenced ledgers too.
    pub(crate) fn write_lac(
        &mut self,
        ledger: LedgerId,
        master_key: &[u8; 20],
        lac: Option<EntryId>,
        body: Bytes,
    ) -> Result<(), WriteRejected> {
        if self.state.mode.is_read_only() {
            return Err(WriteRejected::ReadOnly);
        }
        let known = self.admit(ledger, master_key)?;
        if known.deleted_ms().is_some() {
            return Err(WriteRejected::Fenced);
        }
        known.set_explicit_lac(body.clone());
        known.note_last_add_confirmed(lac);
        let lac = known.last_add_confirmed();
        self.state.waiters.advanced(ledger, lac);
        self.state.waiters.changed(ledger);
        self.records.push(Record::ExplicitLac { ledger, body });
        Ok(())
    }

    /// Checks the master key of a ledger, or records the key if the ledger has none yet.
    fn admit(&mut self, ledger: LedgerId, master_key: &[u8; 20]) -> Result<&mut Ledger, WriteRejected> {
        let admitted = self.state.ledgers.admit(ledger, master_key);
        let (known, first) = admitted.map_err(|_| WriteRejected::WrongMasterKey)?;
        if first {
            self.records.push(Record::MasterKey { ledger, key: *master_key });
        }
        Ok(known)
    }

    /// Looks up an entry, or the ledger's last entry if `entry` is `None`.
    pub(crate) fn lookup(&self, ledger: LedgerId, entry: Option<EntryId>) -> Lookup {
        self.state.lookup(ledger, entry)
    }

    /// Looks up an entry like [`Turn::lookup`], and counts the lookup as a write cache hit or miss.
    pub(crate) fn lookup_counted(&mut self, ledger: LedgerId, entry: Option<EntryId>) -> Lookup {
        let found = self.lookup(ledger, entry);
        match found {
            Lookup::Cached(_) => self.hits += 1,
            _ => self.misses += 1,
        }
        found
    }

    /// Returns the highest LAC that this bookie has seen for the ledger.
    pub(crate) fn last_add_confirmed(&self, ledger: LedgerId) -> Option<EntryId> {
        self.state.ledgers.get(ledger)?.last_add_confirmed()
    }

    /// Returns the body of the ledger's most recent explicit LAC.
    pub(crate) fn explicit_lac(&self, ledger: LedgerId) -> Option<Bytes> {
        self.state.ledgers.get(ledger)?.explicit_lac().cloned()
    }

    /// Returns the entries of a ledger that the bookie vouches for, in ascending order. Returns `None` if it
    /// definitely does not have the ledger.
    pub(crate) fn entries(&self, ledger: LedgerId) -> Option<Vec<EntryId>> {
        self.state.entries(ledger)
    }

    /// Returns false if every entry that the bookie has of the ledger is known to be durable.
    pub(crate) fn may_have_unsynced_entries(&self, ledger: LedgerId) -> bool {
        let journal = &self.engine.journal.queue;
        let is_synced = self.records.is_empty() && journal.durable() >= journal.last_assigned();
        !is_synced && self.state.cache.entries_of(ledger).next().is_some()
    }

    /// Ends the turn and queues its records for the journal. `token` is completed once these records and all
    /// earlier ones are durable, even if the turn produced no records. `permit` is the write cache capacity
    /// reserved for the accepted entries.
    pub(crate) fn finish(mut self, permit: Option<OwnedSemaphorePermit>, token: Option<T>) {
        let records = std::mem::take(&mut self.records);
        let bytes = records.iter().map(Record::encoded_len).sum::<usize>() - self.repeated_bytes;
        if let Some(mut permit) = permit.filter(|_| self.cached_bytes > 0) {
            if self.repeated_bytes > 0 {
                let unused = permit.num_permits().saturating_sub(self.cached_bytes);
                drop(permit.split(unused));
            }
            self.state.cache.active.hold(permit);
        }
        self.state.journal_bytes += bytes as u64 + self.engine.journal.queue.take_padding_bytes();
        if bytes > 0 {
            self.engine.spend_space(&mut self.state, bytes as u64);
        }
        if !records.is_empty() || token.is_some() {
            let count = records.len() as u64;
            let last = self.engine.journal.queue.push(Submission { records, token });
            // A fence counts as durable once its predicted sequence number is durable. A journal that has
            // stopped drops the records and assigns no numbers.
            assert!(
                self.first_sequence.is_none_or(|first| last + 1 == first + count || last + 1 == first),
                "a fence record must get the sequence number that the ledger table holds for it"
            );
        }
        if self.state.flush_is_due(&self.engine.limits) {
            self.engine.flush.request();
        }
    }
}

impl<T: Send + 'static> Drop for Turn<'_, T> {
    /// Queues the records of a turn that was dropped without `finish`. Otherwise its state changes would be
    /// visible but never durable.
    fn drop(&mut self) {
        let records = std::mem::take(&mut self.records);
        if !records.is_empty() {
            self.engine.journal.queue.push(Submission { records, token: None });
        }
        if self.hits + self.misses > 0 {
            self.engine.metrics.storage.write_cache_hits.add(self.hits);
            self.engine.metrics.storage.write_cache_misses.add(self.misses);
        }
    }
}
