//! Turns the outcomes of a channel's messages into publisher confirms, in the order of the messages. No IO.

use std::collections::VecDeque;

use magnetar_broker_queue::Outcome;

#[derive(Default)]
pub(super) struct Confirms {
    /// Number of messages that have been confirmed. The first message has the number 1.
    confirmed: u64,
    open: VecDeque<Open>,
}

struct Open {
    copies_left: usize,
    /// Whether a queue has refused the message, and whether it was routed only to queues that have ended, as far as is known.
    is_refused: bool,
    lacks_queue: bool,
}

impl Open {
    /// A queue that has ended counts only if no other has the message. A nack would make the publisher of a fanout send it to
    /// the other queues again.
    fn is_stored(&self) -> bool {
        !self.is_refused && !self.lacks_queue
    }
}

/// A confirm of all open messages up to `number`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Confirm {
    pub(super) number: u64,
    pub(super) is_multiple: bool,
    pub(super) is_stored: bool,
}

impl Confirms {
    /// Adds a message that goes to this many queues, and returns its number.
    pub(super) fn add(&mut self, copies: usize) -> u64 {
        self.open.push_back(Open { copies_left: copies, is_refused: false, lacks_queue: copies > 0 });
        self.confirmed + self.open.len() as u64
    }

    pub(super) fn on_outcome(&mut self, number: u64, outcome: &Outcome) {
        let open = &mut self.open[(number - self.confirmed - 1) as usize];
        open.copies_left -= 1;
        match outcome {
            Outcome::Stored => open.lacks_queue = false,
            Outcome::QueueEnded => {}
            Outcome::Dropped | Outcome::Failed(_) => open.is_refused = true,
        }
    }

    pub(super) fn poll(&mut self) -> Option<Confirm> {
        let is_stored = self.open.front()?.is_stored();
        let count = self
            .open
            .iter()
            .take_while(|open| open.copies_left == 0 && open.is_stored() == is_stored)
            .count();
        self.open.drain(..count);
        self.confirmed += count as u64;
        (count > 0).then_some(Confirm { number: self.confirmed, is_multiple: count > 1, is_stored })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_confirmed_only_when_all_its_copies_are_stored() {
        let mut confirms = Confirms::default();
        let [two_copies, _unroutable, partly_failed] = [2, 0, 2].map(|copies| confirms.add(copies));
        for (number, is_stored) in [(two_copies, true), (partly_failed, false), (partly_failed, true)] {
            confirms.on_outcome(number, if is_stored { &Outcome::Stored } else { &Outcome::Dropped });
        }
        assert_eq!(confirms.poll(), None);
        confirms.on_outcome(two_copies, &Outcome::Stored);
        assert_eq!(confirms.poll(), Some(Confirm { number: 2, is_multiple: true, is_stored: true }));
        assert_eq!(confirms.poll(), Some(Confirm { number: 3, is_multiple: false, is_stored: false }));
    }

    #[test]
    fn a_queue_that_has_ended_causes_a_nack_only_if_no_other_has_the_message() {
        for (other, is_stored) in [(Outcome::Stored, true), (Outcome::QueueEnded, false)] {
            let mut confirms = Confirms::default();
            let number = confirms.add(2);
            confirms.on_outcome(number, &Outcome::QueueEnded);
            confirms.on_outcome(number, &other);
            assert_eq!(confirms.poll().map(|confirm| confirm.is_stored), Some(is_stored));
        }
    }
}
