//! Defines the in-memory state of one ledger.

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId};

use super::keys::KeyId;
use super::runs::Runs;

/// The state of one ledger. The master key and the fence are never cleared, and the LAC only grows. The
/// struct is kept small because a bookie may hold millions of ledgers.
#[derive(Debug)]
pub(crate) struct Ledger {
    pub(super) id: LedgerId,
    pub(super) runs: Runs,
    /// The journal sequence number of the fence record, or [`NOT_FENCED`]; see [`Ledger::fenced`].
    fenced: u64,
    /// The highest accepted entry id plus one, or 0 if there is no entry.
    entries_end: u64,
    /// The highest LAC received plus one, or 0 if none was received.
    confirmed_end: u64,
    rare: Option<Box<RareFields>>,
    /// The master key, which is set by the first add or fence.
    key: Option<KeyId>,
    /// Whether this ledger has changed since the last checkpoint.
    changed: bool,
}

/// Fields that few ledgers use, boxed to keep [`Ledger`] small.
#[derive(Debug, Default)]
struct RareFields {
    explicit_lac: Option<Bytes>,
    deleted_ms: Option<u64>,
    first_log: u64,
}

const NOT_FENCED: u64 = u64::MAX;

// The documentation of the `index` module quotes these sizes.
const _: () = assert!(size_of::<Ledger>() == 72 && size_of::<super::Part>() == 24);

impl Ledger {
    pub(super) fn new(id: LedgerId) -> Self {
        Ledger {
            id,
            runs: Runs::default(),
            fenced: NOT_FENCED,
            entries_end: 0,
            confirmed_end: 0,
            rare: None,
            key: None,
            changed: true,
        }
    }

    /// Returns whether this ledger has changed since the last checkpoint.
    pub(super) fn is_changed(&self) -> bool {
        self.changed
    }

    /// Marks this ledger as unchanged after its row has been added to a checkpoint.
    pub(super) fn mark_checkpointed(&mut self) {
        self.changed = false;
    }

    /// Marks this ledger as changed, so that the next checkpoint includes it.
    pub(super) fn mark_changed(&mut self) {
        self.changed = true;
    }

    pub(super) fn key(&self) -> Option<KeyId> {
        self.key
    }

    pub(super) fn set_key(&mut self, key: Option<KeyId>) {
        assert!(self.key.is_none() || self.key == key, "a ledger's master key must never change");
        self.changed |= self.key != key;
        self.key = key;
    }

    pub(crate) fn id(&self) -> LedgerId {
        self.id
    }

    pub(crate) fn runs(&self) -> &Runs {
        &self.runs
    }

    /// Returns the journal sequence number of the ledger's fence record, or `None` if the ledger is not
    /// fenced. 0 means that the fence was already durable at startup. A fenced ledger rejects ordinary adds.
    pub(crate) fn fenced(&self) -> Option<u64> {
        (self.fenced != NOT_FENCED).then_some(self.fenced)
    }

    pub(crate) fn fence(&mut self, sequence: u64) {
        assert!(sequence <= self.fenced, "an existing fence must never be lifted or moved to a later record");
        self.changed |= self.fenced == NOT_FENCED;
        self.fenced = sequence;
    }

    /// Returns the highest entry id that this bookie has accepted for the ledger.
    pub(crate) fn last_entry(&self) -> Option<EntryId> {
        self.entries_end.checked_sub(1).map(EntryId)
    }

    /// Raises the ledger's highest entry id to `entry`.
    pub(crate) fn note_entry(&mut self, entry: EntryId) {
        let end = entry.0.saturating_add(1);
        self.changed |= end > self.entries_end;
        self.entries_end = self.entries_end.max(end);
    }

    pub(super) fn entries_end(&self) -> u64 {
        self.entries_end
    }

    /// Returns the lowest id of an entry log in which the ledger's entries count. Those in older logs were dropped.
    pub(super) fn first_log(&self) -> u64 {
        self.rare.as_ref().map_or(0, |rare| rare.first_log)
    }

    pub(super) fn set_first_log(&mut self, log: u64) {
        self.changed = true;
        self.rare.get_or_insert_default().first_log = log;
    }

    /// Returns the highest LAC received, either in an add or as an explicit LAC.
    pub(crate) fn last_add_confirmed(&self) -> Option<EntryId> {
        self.confirmed_end.checked_sub(1).map(EntryId)
    }

    /// Raises the ledger's LAC to `lac`. A lower value is ignored.
    pub(crate) fn note_last_add_confirmed(&mut self, lac: Option<EntryId>) {
        let end = lac.map_or(0, |lac| lac.0.saturating_add(1));
        self.changed |= end > self.confirmed_end;
        self.confirmed_end = self.confirmed_end.max(end);
    }

    pub(crate) fn explicit_lac(&self) -> Option<&Bytes> {
        self.rare.as_ref()?.explicit_lac.as_ref()
    }

    pub(crate) fn set_explicit_lac(&mut self, body: Bytes) {
        self.changed = true;
        self.rare.get_or_insert_default().explicit_lac = Some(body);
    }

    /// Returns the deletion time in Unix milliseconds if this is a tombstone. A tombstone is a deleted,
    /// fenced ledger that has no entries and is kept only to reject adds.
    pub(crate) fn deleted_ms(&self) -> Option<u64> {
        self.rare.as_ref()?.deleted_ms
    }

    pub(super) fn set_deleted_ms(&mut self, ms: u64) {
        self.changed = true;
        self.rare.get_or_insert_default().deleted_ms = Some(ms);
    }
}
