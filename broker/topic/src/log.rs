//! Abstracts over the log of a persistent topic (a managed ledger) and that of a non-persistent topic, which
//! stores nothing.

use std::future::pending;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::{AppendRefused, LedgerList, ManagedLedger, MlEvent};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::error::TopicError;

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
    next: EntryId,
    /// Position of the last appended entry, until `Log::next` reports it to the topic as confirmed.
    unreported: Option<Position>,
}

impl Log {
    pub(super) fn nothing() -> Self {
        let mut list = LedgerList::default();
        list.push_open(LedgerId(0));
        Log::Nothing(NonPersistentLog { list, next: EntryId::ZERO, unreported: None })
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

    /// Returns the end of the log. Readers may see entries only up to `Base::readable_up_to`.
    pub(super) fn last_confirmed(&self) -> Option<Position> {
        self.ledgers().last_confirmed()
    }

    pub(super) fn append(&mut self, entry: Bytes) -> Result<Position, AppendRefused> {
        match self {
            Log::Stored(ml) => ml.append(entry),
            Log::Nothing(passing) => {
                let position = Position { ledger_id: LedgerId(0), entry_id: passing.next };
                passing.next = passing.next.next();
                passing.unreported = Some(position);
                Ok(position)
            }
        }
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

    /// Waits until the log has a ledger that accepts entries.
    pub(super) async fn make_writable(&mut self) -> Result<(), TopicError> {
        let Log::Stored(ml) = self else { return Ok(()) };
        let ready = ml.make_writable().await;
        ready.map_err(|error| TopicError::NotReady(format!("could not open a ledger for writing: {error}")))
    }
}

fn nothing_stored() -> TopicError {
    TopicError::NotAllowed(
        "a non-persistent topic stores nothing; use a persistent:// topic for this operation".into(),
    )
}
