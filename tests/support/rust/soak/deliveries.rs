//! Checks the messages that one subscription receives against the expected sequence, which is numbered from
//! 0.
//!
//! The soak's consumers use this module. It must not depend on how messages are transported.
//!
//! A producer resends messages without a receipt in order. Every number is therefore stored eventually, and
//! its first copy follows the first copies of all lower numbers. The first deliveries to a subscription thus
//! have no gaps, either in the whole topic or per key.

use std::collections::BTreeSet;

/// The required order of first deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// Messages must arrive in topic order.
    Topic,
    /// Messages must arrive in order per key. Message n has key n % `keys`.
    Key { keys: u64 },
    /// Messages may arrive in any order.
    None,
}

/// A record of the message numbers that a subscription has received. Its size does not grow with the number
/// of messages.
#[derive(Debug)]
pub(super) struct Deliveries {
    /// The lowest number not yet received, for each key. Has one element if keys do not matter.
    next: Vec<u64>,
    /// Numbers above `next` that were already received. Used only with [`Order::None`].
    ahead: BTreeSet<u64>,
    is_ordered: bool,
    /// Number of distinct messages received.
    seen: u64,
}

/// The classification of a received message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    New,
    /// The message is a duplicate, which is allowed because a receipt or an acknowledgement may have been
    /// lost.
    Repeated,
    /// The message arrived in place of message `of`, which is lost or out of order.
    Instead {
        of: u64,
    },
}

impl Deliveries {
    pub(super) fn new(order: Order) -> Self {
        let keys = if let Order::Key { keys } = order { keys } else { 1 };
        Self { next: (0..keys).collect(), ahead: BTreeSet::new(), is_ordered: order != Order::None, seen: 0 }
    }

    /// Records a received message. After a gap, checking continues from this message, so that each loss is
    /// reported once.
    pub(super) fn take(&mut self, number: u64) -> Arrival {
        let keys = self.next.len() as u64;
        let next = &mut self.next[(number % keys) as usize];
        if number < *next || self.ahead.contains(&number) {
            return Arrival::Repeated;
        }
        self.seen += 1;
        if number > *next {
            if self.is_ordered {
                return Arrival::Instead { of: std::mem::replace(next, number + keys) };
            }
            self.ahead.insert(number);
            return Arrival::New;
        }
        *next += keys;
        while self.ahead.remove(next) {
            *next += 1;
        }
        Arrival::New
    }

    /// Returns the number of distinct messages received.
    pub(super) fn seen(&self) -> u64 {
        self.seen
    }

    /// Returns the lowest number that has not been received.
    pub(super) fn missing(&self) -> u64 {
        self.next.iter().copied().min().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fits(order: Order, numbers: &[u64]) -> Vec<Arrival> {
        let mut deliveries = Deliveries::new(order);
        numbers.iter().map(|number| deliveries.take(*number)).collect()
    }

    #[test]
    fn a_gap_in_an_ordered_subscription_is_reported_once() {
        use Arrival::{Instead, New, Repeated};
        let numbers = [0, 1, 1, 3, 2, 4];
        let of_topic = [New, New, Repeated, Instead { of: 2 }, Repeated, New];
        assert_eq!(fits(Order::Topic, &numbers), of_topic);
        assert_eq!(fits(Order::None, &numbers), [New, New, Repeated, New, New, New]);
        assert_eq!(
            fits(Order::Key { keys: 2 }, &[1, 0, 3, 7, 2, 4]),
            [New, New, New, Instead { of: 5 }, New, New]
        );
    }

    #[test]
    fn without_an_order_the_first_missing_number_is_known() {
        let mut deliveries = Deliveries::new(Order::None);
        for number in [3, 0, 1, 4] {
            deliveries.take(number);
        }
        assert_eq!((deliveries.missing(), deliveries.seen()), (2, 4));
        deliveries.take(2);
        assert_eq!((deliveries.missing(), deliveries.seen()), (5, 5));
    }
}
