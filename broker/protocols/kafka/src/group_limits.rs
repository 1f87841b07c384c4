//! Checks joins and first commits against their topics' limits on subscriptions and consumers.

use std::collections::BTreeSet;

use magnetar_broker_cluster::node::partitions::consumer_usage;
use magnetar_broker_topic::ConsumerUsage;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;

use super::REQUEST_ITEMS_MAX;
use super::context::{Context, Operation};
use super::error::KafkaError;
use crate::groups::{Admission, Coordinator, GroupName, MemberIdentity};
use crate::state::Kafka;

#[derive(Clone, Copy, PartialEq, Eq)]
enum LimitCheck {
    /// A member starts to subscribe to the topics.
    Member,
    /// The group stores its first offsets on the topics.
    Offsets,
}

/// The subscription and consumer limits of one topic that apply to a join or a first commit.
#[derive(Clone, Copy)]
struct Limits {
    subscriptions: Option<u32>,
    consumers: Option<u32>,
    members: Option<u32>,
}

impl Limits {
    fn needs_total(self) -> bool {
        self.subscriptions.is_some() || self.consumers.is_some()
    }

    /// Returns the policy that one more subscription or consumer would exceed, and its value.
    fn exceeded(self, group: ConsumerUsage, total: ConsumerUsage) -> Option<(&'static str, u32)> {
        let reached =
            |policy, max: Option<u32>, count| Some((policy, max.filter(|max| count >= *max as usize)?));
        reached("maxConsumersPerSubscription", self.members, group.consumers)
            .or(reached("maxConsumersPerTopic", self.consumers, total.consumers))
            .or(reached("maxSubscriptionsPerTopic", self.subscriptions, total.subscriptions))
    }
}

/// Returns the retriable error that a client receives when a limit cannot be checked.
fn retry(reason: impl ToString) -> KafkaError {
    KafkaError::new(Code::CoordinatorLoadInProgress, reason)
}

impl Context {
    /// Checks that a member may subscribe to the named topics without exceeding their limits, and registers its group in them.
    /// Topics that the
    /// member already subscribes to are not checked.
    pub(super) async fn admit_member(
        &self,
        coordinator: &Coordinator,
        group: &GroupName,
        identity: &MemberIdentity,
        names: &[String],
    ) -> Result<Admission, KafkaError> {
        let topics = BTreeSet::from_iter(names.iter().filter_map(|name| self.topic(name).ok()));
        if topics.len() > REQUEST_ITEMS_MAX {
            return Err(Code::GroupMaxSizeReached.into());
        }
        let topics = coordinator.new_topics(group.clone(), identity.clone(), topics).await?;
        let readable = self.readable_topics(&topics).await?;
        let admission =
            self.handler.kafka.check_limits(coordinator, group, readable, LimitCheck::Member).await?;
        if !topics.is_empty() {
            Box::pin(self.register_member(coordinator, group, topics)).await?;
        }
        Ok(admission)
    }

    /// Registers the group in those topics that it does not read yet and that the member may read.
    async fn register_member(
        &self,
        coordinator: &Coordinator,
        group: &GroupName,
        topics: BTreeSet<TopicName>,
    ) -> Result<(), KafkaError> {
        let known = coordinator.usage(Some(group.clone()), topics.clone()).await?;
        let mut new = BTreeSet::new();
        for topic in topics.into_iter().filter(|topic| !known.contains_key(topic)) {
            if self.check_topic(&topic, Operation::Read).await.is_ok() {
                new.insert(topic);
            }
        }
        // A partition that could not be indexed is indexed by the member's first fetch.
        let _ = self.handler.kafka.begin_reading(group, &new, &BTreeSet::new()).await;
        Ok(())
    }

    /// Omits the topics that the caller may not consume from, so that their limits are not revealed.
    async fn readable_topics(&self, topics: &BTreeSet<TopicName>) -> Result<BTreeSet<TopicName>, KafkaError> {
        let mut readable = BTreeSet::new();
        for topic in topics {
            match self.check_topic(topic, Operation::Read).await {
                Ok(()) => {
                    readable.insert(topic.clone());
                }
                Err(KafkaError { code: Code::TopicAuthorizationFailed, .. }) => {}
                Err(error) => return Err(retry(error.message)),
            }
        }
        Ok(readable)
    }
}

impl Kafka {
    /// Checks that a group may store its first offsets on topics that the client may read.
    pub(super) async fn admit_offsets(
        &self,
        coordinator: &Coordinator,
        group: &GroupName,
        topics: BTreeSet<TopicName>,
    ) -> Result<Admission, KafkaError> {
        self.check_limits(coordinator, group, topics, LimitCheck::Offsets).await
    }

    async fn check_limits(
        &self,
        coordinator: &Coordinator,
        group: &GroupName,
        topics: BTreeSet<TopicName>,
        check: LimitCheck,
    ) -> Result<Admission, KafkaError> {
        let mut limited = self.limited_topics(topics, check).await?;
        if limited.is_empty() {
            return Ok(Admission::default());
        }
        let lock = self.state.admissions.lock(&group.namespace).await;
        let topics = limited.iter().map(|(topic, _)| topic.clone()).collect();
        let own = coordinator.usage(Some(group.clone()), topics).await?;
        for (topic, limits) in &mut limited {
            if own.contains_key(topic) {
                // The group already counts as a subscription of this topic.
                limits.subscriptions = None;
            }
        }
        let counted = limited.iter().filter(|(_, limits)| limits.needs_total());
        let counted = BTreeSet::from_iter(counted.map(|(topic, _)| topic.clone()));
        let of_groups = self.usage(&counted).await.map_err(retry)?;
        for (topic, limits) in limited {
            let mut total = of_groups.get(&topic).copied().unwrap_or_default();
            if limits.needs_total() {
                total += consumer_usage(&self.service, &topic).await.map_err(retry)?;
            }
            if let Some((policy, max)) = limits.exceeded(own.get(&topic).copied().unwrap_or_default(), total)
            {
                let reason = format!("topic {topic} has reached its limit {policy} of {max}");
                // The reason is logged because JoinGroup and OffsetCommit responses have no field for it.
                tracing::info!(
                    group = group.to_string(),
                    reason,
                    "rejected a Kafka group request that would exceed a topic limit"
                );
                let code = if check == LimitCheck::Member {
                    Code::GroupMaxSizeReached
                } else {
                    Code::PolicyViolation
                };
                return Err(KafkaError::new(code, reason));
            }
        }
        Ok(Admission { _lock: Some(lock) })
    }

    /// Returns the topics that have limits, with those limits.
    async fn limited_topics(
        &self,
        topics: BTreeSet<TopicName>,
        check: LimitCheck,
    ) -> Result<Vec<(TopicName, Limits)>, KafkaError> {
        let mut limited = Vec::new();
        for topic in topics {
            let policies = self.service.policies.of(&topic).await.map_err(retry)?;
            let limits = Limits {
                subscriptions: policies.subscriptions_max,
                consumers: policies.consumers_max.filter(|_| check == LimitCheck::Member),
                members: policies.consumers_per_subscription_max.filter(|_| check == LimitCheck::Member),
            };
            if limits.needs_total() || limits.members.is_some() {
                limited.push((topic, limits));
            }
        }
        Ok(limited)
    }
}
