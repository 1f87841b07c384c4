//! Keeps the times at which leases end.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_proto_base::ids::Position;

use super::MessageId;

/// The deadlines of leased messages, in ms since 1970.
#[derive(Debug, Default)]
pub struct Deadlines {
    by_message: BTreeMap<MessageId, u64>,
    by_time: BTreeSet<(u64, MessageId)>,
}

impl Deadlines {
    pub fn of(&self, message: MessageId) -> Option<u64> {
        self.by_message.get(&message).copied()
    }

    pub fn set(&mut self, message: MessageId, at_ms: u64) {
        self.remove(message);
        self.by_message.insert(message, at_ms);
        self.by_time.insert((at_ms, message));
    }

    pub fn remove(&mut self, message: MessageId) {
        if let Some(at_ms) = self.by_message.remove(&message) {
            self.by_time.remove(&(at_ms, message));
        }
    }

    /// Forgets an entry and all its messages.
    pub fn forget(&mut self, position: Position) {
        while let Some((&message, _)) = self.by_message.range(MessageId::all_of(position)).next() {
            self.remove(message);
        }
    }

    pub fn count(&self) -> usize {
        self.by_message.len()
    }

    pub fn next_ms(&self) -> Option<u64> {
        self.by_time.first().map(|(at_ms, _)| *at_ms)
    }

    pub fn pop_due(&mut self, now_ms: u64) -> Option<MessageId> {
        let &(_, message) = self.by_time.first().filter(|(at_ms, _)| *at_ms <= now_ms)?;
        self.remove(message);
        Some(message)
    }

    pub fn messages(&self) -> Vec<MessageId> {
        self.by_message.keys().copied().collect()
    }
}
