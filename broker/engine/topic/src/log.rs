//! Abstracts over the log of a persistent topic (a managed ledger) and those that store nothing on disk.

use std::future::pending;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::{LedgerList, LedgerState, ManagedLedger, MlEvent};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::error::TopicError;
use super::memory_log::MemoryLog;

/// Number of entries in a dummy ledger. A cursor keeps entry ids in 32 bits.
const DUMMY_LEDGER_ENTRIES: u64 = 1 << 30;

/// A topic's log. Most code treats both variants alike. Operations that need storage call [`Self::stored`],
/// which fails for a non-persistent topic.
pub(super) enum Log {
    Stored(Box<ManagedLedger>),
    Nothing(NonPersistentLog),
}

/// The log of a non-persistent topic. It gives each entry a position in a dummy ledger, which is valid only
/// during delivery.
pub(super) struct NonPersistentLog {
    list: LedgerList,
    next: Position,
    /// The entries, if the topic keeps them until they are acknowledged.
    kept: Option<MemoryLog>,
    /// Position of the last appended entry, until `Log::next` reports it to the topic as confirmed.
    unreported: Option<Position>,
}

impl NonPersistentLog {
    pub(super) fn append(&mut self, entry: Bytes) -> Position {
        if self.next.entry_id.0 == DUMMY_LEDGER_ENTRIES {
            let full = self.next.ledger_id;
            self.list.set_state(
                full,
                LedgerState::Closed { entries: DUMMY_LEDGER_ENTRIES, size: 0, closed_at_ms: 0 },
            );
            self.next = Position::new(LedgerId(full.0 + 1), EntryId::ZERO);
            self.list.push_open(self.next.ledger_id);
        }
        let position = self.next;
        self.next.entry_id = position.entry_id.next();
        if let Some(log) = &self.kept {
            log.push(position, entry);
        }
        self.unreported = Some(position);
        position
    }
}

impl Log {
    pub(super) fn nothing(kept: Option<MemoryLog>) -> Self {
        let mut list = LedgerList::default();
        list.push_open(LedgerId(0));
        Log::Nothing(NonPersistentLog {
            list,
            next: Position::new(LedgerId(0), EntryId::ZERO),
            kept,
            unreported: None,
        })
    }

    pub(super) fn in_memory(&self) -> Option<&MemoryLog> {
        if let Log::Nothing(passing) = self { passing.kept.as_ref() } else { None }
    }

    /// Returns whether an entry stays until it is acknowledged. Otherwise it is delivered at once or never.
    pub(super) fn keeps_entries(&self) -> bool {
        self.is_stored() || self.in_memory().is_some()
    }

    /// Frees an acknowledged entry, if the log is in memory.
    pub(super) fn forget(&self, position: Position) {
        if let Some(log) = self.in_memory() {
            log.forget(position);
        }
    }

    /// Frees all entries for which `is_kept` is false, if the log is in memory.
    pub(super) fn keep_only(&self, is_kept: impl Fn(Position) -> bool) {
        if let Some(log) = self.in_memory() {
            log.keep_only(is_kept);
        }
    }

    pub(super) fn is_stored(&self) -> bool {
        matches!(self, Log::Stored(_))
    }

    /// Returns the managed ledger, or `NotAllowed` for a non-persistent topic.
    pub(super) fn stored(&self) -> Result<&ManagedLedger, TopicError> {
        match self {
            Log::Stored(ml) => Ok(ml),
            Log::Nothing(_) => Err(nothing_stored()),
        }
    }

    pub(super) fn stored_mut(&mut self) -> Result<&mut ManagedLedger, TopicError> {
        match self {
            Log::Stored(ml) => Ok(ml),
            Log::Nothing(_) => Err(nothing_stored()),
        }
    }

    pub(super) fn ledgers(&self) -> &LedgerList {
        match self {
            Log::Stored(ml) => ml.ledgers(),
            Log::Nothing(passing) => &passing.list,
        }
    }

    /// Returns the end of the log. Readers may see entries only up to `TopicState::readable_up_to`.
    pub(super) fn last_confirmed(&self) -> Option<Position> {
        self.ledgers().last_confirmed()
    }

    /// Waits for the log's next event. Cancel-safe.
    pub(super) async fn next(&mut self) -> MlEvent {
        match self {
            Log::Stored(ml) => ml.next().await,
            Log::Nothing(passing) => {
                let Some(up_to) = passing.unreported.take() else { return pending().await };
                passing.list.confirm(up_to);
                MlEvent::Confirmed { up_to }
            }
        }
    }

    /// Returns whether the log has a ledger that accepts entries, or needs none.
    pub(super) fn is_writable(&self) -> bool {
        match self {
            Log::Stored(ml) => ml.is_writable() || ml.terminated().is_some(),
            Log::Nothing(_) => true,
        }
    }
}

fn nothing_stored() -> TopicError {
    TopicError::NotAllowed(
        "a non-persistent topic stores nothing; use a persistent:// topic for this operation".into(),
    )
}
