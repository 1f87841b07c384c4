//! Tracks the messages that one consumer has received, and finds those that an acknowledgement covers. No IO.
//!
//! An acknowledgement names a range in the order of dispatch. After a failover, a client may name a message by the sequence
//! number of an earlier connection, so only the producer's part of the id decides.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use magnetar_proto_openwire::commands::MessageAck;
use magnetar_proto_openwire::ids::MessageId;

/// A dispatched message. `T` is what settles it at its queue.
pub(crate) struct Dispatched<T> {
    /// The number that the connection has given to this dispatch.
    pub(crate) sequence: i64,
    pub(crate) identity: u64,
    /// Whether the application has the message, which then no longer counts against the prefetch limit.
    pub(crate) is_delivered: bool,
    pub(crate) receipt: T,
}

pub(crate) struct Window<T> {
    by_sequence: BTreeMap<i64, Dispatched<T>>,
    prefetched: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unmatched {
    /// The consumer does not have the last message of the range.
    Unknown,
    /// The range has more messages than the client has counted, so the application may not have seen all.
    TooMany(usize),
    /// The first message was dispatched after the last one. The client has sorted its messages, so the range does not say
    /// which of them the application has seen.
    Reversed,
}

/// Returns the hash of the part of an id that the producer has chosen.
pub(crate) fn identity_of(id: &MessageId) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&id.producer, id.producer_sequence).hash(&mut hasher);
    hasher.finish()
}

impl<T> Window<T> {
    pub(crate) fn new() -> Self {
        Window { by_sequence: BTreeMap::new(), prefetched: 0 }
    }

    /// Returns the number of messages that count against the prefetch limit.
    pub(crate) fn prefetched(&self) -> usize {
        self.prefetched
    }

    pub(crate) fn insert(&mut self, dispatched: Dispatched<T>) {
        self.prefetched += usize::from(!dispatched.is_delivered);
        self.by_sequence.insert(dispatched.sequence, dispatched);
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Dispatched<T>> {
        self.by_sequence.values_mut()
    }

    pub(crate) fn into_values(self) -> impl Iterator<Item = Dispatched<T>> {
        self.by_sequence.into_values()
    }

    fn find(&self, id: &MessageId) -> Option<i64> {
        let identity = identity_of(id);
        let named = self.by_sequence.get(&id.broker_sequence).into_iter();
        named
            .chain(self.by_sequence.values())
            .find(|known| known.identity == identity)
            .map(|known| known.sequence)
    }

    /// Notes that the application has all messages up to this one.
    pub(crate) fn mark_delivered(&mut self, last: &MessageId) {
        let Some(last) = self.find(last) else { return };
        for (_, known) in
            self.by_sequence.range_mut(..=last).rev().take_while(|(_, known)| !known.is_delivered)
        {
            known.is_delivered = true;
            self.prefetched -= 1;
        }
    }

    /// Removes the messages that an acknowledgement covers, and returns them in the order of dispatch.
    pub(crate) fn take(&mut self, ack: &MessageAck) -> Result<Vec<Dispatched<T>>, Unmatched> {
        let last = ack.last.as_ref().and_then(|id| self.find(id)).ok_or(Unmatched::Unknown)?;
        let count = if ack.kind == MessageAck::INDIVIDUAL {
            1
        } else {
            usize::try_from(ack.count).unwrap_or(0).max(1)
        };
        let named_first = ack.first.as_ref().filter(|_| count > 1).and_then(|id| self.find(id));
        let first = match named_first {
            Some(first) if first > last => return Err(Unmatched::Reversed),
            Some(first) => first,
            None => {
                self.by_sequence.range(..=last).rev().take(count).last().map_or(last, |(first, _)| *first)
            }
        };
        let covered = self.by_sequence.range(first..=last).count();
        if covered > count {
            return Err(Unmatched::TooMany(covered));
        }
        let taken =
            Vec::from_iter(self.by_sequence.extract_if(first..=last, |_, _| true).map(|(_, known)| known));
        self.prefetched -= taken.iter().filter(|known| !known.is_delivered).count();
        Ok(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(producer_sequence: i64, broker_sequence: i64) -> Option<MessageId> {
        Some(MessageId { producer_sequence, broker_sequence, ..MessageId::default() })
    }

    /// Returns a window with the messages 1 to 5, whose dispatches have the numbers 11 to 15.
    fn window() -> Window<i64> {
        let mut window = Window::new();
        for number in 1..=5 {
            let identity = identity_of(&id(number, 0).unwrap());
            window.insert(Dispatched {
                sequence: 10 + number,
                identity,
                is_delivered: false,
                receipt: number,
            });
        }
        window
    }

    fn taken(first: Option<MessageId>, last: Option<MessageId>, count: i32) -> Result<Vec<i64>, Unmatched> {
        let ack = MessageAck { kind: MessageAck::STANDARD, first, last, count, ..MessageAck::default() };
        Ok(window().take(&ack)?.into_iter().map(|known| known.receipt).collect())
    }

    #[test]
    fn an_acknowledgement_never_covers_more_messages_than_it_counts() {
        assert_eq!(taken(id(2, 12), id(4, 14), 3), Ok(vec![2, 3, 4]));
        assert_eq!(taken(None, id(4, 14), 2), Ok(vec![3, 4]));
        assert_eq!(taken(id(1, 11), id(4, 14), 2), Err(Unmatched::TooMany(4)));
    }

    #[test]
    fn a_reversed_range_covers_nothing() {
        assert_eq!(taken(id(3, 13), id(2, 12), 2), Err(Unmatched::Reversed));
    }

    #[test]
    fn the_sequence_number_of_an_earlier_connection_names_no_other_message() {
        assert_eq!(taken(None, id(2, 15), 1), Ok(vec![2]));
        assert_eq!(taken(None, id(9, 15), 1), Err(Unmatched::Unknown));
    }

    #[test]
    fn delivered_messages_stay_but_leave_the_prefetch_limit() {
        let mut window = window();
        window.mark_delivered(&id(3, 13).unwrap());
        window.mark_delivered(&id(2, 12).unwrap());
        assert_eq!((window.prefetched(), window.into_values().count()), (2, 5));
    }
}
