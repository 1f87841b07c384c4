//! Defines the events that background tasks report to a topic's task.
//!
//! A broker has one channel for every loaded topic, so all events share a kind of channel that is small while it is
//! empty.

use futures::channel::mpsc;

use super::compaction;
use super::delivery::ReadDone;
use super::mailbox::Request;
use super::request::Name;
use super::subscription::{CursorWriteReady, DeadLetterDone};
use super::upkeep::{AgeCheckDone, FoundGroups, ReviewDone};
use crate::transactions;

/// A result reported by a background task. The number of queued events is bounded by the work that may be in
/// progress: one step of an operation, one backlog age check, one retention review, one question to the groups and two compaction steps per topic, and two reads,
/// one preparation job, one cursor write and 100 dead letters per subscription. Transactions add one join for each waiting
/// request, and one cursor write for each subscription that they end in.
pub(super) enum Event {
    Step(Request),
    Read(Box<ReadDone>),
    CursorWriteReady(CursorWriteReady),
    AgeCheckDone(Box<AgeCheckDone>),
    ReviewDone(Box<ReviewDone>),
    Compaction(Box<compaction::Event>),
    DeadLetterDone(Box<DeadLetterDone>),
    /// The job that prepares entries for this subscription has finished.
    Prepared(Name),
    GroupsAnswer(Box<FoundGroups>),
    Transaction(Box<transactions::Event>),
}

/// The sender of the topic's event channel.
#[derive(Clone)]
pub(super) struct Events(mpsc::UnboundedSender<Event>);

impl Events {
    pub(super) fn new() -> (Events, mpsc::UnboundedReceiver<Event>) {
        let (sender, receiver) = mpsc::unbounded();
        (Events(sender), receiver)
    }

    /// Sends an event to the topic's task. Returns false if the topic has closed.
    pub(super) fn send(&self, event: impl Into<Event>) -> bool {
        self.0.unbounded_send(event.into()).is_ok()
    }
}

impl From<ReadDone> for Event {
    fn from(done: ReadDone) -> Event {
        Event::Read(Box::new(done))
    }
}

impl From<CursorWriteReady> for Event {
    fn from(ready: CursorWriteReady) -> Event {
        Event::CursorWriteReady(ready)
    }
}

impl From<AgeCheckDone> for Event {
    fn from(age_check: AgeCheckDone) -> Event {
        Event::AgeCheckDone(Box::new(age_check))
    }
}

impl From<ReviewDone> for Event {
    fn from(reviewed: ReviewDone) -> Event {
        Event::ReviewDone(Box::new(reviewed))
    }
}

impl From<compaction::Event> for Event {
    fn from(event: compaction::Event) -> Event {
        Event::Compaction(Box::new(event))
    }
}

impl From<DeadLetterDone> for Event {
    fn from(done: DeadLetterDone) -> Event {
        Event::DeadLetterDone(Box::new(done))
    }
}

impl From<transactions::Event> for Event {
    fn from(event: transactions::Event) -> Event {
        Event::Transaction(Box::new(event))
    }
}
