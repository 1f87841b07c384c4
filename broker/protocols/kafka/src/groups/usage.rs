//! Counts groups against the subscription and consumer limits of the topics that they read. No IO.
//!
//! A group is one subscription of each topic that a member subscribes to or that it has an offset on. Each
//! member is one consumer of each topic that it subscribes to.

use std::collections::{BTreeMap, BTreeSet};

use magnetar_broker_topic::ConsumerUsage;
use magnetar_common::topic_name::TopicName;

use super::group::Group;
use super::member::MemberIdentity;
use super::{GroupName, classic, consumer, embedded, parse_topic};

/// The number of subscriptions and consumers that groups have on each topic. Topics that no group uses are
/// omitted.
pub(crate) type UsageByTopic = BTreeMap<TopicName, ConsumerUsage>;

impl Group {
    pub(super) fn has_offset_on(&self, topic: &TopicName) -> bool {
        self.offsets().range((topic.clone(), 0)..=(topic.clone(), i32::MAX)).next().is_some()
    }

    /// Returns the topics of the member that a request updates or replaces. A new member has none.
    pub(super) fn member_topics(&self, name: &GroupName, identity: &MemberIdentity) -> BTreeSet<TopicName> {
        let topics = match &self.consumers {
            Some(consumers) => consumers
                .rejoining(&identity.member, &identity.instance)
                .map(|member| consumer_topics(name, member)),
            None => self.classic.rejoining(identity).map(|member| self.classic_topics(name, member)),
        };
        topics.unwrap_or_default()
    }

    /// Adds this group's usage of the given topics to `total`.
    pub(super) fn count_usage(
        &self,
        name: &GroupName,
        topics: &BTreeSet<TopicName>,
        total: &mut UsageByTopic,
    ) {
        let classic = self.classic.members.values().map(|member| self.classic_topics(name, member));
        let consumers = self.consumers.iter().flat_map(|consumers| consumers.members.values());
        let mut members = BTreeMap::<&TopicName, usize>::new();
        for topic in classic.chain(consumers.map(|member| consumer_topics(name, member))).flatten() {
            if let Some(topic) = topics.get(&topic) {
                *members.entry(topic).or_default() += 1;
            }
        }
        // A member can name any topic, but must not use up the limits of another tenant's topic without
        // permission to read it. Only a committed offset proves that permission.
        members.retain(|topic, _| {
            topic.namespace().tenant() == name.namespace.tenant() || self.has_offset_on(topic)
        });
        for topic in topics.iter().filter(|topic| members.contains_key(topic) || self.has_offset_on(topic)) {
            let consumers = members.get(topic).copied().unwrap_or(0);
            *total.entry(topic.clone()).or_default() += ConsumerUsage { subscriptions: 1, consumers };
        }
    }

    fn classic_topics(&self, name: &GroupName, member: &classic::Member) -> BTreeSet<TopicName> {
        let first =
            member.protocols.first().filter(|_| self.classic.protocol_type == embedded::PROTOCOL_TYPE);
        let names = first.and_then(|(_, metadata)| embedded::subscribed_topics(metadata));
        parse_all(name, names.iter().flatten())
    }
}

fn consumer_topics(name: &GroupName, member: &consumer::Member) -> BTreeSet<TopicName> {
    parse_all(name, member.profile.names())
}

fn parse_all<'a>(group: &GroupName, names: impl Iterator<Item = &'a String>) -> BTreeSet<TopicName> {
    names.filter_map(|name| parse_topic(&group.namespace, name).ok()).collect()
}
