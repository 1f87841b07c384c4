//! What the tasks beside a topic's own report to it.
//!
//! One channel for all of them, and small values in it: a channel takes room for a block of these as soon as it is made, and
//! a broker has a topic's for each that is in memory.

use tokio::sync::mpsc;

use super::compaction;
use super::delivery::ReadDone;
use super::request::Name;
use super::subscription::{DeadLetter, Stored};
use super::upkeep::{Looked, Reviewed};

/// Bounded by what may be under way: two reads, one preparation and one cursor write per subscription, one look at the oldest entry, one review, two steps
/// of a compaction, a hundred dead letters per subscription.
pub(super) enum Event {
    Read(Box<ReadDone>),
    Stored(Stored),
    Looked(Box<Looked>),
    Reviewed(Box<Reviewed>),
    Compaction(Box<compaction::Event>),
    Departed(Box<DeadLetter>),
    /// The job that prepares entries for this subscription has finished.
    Prepared(Name),
}

const _: () = assert!(size_of::<Event>() <= 24);

/// The sending end.
#[derive(Clone)]
pub(super) struct Events(mpsc::UnboundedSender<Event>);

impl Events {
    pub(super) fn new() -> (Events, mpsc::UnboundedReceiver<Event>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Events(sender), receiver)
    }

    /// False: the topic is gone.
    pub(super) fn tell(&self, event: impl Into<Event>) -> bool {
        self.0.send(event.into()).is_ok()
    }
}

impl From<ReadDone> for Event {
    fn from(done: ReadDone) -> Event {
        Event::Read(Box::new(done))
    }
}

impl From<Stored> for Event {
    fn from(stored: Stored) -> Event {
        Event::Stored(stored)
    }
}

impl From<Looked> for Event {
    fn from(looked: Looked) -> Event {
        Event::Looked(Box::new(looked))
    }
}

impl From<Reviewed> for Event {
    fn from(reviewed: Reviewed) -> Event {
        Event::Reviewed(Box::new(reviewed))
    }
}

impl From<compaction::Event> for Event {
    fn from(event: compaction::Event) -> Event {
        Event::Compaction(Box::new(event))
    }
}

impl From<DeadLetter> for Event {
    fn from(departed: DeadLetter) -> Event {
        Event::Departed(Box::new(departed))
    }
}
