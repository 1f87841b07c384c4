//! Tracks the entries that a link has sent, and decides how far its subscription may advance. This module does no IO.
//!
//! Receipts are counted and not matched, because Apache Pulsar's have several forms. A topic stores entries in order and
//! reports a refusal before any later receipt, so the n-th receipt shows that the first n entries are stored.

use std::collections::VecDeque;
use std::sync::Arc;

use magnetar_broker_topic::TopicEvent;
use magnetar_common::budget::Ticket;
use magnetar_proto_base::ids::Position;

#[derive(Default)]
pub(super) struct Window {
    sent: VecDeque<Sent>,
    bytes: usize,
    receipts: u64,
    /// The position up to which everything is stored or needs no sending, until the link takes it.
    confirmed: Option<Position>,
    failure: Option<String>,
}

struct Sent {
    /// The last position that the receipt confirms. A marker that the link has made may have none.
    up_to: Option<Position>,
    bytes: usize,
    /// Whether more parts of the same entry follow. Such a receipt is no progress, because each attempt repeats it.
    is_partial: bool,
    _ticket: Arc<Ticket>,
}

impl Window {
    pub(super) fn push(
        &mut self,
        up_to: Option<Position>,
        bytes: usize,
        is_partial: bool,
        ticket: Arc<Ticket>,
    ) {
        if self.failure.is_none() {
            self.bytes += bytes;
            self.sent.push_back(Sent { up_to, bytes, is_partial, _ticket: ticket });
        }
    }

    /// Records an entry that is not sent. It is confirmed together with the entries before it.
    pub(super) fn pass(&mut self, position: Position) {
        match self.sent.back_mut() {
            Some(last) => last.up_to = Some(position),
            None if self.failure.is_none() => self.confirmed = Some(position),
            None => {}
        }
    }

    pub(super) fn on_event(&mut self, event: TopicEvent) {
        let failure = match event {
            _ if self.failure.is_some() => return,
            TopicEvent::Receipt(_) => match self.sent.pop_front() {
                Some(Sent { up_to, bytes, is_partial, .. }) => {
                    self.confirmed = up_to.or(self.confirmed);
                    self.bytes -= bytes;
                    self.receipts += u64::from(!is_partial);
                    return;
                }
                None => "the remote broker sent a receipt for nothing".to_owned(),
            },
            TopicEvent::Refused { error, .. } => format!("the remote topic refused an entry: {error}"),
            TopicEvent::Detached { .. } => {
                "the remote broker has closed the producer or its connection".to_owned()
            }
            _ => return,
        };
        self.failure = Some(failure);
        self.sent = VecDeque::new();
        self.bytes = 0;
    }

    pub(super) fn take_confirmed(&mut self) -> Option<Position> {
        self.confirmed.take()
    }

    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn receipts(&self) -> u64 {
        self.receipts
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sent.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use magnetar_broker_topic::{Receipt, TopicError};
    use magnetar_common::budget::ByteBudget;
    use magnetar_proto_base::ids::{EntryId, LedgerId};

    use super::*;

    #[test]
    fn nothing_behind_a_refused_entry_is_confirmed() {
        let mut window = Window::default();
        let budget = ByteBudget::new(1_000);
        let at = |entry| Position::new(LedgerId(1), EntryId(entry));
        let receipt = || {
            TopicEvent::Receipt(Receipt {
                producer_id: 0,
                sequence_id: 0,
                highest_sequence_id: None,
                position: None,
                index: None,
            })
        };
        for entry in [0, 2, 4] {
            window.push(Some(at(entry)), 1, false, Arc::new(budget.try_acquire(1).unwrap()));
            window.pass(at(entry + 1));
        }
        assert_eq!(window.take_confirmed(), None);
        window.on_event(receipt());
        window.on_event(TopicEvent::Refused {
            producer_id: 0,
            sequence_id: 0,
            error: TopicError::Terminated,
        });
        window.on_event(receipt());
        window.pass(at(6));
        assert_eq!((window.take_confirmed(), budget.used()), (Some(at(1)), 0));
    }
}
