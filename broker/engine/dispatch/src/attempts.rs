//! Names single messages, and counts how often each has come back from a consumer.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use magnetar_proto_base::ids::Position;

/// An entry, or one message of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageId {
    pub position: Position,
    /// The message's place in its batch, or `None` for the whole entry.
    pub part: Option<Part>,
}

/// The place of a message in a batch of `size` messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Part {
    pub index: u32,
    pub size: u32,
}

impl From<Position> for MessageId {
    fn from(position: Position) -> Self {
        MessageId { position, part: None }
    }
}

impl MessageId {
    /// Returns the bit set in which only this message of its batch is set. That of a whole entry is empty.
    pub fn ack_set(self) -> Vec<u64> {
        let Some(part) = self.part else { return Vec::new() };
        let mut set = vec![0; part.size.div_ceil(64) as usize];
        set[part.index as usize / 64] = 1 << (part.index % 64);
        set
    }

    /// Returns the range that contains an entry's own id and those of all its messages.
    pub fn all_of(position: Position) -> RangeInclusive<MessageId> {
        position.into()..=MessageId { position, part: Some(Part { index: u32::MAX, size: u32::MAX }) }
    }
}

/// The number of failed attempts of each message that had one, kept until the message is acknowledged.
#[derive(Clone, Debug, Default)]
pub struct Attempts(BTreeMap<MessageId, u32>);

impl Attempts {
    pub fn of(&self, message: MessageId) -> u32 {
        self.0.get(&message).copied().unwrap_or(0)
    }

    /// Returns the counts of an entry's messages by their indexes in its batch. That of the whole entry has the key `None`.
    pub fn of_entry(&self, position: Position) -> BTreeMap<Option<u32>, u32> {
        let counts = self.0.range(MessageId::all_of(position));
        counts.map(|(message, count)| (message.part.map(|part| part.index), *count)).collect()
    }

    pub fn set(&mut self, message: MessageId, count: u32) {
        if count == 0 {
            self.0.remove(&message);
        } else {
            self.0.insert(message, count);
        }
    }

    pub fn add_one(&mut self, message: MessageId) {
        self.set(message, self.of(message).saturating_add(1));
    }

    /// Forgets an entry and all its messages.
    pub fn forget(&mut self, position: Position) {
        while let Some((&message, _)) = self.0.range(MessageId::all_of(position)).next() {
            self.0.remove(&message);
        }
    }

    pub fn forget_before(&mut self, first: Position) {
        self.0 = self.0.split_off(&first.into());
    }

    pub fn last(&self) -> Option<Position> {
        self.0.last_key_value().map(|(message, _)| message.position)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (MessageId, u32)> + '_ {
        self.0.iter().map(|(message, count)| (*message, *count))
    }
}
