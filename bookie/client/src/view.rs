//! What readers know of a ledger: the bookies of its entries, and the last entry that may be read.

use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use parking_lot::RwLock;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// Written by the ledger's writer while there is one in this process, read by readers.
pub(crate) struct View {
    record: RwLock<Arc<LedgerMetadata>>,
    /// The last entry that may be read, as on the wire; only rises.
    last_entry: AtomicI64,
    /// Payload bytes up to it.
    length: AtomicU64,
}

impl View {
    pub(crate) fn new(record: LedgerMetadata, last_entry: Option<EntryId>, length: u64) -> Self {
        Self {
            record: RwLock::new(Arc::new(record)),
            last_entry: AtomicI64::new(EntryId::option_to_wire(last_entry)),
            length: AtomicU64::new(length),
        }
    }

    pub(crate) fn record(&self) -> Arc<LedgerMetadata> {
        self.record.read().clone()
    }

    pub(crate) fn set_record(&self, record: LedgerMetadata) {
        *self.record.write() = Arc::new(record);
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
        assert!(before <= last_entry.to_wire(), "the last add confirmed never goes back");
    }
}
