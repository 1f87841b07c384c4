//! Remembers the topics that a group subscribes to and has not committed in, so that they keep their messages while the
//! group is stopped. No IO.
//!
//! A hold is stored as an offset on a partition that no client can name, with an id that no topic has. It therefore
//! expires, is deleted and is backed up like the group's other offsets, and earlier releases can load it.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_topic::GroupOffset;
use magnetar_common::topic_name::TopicName;

use super::GroupName;
use super::group::{CommittedOffset, Group};
use super::headroom::Headroom;
use super::outbox::Outbox;

/// The partition number of a hold.
pub(crate) const HOLD_PARTITION: i32 = -1;

impl Group {
    /// Returns whether the group needs all messages of a topic, because it commits, but has not done so in this topic yet.
    pub(super) fn holds(&self, name: &GroupName, topic: &TopicName) -> bool {
        name.namespace.tenant() == topic.namespace().tenant()
            && !self.has_offset_on(topic)
            && (self.offsets().contains_key(&(topic.clone(), HOLD_PARTITION))
                || self.pending.partitions().any(|(pending, _)| pending == topic)
                || self.committing_subscription(name).contains(topic))
    }

    /// Returns the group's place in a topic or in its partition `only`, or `None` if the group does not read the topic.
    /// Offsets with another `topic_id` were committed for an earlier topic of the same name.
    pub(super) fn place_in(
        &self,
        name: &GroupName,
        topic: &TopicName,
        topic_id: u128,
        only: Option<u32>,
    ) -> Option<GroupOffset> {
        let mut lowest = None;
        let mut has_committed = false;
        for ((_, number), committed) in self.offsets().range((topic.clone(), 0)..=(topic.clone(), i32::MAX)) {
            let Some(offset) =
                u64::try_from(committed.offset).ok().filter(|_| committed.topic_id == topic_id)
            else {
                continue;
            };
            has_committed = true;
            if only.is_none_or(|only| only == number.unsigned_abs()) {
                lowest = Some(offset.min(lowest.unwrap_or(offset)));
            }
        }
        // A group that reads the topic commits nothing in a partition that has been empty so far.
        let offset = lowest.or((has_committed || self.holds(name, topic)).then_some(0));
        let is_reading = offset.is_some() || self.topics(name).is_some_and(|topics| topics.contains(topic));
        is_reading.then(|| GroupOffset { name: name.to_string(), offset })
    }

    /// Returns the topics of the members, or none if the group has never committed, because it may never do so.
    fn committing_subscription(&self, name: &GroupName) -> BTreeSet<TopicName> {
        if self.offsets().keys().all(|(_, number)| *number == HOLD_PARTITION) {
            return BTreeSet::new();
        }
        self.topics(name).unwrap_or_default()
    }

    /// Makes the stored holds match the members' subscriptions. The holds stay when the last member unsubscribes or leaves.
    pub(super) fn update_holds(&mut self, name: &GroupName, headroom: Headroom, out: &mut Outbox) {
        let mut topics = self.committing_subscription(name);
        if topics.is_empty() {
            return;
        }
        topics.retain(|topic| {
            let fits_a_key = i16::try_from(topic.as_str().len()).is_ok();
            fits_a_key && name.namespace.tenant() == topic.namespace().tenant() && !self.has_offset_on(topic)
        });
        self.delete_offsets(
            name,
            |(topic, number), _| *number == HOLD_PARTITION && !topics.contains(topic),
            out,
        );

        let hold = CommittedOffset {
            offset: -1,
            leader_epoch: -1,
            metadata: String::new(),
            at_ms: out.now_ms,
            expires_ms: None,
            topic_id: 0,
        };
        let mut added = BTreeMap::new();
        for topic in topics {
            let partition = (topic, HOLD_PARTITION);
            if !self.offsets().contains_key(&partition) {
                added.insert(partition, hold.clone());
            }
        }
        if headroom.allows(self.commit_growth(&added)) {
            for (partition, hold) in added {
                self.store_offset(name, partition, Some(hold), out);
            }
        }
    }
}
