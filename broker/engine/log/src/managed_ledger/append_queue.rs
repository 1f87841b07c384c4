//! Queues appends during a rollover. Queued entries already have their positions, and are written once the
//! previous ledger is closed.

use std::collections::VecDeque;

use bytes::Bytes;

/// Maximum number of entries queued during a rollover. Closing a ledger takes milliseconds, and a producer
/// keeps about 1,000 entries in flight.
pub(super) const MAX_QUEUED_ENTRIES: usize = 20_000;
/// Maximum number of bytes queued during a rollover. Together with the connections' publish budgets, this
/// bounds the memory that a slow rollover uses.
pub(super) const MAX_QUEUED_BYTES: usize = 64 << 20;

/// A bounded FIFO queue of entries that wait for the next ledger.
#[derive(Debug)]
pub(super) struct AppendQueue {
    /// The queued entries as pairs of an optional prefix and the payload.
    entries: VecDeque<(Option<Bytes>, Bytes)>,
    bytes: usize,
    limit_entries: usize,
    limit_bytes: usize,
}

impl AppendQueue {
    pub(super) fn new(limit_entries: usize, limit_bytes: usize) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, limit_entries, limit_bytes }
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues an entry and returns its entry id in the next ledger. Returns the entry as the error if the
    /// queue is full. An empty queue accepts an entry of any size.
    pub(super) fn push(&mut self, prefix: Option<Bytes>, entry: Bytes) -> Result<u64, Bytes> {
        let full = self.entries.len() >= self.limit_entries
            || (!self.entries.is_empty() && self.bytes + entry.len() > self.limit_bytes);
        if full {
            return Err(entry);
        }
        self.bytes += prefix.as_ref().map_or(0, Bytes::len) + entry.len();
        self.entries.push_back((prefix, entry));
        Ok(self.entries.len() as u64 - 1)
    }

    /// Returns all queued entries, oldest first.
    pub(super) fn into_entries(self) -> impl Iterator<Item = (Option<Bytes>, Bytes)> {
        self.entries.into_iter()
    }
}

impl Default for AppendQueue {
    fn default() -> Self {
        Self::new(MAX_QUEUED_ENTRIES, MAX_QUEUED_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_keep_their_order_and_get_ascending_indexes() {
        let mut queue = AppendQueue::default();
        assert_eq!(queue.push(None, Bytes::from_static(b"a")), Ok(0));
        assert_eq!(queue.push(None, Bytes::from_static(b"bc")), Ok(1));
        assert_eq!((queue.len(), queue.bytes()), (2, 3));
        assert_eq!(queue.into_entries().map(|(_, entry)| entry).collect::<Vec<_>>(), ["a", "bc"]);
    }

    #[test]
    fn a_full_queue_returns_the_entry() {
        let mut queue = AppendQueue::new(2, 4);
        assert_eq!(
            queue.push(None, Bytes::from_static(b"12345")),
            Ok(0),
            "an empty queue accepts an entry of any size"
        );
        assert_eq!(queue.push(None, Bytes::from_static(b"x")), Err(Bytes::from_static(b"x")));
        let mut queue = AppendQueue::new(1, 4);
        queue.push(None, Bytes::new()).unwrap();
        assert!(queue.push(None, Bytes::new()).is_err());
    }
}
