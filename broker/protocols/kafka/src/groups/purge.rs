//! Tracks the removal of the groups and offsets of deleted namespaces and topics. No IO.
//!
//! A request is validated against the metadata store before it reaches its coordinator, so a deletion can
//! complete in between. The coordinator therefore remembers its latest purges, and rejects a request that was
//! validated before a purge that affects it.

use std::collections::VecDeque;
use std::time::Duration;

use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_kafka::Code;

use super::{GroupName, Partition};

/// Number of recent purges that a coordinator remembers. If more purges than this ran after a request was
/// validated, the request is rejected and the client retries.
const REMEMBERED_MAX: usize = 256;

/// A deleted namespace or topic whose groups and offsets must be removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purge {
    /// Removes the namespace's groups, and the offsets that other groups have on its topics.
    Namespace(NamespaceName),
    /// Removes every group's offsets on this topic, or on one partition if the name is that of a partition.
    Topic(TopicName),
}

impl Purge {
    pub(super) fn covers_group(&self, group: &GroupName) -> bool {
        matches!(self, Purge::Namespace(namespace) if *namespace == group.namespace)
    }

    pub(super) fn covers_partition(&self, (topic, number): &Partition) -> bool {
        let only = match self {
            Purge::Namespace(_) => None,
            Purge::Topic(deleted) => deleted.partition(),
        };
        self.affects_topic(topic) && only.is_none_or(|only| only.cast_signed() == *number)
    }

    fn affects_topic(&self, topic: &TopicName) -> bool {
        match self {
            Purge::Namespace(namespace) => namespace == topic.namespace(),
            Purge::Topic(deleted) => deleted.without_partition() == *topic,
        }
    }
}

/// The number of purges that a coordinator has run, and the time of the latest one (or of the coordinator's
/// start if there was none).
#[derive(Clone, Copy, Debug)]
pub(super) struct LastPurge {
    pub(super) count: u64,
    pub(super) at: Duration,
}

/// The count and the most recent entries of one coordinator's purges.
#[derive(Default)]
pub(super) struct History {
    count: u64,
    /// The most recent purges, newest first.
    recent: VecDeque<Purge>,
}

impl History {
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) fn push(&mut self, purge: Purge) {
        self.count += 1;
        self.recent.truncate(REMEMBERED_MAX - 1);
        self.recent.push_front(purge);
    }

    /// Returns a retriable error if a purge after the first `seen` ones covers the group or one of the topics.
    pub(super) fn check<'a>(
        &self,
        seen: u64,
        group: &GroupName,
        topics: impl Iterator<Item = &'a TopicName> + Clone,
    ) -> Result<(), Code> {
        assert!(seen <= self.count, "a request was validated after at most as many purges as have run");
        let missed = usize::try_from(self.count - seen).unwrap_or(usize::MAX);
        let affects = |purge: &Purge| {
            purge.covers_group(group) || topics.clone().any(|topic| purge.affects_topic(topic))
        };
        if missed > self.recent.len() || self.recent.iter().take(missed).any(affects) {
            return Err(Code::CoordinatorLoadInProgress);
        }
        Ok(())
    }
}
