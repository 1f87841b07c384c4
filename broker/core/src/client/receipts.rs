//! Reorders a topic's responses to one producer into the order of the sends. This module does no IO.
//!
//! A topic confirms entries in order, but it rejects an entry immediately, before the receipts of earlier
//! entries.

use std::collections::VecDeque;
use std::sync::Arc;

use magnetar_broker_topic::TopicEvent;
use magnetar_common::budget::Ticket;

use super::producer::Events;
use super::{ClientError, ProducerEvent, Stored};

pub(super) struct Receipts {
    producer: u64,
    events: Events,
    /// The sequence id of the oldest entry in `unreported`.
    first: u64,
    /// The sent entries whose outcome has not been reported. The memory budget bounds their number. The
    /// oldest entry never has a result.
    unreported: VecDeque<Sent>,
    is_closed: bool,
}

struct Sent {
    tag: u64,
    result: Option<Result<Stored, ClientError>>,
    /// The memory charge of a relayed entry, held until its outcome is reported. A local topic holds the
    /// tickets of its entries itself.
    _ticket: Option<Arc<Ticket>>,
}

impl Receipts {
    pub(super) fn new(producer: u64, events: Events) -> Self {
        Receipts { producer, events, first: 0, unreported: VecDeque::new(), is_closed: false }
    }

    /// Returns the sequence id of the next entry. If the producer is closed, fails the entry and returns `None`.
    pub(super) fn begin(&mut self, tag: u64, ticket: Option<Arc<Ticket>>) -> Option<u64> {
        if self.is_closed {
            self.report(ProducerEvent::Outcome { tag, result: Err(ClientError::Detached) });
            return None;
        }
        self.unreported.push_back(Sent { tag, result: None, _ticket: ticket });
        Some(self.first + self.unreported.len() as u64 - 1)
    }

    pub(super) fn on_event(&mut self, event: TopicEvent) {
        match event {
            TopicEvent::Receipt(receipt) => {
                let stored = Stored { position: receipt.position, index: receipt.index };
                self.finish(receipt.sequence_id, Ok(stored));
            }
            TopicEvent::Refused { sequence_id, error, .. } => self.finish(sequence_id, Err(error.into())),
            TopicEvent::Detached { .. } => self.close(),
            _ => {}
        }
    }

    /// Records an entry's result, and reports all results that are next in order. A result for an entry that
    /// was already reported is ignored.
    pub(super) fn finish(&mut self, sequence_id: u64, result: Result<Stored, ClientError>) {
        let at = sequence_id.checked_sub(self.first).and_then(|at| usize::try_from(at).ok());
        let Some(sent) = at.and_then(|at| self.unreported.get_mut(at)) else { return };
        sent.result.get_or_insert(result);
        while let Some(Sent { tag, result: Some(result), .. }) =
            self.unreported.pop_front_if(|sent| sent.result.is_some())
        {
            self.first += 1;
            self.report(ProducerEvent::Outcome { tag, result });
        }
    }

    fn close(&mut self) {
        if std::mem::replace(&mut self.is_closed, true) {
            return;
        }
        for Sent { tag, result, .. } in std::mem::take(&mut self.unreported) {
            self.report(ProducerEvent::Outcome { tag, result: result.unwrap_or(Err(ClientError::Detached)) });
        }
        self.report(ProducerEvent::Closed { producer: self.producer });
    }

    fn report(&self, event: ProducerEvent) {
        // The caller may have dropped the receiver.
        let _ = self.events.send(event);
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_topic::{Attached, TopicError};
    use tokio::sync::mpsc;

    use super::*;

    const STORED: Stored = Stored { position: None, index: None };

    fn reported(events: &mut mpsc::UnboundedReceiver<ProducerEvent>) -> Vec<String> {
        let describe = |event| match event {
            ProducerEvent::Outcome { tag, result: Ok(_) } => format!("{tag} stored"),
            ProducerEvent::Outcome { tag, result: Err(ClientError::Detached) } => format!("{tag} detached"),
            ProducerEvent::Outcome { tag, result: Err(_) } => format!("{tag} refused"),
            ProducerEvent::Closed { producer } => format!("producer {producer} closed"),
        };
        std::iter::from_fn(|| events.try_recv().ok()).map(describe).collect()
    }

    fn with_three_sent() -> (Receipts, mpsc::UnboundedReceiver<ProducerEvent>) {
        let (sender, events) = mpsc::unbounded_channel();
        let mut receipts = Receipts::new(7, sender);
        assert_eq!([10, 11, 12].map(|tag| receipts.begin(tag, None)), [Some(0), Some(1), Some(2)]);
        (receipts, events)
    }

    #[test]
    fn a_rejection_is_reported_after_the_receipts_of_earlier_entries() {
        let (mut receipts, mut events) = with_three_sent();
        receipts.finish(1, Err(TopicError::Terminated.into()));
        assert!(reported(&mut events).is_empty());
        receipts.finish(0, Ok(STORED));
        receipts.finish(0, Ok(STORED));
        receipts.finish(2, Ok(STORED));
        assert_eq!(reported(&mut events), ["10 stored", "11 refused", "12 stored"]);
    }

    #[test]
    fn every_entry_gets_one_outcome_when_the_topic_closes_the_producer() {
        let (mut receipts, mut events) = with_three_sent();
        receipts.finish(1, Err(TopicError::Terminated.into()));
        receipts.on_event(TopicEvent::Detached { attached: Attached::Producer(7), next: None });
        receipts.finish(0, Ok(STORED));
        assert_eq!(receipts.begin(13, None), None);
        let expected = ["10 detached", "11 refused", "12 detached", "producer 7 closed", "13 detached"];
        assert_eq!(reported(&mut events), expected);
    }
}
