//! Remembers in which incarnation of a topic the consumers of one connection have their offsets. No IO.
//!
//! A consumer that pulls keeps its offset while its topic is deleted and created again, and no request names the incarnation.

use std::collections::BTreeMap;

use magnetar_common::topic_name::TopicName;
use parking_lot::Mutex;

/// Maximum number of queues that one connection remembers.
const QUEUES_MAX: usize = 10_000;

/// The state of a consumer's offset in one queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    In(u64),
    /// The consumer was told to start again in this incarnation, and may still pull or commit at its old offset.
    Moving {
        incarnation: u64,
        old_offset: u64,
    },
}

#[derive(Default)]
pub(crate) struct Positions(Mutex<BTreeMap<(TopicName, String), Position>>);

impl Positions {
    /// Records that a consumer takes its offset from the broker, and so has one in the current incarnation.
    pub(crate) fn on_query(&self, partition: &TopicName, group: &str, incarnation: u64) {
        self.replace(partition, group, |_| Position::In(incarnation));
    }

    /// Returns whether a pull may use its offset. If not, the consumer must be moved to the start of the queue.
    pub(crate) fn on_pull(&self, partition: &TopicName, group: &str, incarnation: u64, offset: u64) -> bool {
        let next = self.replace(partition, group, |known| match known {
            Some(Position::In(other) | Position::Moving { incarnation: other, .. })
                if other != incarnation && offset > 0 =>
            {
                Position::Moving { incarnation, old_offset: offset }
            }
            // The consumer has missed the response that moved it.
            Some(moving @ Position::Moving { old_offset, .. }) if old_offset == offset => moving,
            _ => Position::In(incarnation),
        });
        next == Position::In(incarnation)
    }

    /// Returns whether a commit may be stored. The start of a queue is the same in every incarnation.
    pub(crate) fn allows_commit(
        &self,
        partition: &TopicName,
        group: &str,
        incarnation: u64,
        offset: u64,
    ) -> bool {
        let known = self.0.lock().get(&(partition.clone(), group.to_owned())).copied();
        offset == 0 || known.is_none_or(|known| known == Position::In(incarnation))
    }

    fn replace(
        &self,
        partition: &TopicName,
        group: &str,
        change: impl FnOnce(Option<Position>) -> Position,
    ) -> Position {
        let mut positions = self.0.lock();
        if positions.len() > QUEUES_MAX {
            positions.clear();
        }
        let key = (partition.clone(), group.to_owned());
        let next = change(positions.get(&key).copied());
        positions.insert(key, next);
        next
    }
}
