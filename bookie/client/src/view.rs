//! Holds the ledger state that readers need: the ensembles and the last readable entry.

use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// The state that a ledger's readers share. If the ledger's writer is in this process, the writer keeps it up
/// to date.
pub(crate) struct View {
    record: RwLock<Arc<LedgerMetadata>>,
    /// The last readable entry id, or -1 if there is none. The value never decreases.
    last_entry: AtomicI64,
    /// Total payload bytes up to and including the last readable entry.
    length: AtomicU64,
}

impl View {
    pub(crate) fn new(record: Arc<LedgerMetadata>, last_entry: Option<EntryId>, length: u64) -> Self {
        Self {
            record: RwLock::new(record),
            last_entry: AtomicI64::new(EntryId::option_to_wire(last_entry)),
            length: AtomicU64::new(length),
        }
    }

    pub(crate) fn record(&self) -> Arc<LedgerMetadata> {
        self.record.read().clone()
    }

    pub(crate) fn set_record(&self, record: Arc<LedgerMetadata>) {
        *self.record.write() = record;
    }

    pub(crate) fn last_entry(&self) -> Option<EntryId> {
        EntryId::from_wire(self.last_entry.load(Ordering::Acquire))
    }

    pub(crate) fn length(&self) -> u64 {
        self.length.load(Ordering::Relaxed)
    }

    pub(crate) fn advance(&self, last_entry: EntryId, length: u64) {
        self.length.store(length, Ordering::Relaxed);
        let before = self.last_entry.swap(last_entry.to_wire(), Ordering::AcqRel);
        assert!(before <= last_entry.to_wire(), "the last add confirmed must never move backwards");
    }
}
