//! Implements a topic's part in transactions: it joins them, keeps their entries from readers until they end, and
//! records their outcomes.
//!
//! The log is the source of truth. Each entry of a transaction carries the transaction's id in its stamp, and a
//! marker records the outcome. Readers stop before the first entry of the oldest open transaction, and skip
//! aborted entries.
//!
//! A topic must never decide an outcome itself. It stores nothing for a transaction before the coordinator has
//! durably listed it as a participant, and the coordinator repeats the outcome until the topic has confirmed it.
//! A topic that no transaction has used pays nothing for this module.

mod contract;
mod ending;
mod inquiry;
mod joining;
mod positions;
mod report;
mod resends;
mod seen;
mod snapshot;
mod storage;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::cursor::MarkDelete;
use magnetar_proto_base::ids::Position;

pub use contract::{
    Claim, Coordinators, Decision, Outcome, Participant, ProducerEpoch, Status, TransactionError,
    TransactionId, TransactionInfo,
};
pub(crate) use positions::PositionSet;
pub use report::{OpenTransaction, PendingAckStats, TransactionStats};
pub(crate) use resends::Fingerprint;
pub(crate) use storage::{ACKS_PROPERTY, CURSOR, SINCE_PROPERTY};
pub(crate) use table::{FirstEntry, Table};

use self::joining::Joining;
use self::seen::SeenTransactions;
use self::storage::Storage;
use crate::actor::Topic;
use crate::client::AckError;
use crate::operation::{Operation, Subject};
use crate::request::Name;
use crate::state::TopicState;

/// The transactions of one topic.
#[derive(Default)]
pub(crate) struct Transactions {
    pub(crate) table: Table,
    /// The joins that wait for a response from their coordinator.
    joining: BTreeMap<Claim, Joining>,
    seen: SeenTransactions,
    /// The cursor that stores snapshots of the table. It exists before the first entry of a transaction does.
    storage: Option<Storage>,
    /// The time of the next inquiry about old transactions, unless one is in progress or nothing is open.
    inquire_at: Option<Duration>,
    is_inquiring: bool,
}

/// A result that a background task reports to the topic's task.
pub(crate) enum Event {
    Joined(Claim, Result<TransactionInfo, TransactionError>),
    /// The cursor of this subscription was written after the transaction ended, or could not be.
    CursorWritten(TransactionId, Name, Result<(), AckError>),
    Inquired(Vec<(TransactionId, Status)>),
}

impl Transactions {
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.storage.iter().filter_map(Storage::deadline).chain(self.inquire_at).min()
    }
}

impl TopicState {
    /// Returns the topic's transactions, after creating their state if this is the first one.
    pub(crate) fn transactions(&mut self) -> &mut Transactions {
        self.transactions.get_or_insert_default()
    }

    /// Returns the positions of the aborted entries, or `None` if there are none.
    pub(crate) fn aborted(&self) -> Option<&Arc<PositionSet>> {
        Some(self.transactions.as_ref()?.table.aborted()).filter(|aborted| !aborted.is_empty())
    }

    pub(crate) fn is_aborted(&self, position: Position) -> bool {
        self.aborted().is_some_and(|aborted| aborted.contains(position))
    }

    /// Returns whether a transaction has joined the topic and has not ended yet.
    pub(crate) fn has_open_transactions(&self) -> bool {
        self.transactions.as_ref().is_some_and(|transactions| !transactions.table.is_empty())
    }

    /// Returns the transactions that have not ended in the topic, in order, each with its outcome if that is known.
    pub(crate) fn open_transactions(&self) -> Vec<(TransactionId, Option<Outcome>)> {
        let open = self.transactions.iter().flat_map(|transactions| &transactions.table.open);
        open.map(|(id, open)| (*id, open.ending.as_ref().map(|ending| ending.outcome))).collect()
    }

    /// Returns the place just after the last entry that readers may see.
    pub(crate) fn stable_mark(&self) -> MarkDelete {
        let list = self.log.ledgers();
        match self.unstable_from {
            Some(first) if Some(first) <= list.last_confirmed() => list.mark_before(first),
            _ => list.latest(),
        }
    }

    /// Derives the readers' limits from the oldest open transaction. It must run after each change of that
    /// transaction, and before its first entry is confirmed.
    pub(crate) fn update_stable_position(&mut self) {
        let oldest = self.transactions.as_ref().and_then(|transactions| transactions.table.oldest());
        self.unstable_from = oldest.map(|(_, first)| first.position);
        if let Some(index) = &mut self.index {
            // Until the index of the entry is found, readers by index see nothing.
            index.set_unstable_from(oldest.map(|(_, first)| first.index.unwrap_or(0)));
        }
    }
}

impl Topic {
    pub(crate) fn on_transaction_event(&mut self, event: Event) {
        match event {
            Event::Joined(claim, result) => self.on_joined(claim, result),
            Event::CursorWritten(id, subscription, result) => {
                self.on_cursor_written(id, subscription, result)
            }
            Event::Inquired(statuses) => self.on_inquired(statuses),
        }
    }

    /// Starts the inquiries and markers that are due, and terminates a sealed topic after its last marker. Runs after
    /// each batch of events.
    pub(crate) fn maintain_transactions(&mut self) {
        self.inquire_if_due();
        if self.state.lacks_producers()
            && !self.state.transactions().table.markers_due.is_empty()
            && !self.state.operations.has(&Subject::Producers)
        {
            let work = async |operation: Operation| operation.recover_producers().await;
            self.state.start_operation(Subject::Producers, work, Topic::fail_on_error);
        }
        self.finish_sealing();
    }
}
