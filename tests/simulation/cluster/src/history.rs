//! Records the events of a run with their simulated times.

use std::sync::atomic::{AtomicU64, Ordering};

use magnetar_test_history::{
    Change, Entry, Event, Message, Outcome, Position, RequestId, Rule, Session, Transaction,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::plan::StepId;
use crate::world::now;

#[derive(Default)]
pub(crate) struct History {
    entries: Mutex<Vec<Entry>>,
    confirmed: Notify,
    last_id: AtomicU64,
}

impl History {
    pub(crate) fn record(&self, event: Event) {
        tracing::debug!(target: "history", "{event:?}");
        if matches!(
            event,
            Event::Stored { .. }
                | Event::AckConfirmed { .. }
                | Event::Answered { .. }
                | Event::Committing { .. }
                | Event::Ended { .. }
        ) {
            self.confirmed.notify_waiters();
        }
        self.entries.lock().push((now(), event));
    }

    /// Returns when a client next receives a confirmation, or asks for a commit.
    pub(crate) async fn next_confirmation(&self) {
        self.confirmed.notified().await;
    }

    pub(crate) fn wrong(&self, rule: Rule, details: String) {
        self.record(Event::Wrong { rule, details });
    }

    pub(crate) fn note(&self, text: String) {
        self.record(Event::Note(text));
    }

    /// Returns a session that begins now.
    pub(crate) fn session(&self, reader: StepId, partition: u32) -> Session {
        Session { id: self.next_id(), reader, partition, opened: now() }
    }

    /// Records that a consumer is about to give a message back.
    pub(crate) fn give_back(&self, session: Session, message: Message) {
        self.record(Event::MayReturn { session, message, from: now() });
    }

    pub(crate) fn new_transaction(&self) -> Transaction {
        self.next_id()
    }

    /// Records that a reader without a subscription has received and processed a message.
    pub(crate) fn read(&self, session: Session, message: Message, position: Position) {
        self.record(Event::Delivered { session, message, position, entry_key: String::new() });
        self.record(Event::Acked { session, message });
    }

    /// Records a request before it is sent, so that it counts even if its client is stopped.
    pub(crate) fn request(&self, change: Change) -> RequestId {
        let request = self.next_id();
        self.record(Event::Requested { request, change });
        request
    }

    /// Records the response to the only attempt of a request.
    pub(crate) fn answer(&self, request: RequestId, outcome: Outcome) {
        self.record(Event::Answered { request, outcome, has_unanswered_attempt: false });
    }

    fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn take(&self) -> Vec<Entry> {
        std::mem::take(&mut self.entries.lock())
    }
}
