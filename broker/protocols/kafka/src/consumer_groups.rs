//! Handles the requests of the consumer group protocol (KIP-848). Resolves a member's topic names and pattern
//! to topics before it calls the coordinator.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::Object;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::consumer_group_describe_request::ConsumerGroupDescribeRequestData;
use magnetar_proto_kafka::messages::consumer_group_describe_response::{
    self as described, ConsumerGroupDescribeResponseData, DescribedGroup, Member,
};
use magnetar_proto_kafka::messages::consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequestData;
use magnetar_proto_kafka::messages::consumer_group_heartbeat_response::{
    Assignment, ConsumerGroupHeartbeatResponseData, TopicPartitions,
};
use magnetar_proto_kafka::{Code, id_of, text, uuid};
use regex::{Regex, RegexBuilder};

use super::REQUEST_ITEMS_MAX;
use super::context::{Context, DESCRIPTION_AGE_MAX, Operation};
use super::error::{KafkaError, error_fields};
use crate::group_requests::{NAME_BYTES_MAX, client_id, distinct, identity, millis, non_empty};
use crate::groups::{
    Admission, Assignor, ConsumerHeartbeat, HeartbeatContext, MemberDescription, Partitions, ResolvedTopics,
    SubscribedTopic, Subscription, TopicRacks,
};

/// Maximum length of the regular expression in a subscription.
const PATTERN_BYTES_MAX: usize = 1_024;
/// Maximum size of the compiled form of that regular expression.
const COMPILED_BYTES_MAX: usize = 1 << 20;

/// Compiles a regular expression that must match a whole name.
pub(super) fn whole_name_pattern(pattern: &str) -> Result<Regex, KafkaError> {
    let invalid = |reason: String| KafkaError::new(Code::InvalidRegularExpression, reason);
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(invalid(format!("a pattern must not be longer than {PATTERN_BYTES_MAX} bytes")));
    }
    let built = RegexBuilder::new(&format!("^(?:{pattern})$")).size_limit(COMPILED_BYTES_MAX).build();
    built.map_err(|error| invalid(error.to_string()))
}

/// Groups partition numbers by topic id.
fn by_topic(partitions: &Partitions) -> Vec<(u128, Vec<i32>)> {
    let all = Vec::from_iter(partitions.iter().copied());
    all.chunk_by(|one, next| one.0 == next.0)
        .map(|topic| (topic[0].0, topic.iter().map(|(_, number)| *number).collect()))
        .collect()
}

impl Context {
    pub(super) async fn consumer_heartbeat(
        &self,
        request: ConsumerGroupHeartbeatRequestData,
        header: &Header,
    ) -> ConsumerGroupHeartbeatResponseData {
        let response = self
            .handle_consumer_heartbeat(request, header)
            .await
            .map_err(|error| error.with_retriable_code(Code::CoordinatorLoadInProgress));
        let (error_code, error_message) = error_fields(&response);
        ConsumerGroupHeartbeatResponseData { error_code, error_message, ..response.unwrap_or_default() }
    }

    async fn handle_consumer_heartbeat(
        &self,
        request: ConsumerGroupHeartbeatRequestData,
        header: &Header,
    ) -> Result<ConsumerGroupHeartbeatResponseData, KafkaError> {
        let id = non_empty(&request.group_id)
            .map_err(|error| KafkaError { code: Code::InvalidRequest, ..error })?;
        let (coordinator, group) = self.coordinator_for_write(id).await?;
        if request
            .instance_id
            .iter()
            .chain(&request.rack_id)
            .chain([&request.member_id])
            .any(|name| name.as_bytes().len() > NAME_BYTES_MAX)
        {
            return Err(KafkaError::new(
                Code::InvalidRequest,
                "a member id, an instance id or a rack must not be longer than 255 bytes",
            ));
        }
        let mut identity = identity(&request.member_id, request.instance_id.as_ref(), request.member_epoch);
        if identity.member.is_empty() {
            identity.member = self.member_id("member");
        }
        let unknown = || {
            KafkaError::new(Code::UnsupportedAssignor, "unsupported server assignor; use uniform or range")
        };
        let assignor = request
            .server_assignor
            .map(|name| Assignor::named(name.as_str()).ok_or_else(unknown))
            .transpose()?;
        let HeartbeatContext { subscription: known, client, rack: known_rack, fresh_racks, classic_topics } =
            coordinator.heartbeat_context(group.clone(), identity.clone()).await?;
        let rack = request.rack_id.map(|rack| rack.to_string()).or_else(|| known_rack.clone());
        let rack = rack.filter(|rack| !rack.is_empty());
        let is_update = identity.generation == 0
            || rack != known_rack
            || request.subscribed_topic_names.is_some()
            || request.subscribed_topic_regex.is_some()
            || request.rebalance_timeout_ms >= 0
            || assignor.is_some()
            || client != (client_id(header), self.host());
        // A heartbeat that changes nothing is never throttled, because the member could time out and lose its
        // partitions.
        if is_update && identity.generation >= 0 {
            coordinator.throttle().await?;
        }
        let subscription = Subscription {
            names: request
                .subscribed_topic_names
                .map_or(known.names, |names| names.iter().map(ToString::to_string).collect()),
            pattern: request.subscribed_topic_regex.map_or(known.pattern, |pattern| pattern.to_string()),
        };
        let topics =
            if identity.generation >= 0 { self.subscribed(&subscription).await? } else { Vec::new() };
        let owned = request.topic_partitions.map(|topics| {
            topics
                .iter()
                .flat_map(|topic| topic.partitions.iter().map(|number| (id_of(topic.topic_id), *number)))
                .collect()
        });
        let leader_racks = if rack.is_some() {
            Box::pin(self.leader_racks(&topics, &fresh_racks)).await
        } else {
            Vec::new()
        };
        let member_id = Some(text(&identity.member));
        let rebalance = millis(request.rebalance_timeout_ms);
        let classic_topics = self.resolve_for_upgrade(classic_topics).await?;
        let admission = if is_update && identity.generation >= 0 {
            let matched = topics.iter().map(|topic| &topic.name);
            let names = Vec::from_iter(subscription.names.iter().chain(matched).cloned());
            self.admit_member(&coordinator, &group, &identity, &names).await?
        } else {
            Admission::default()
        };
        let heartbeat = ConsumerHeartbeat {
            identity,
            client_id: client_id(header),
            host: self.host(),
            rebalance,
            assignor,
            rack,
            leader_racks,
            subscription,
            topics,
            owned,
            classic_topics,
        };
        let response = coordinator.consumer_heartbeat(group, heartbeat, admission).await.map_err(|code| match code {
            Code::GroupIdNotFound => KafkaError::new(
                code,
                "the group cannot move to the consumer protocol: its classic members are not consumers, or depend on a custom assignor",
            ),
            _ => code.into(),
        })?;
        let assignment = |share: Partitions| {
            let topics = by_topic(&share).into_iter().map(|(id, partitions)| TopicPartitions {
                topic_id: uuid(id),
                partitions,
                ..Default::default()
            });
            Box::new(Assignment { topic_partitions: topics.collect(), ..Default::default() })
        };
        Ok(ConsumerGroupHeartbeatResponseData {
            member_id,
            member_epoch: response.epoch,
            heartbeat_interval_ms: response.interval.as_millis() as i32,
            assignment: response.assignment.map(assignment),
            ..Default::default()
        })
    }

    /// Looks up the racks of the leaders of the topics that are not among the `fresh` ones.
    async fn leader_racks(&self, topics: &[SubscribedTopic], fresh: &[u128]) -> Vec<(u128, TopicRacks)> {
        let due = Vec::from_iter(topics.iter().filter(|topic| fresh.binary_search(&topic.id).is_err()));
        let partition_count: usize = due.iter().map(|topic| topic.partitions.unsigned_abs() as usize).sum();
        if !(1..=REQUEST_ITEMS_MAX).contains(&partition_count) {
            return Vec::new();
        }
        let with_rack = self.nodes().into_iter().filter_map(|(url, node)| Some((url, Arc::from(node.rack?))));
        let racks = HashMap::<String, Arc<str>>::from_iter(with_rack);
        let mut counts = Vec::new();
        let mut partitions = Vec::new();
        for topic in due {
            let known = partitions.len();
            if !racks.is_empty()
                && let Ok(described) =
                    self.described(&topic.name, Operation::Describe, DESCRIPTION_AGE_MAX).await
            {
                partitions.extend((0..topic.partitions).map_while(|number| described.source_of(number)));
            }
            counts.push((topic.id, partitions.len() - known));
        }
        let owners = self.owners(partitions).await;
        let mut found = owners.into_iter().map(|owner| racks.get(&*owner?).cloned());
        counts.into_iter().map(|(id, count)| (id, found.by_ref().take(count).collect())).collect()
    }

    /// Looks up a topic's id and partition count by name. Returns `None` if no topic has this name.
    pub(super) async fn resolve(
        &self,
        name: &str,
        operation: Operation,
        age_max: Duration,
    ) -> Result<Option<SubscribedTopic>, KafkaError> {
        match self.described(name, operation, age_max).await {
            Ok(topic) => {
                Ok(Some(SubscribedTopic { id: topic.id, name: name.into(), partitions: topic.partitions() }))
            }
            Err(KafkaError { code: Code::UnknownTopicOrPartition | Code::InvalidTopicException, .. }) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Resolves the topics of a classic group's members before the group is upgraded to the consumer
    /// protocol. The caller must be allowed to see these topics, because the upgraded group reveals their ids
    /// and partitions.
    async fn resolve_for_upgrade(&self, names: BTreeSet<String>) -> Result<ResolvedTopics, KafkaError> {
        if names.len() > REQUEST_ITEMS_MAX {
            return Err(Code::GroupMaxSizeReached.into());
        }
        let mut resolved = ResolvedTopics::new();
        for name in names {
            let topic = self.resolve(&name, Operation::Describe, Duration::ZERO).await?;
            resolved.insert(name, topic);
        }
        Ok(resolved)
    }

    /// Returns the named topics that exist and that the caller may see, ordered by id. The leader of a
    /// classic group would find the same topics.
    pub(super) async fn visible_topics(&self, names: &[String]) -> Result<Vec<SubscribedTopic>, KafkaError> {
        if names.len() > REQUEST_ITEMS_MAX {
            return Err(Code::GroupMaxSizeReached.into());
        }
        let mut topics = Vec::new();
        for name in names {
            match self.resolve(name, Operation::Describe, DESCRIPTION_AGE_MAX).await {
                Err(KafkaError { code: Code::TopicAuthorizationFailed, .. }) => {}
                topic => topics.extend(topic?),
            }
        }
        topics.sort_by_key(|topic| topic.id);
        topics.dedup_by_key(|topic| topic.id);
        Ok(topics)
    }

    /// Returns the existing topics that a subscription matches, ordered by id.
    async fn subscribed(&self, subscription: &Subscription) -> Result<Vec<SubscribedTopic>, KafkaError> {
        let mut topics = Vec::new();
        for name in &subscription.names {
            topics.extend(self.resolve(name, Operation::Read, DESCRIPTION_AGE_MAX).await?);
        }
        if !subscription.pattern.is_empty() {
            let pattern = whole_name_pattern(&subscription.pattern)?;
            let all = self.all_topics().await?.into_iter().map(|topic| SubscribedTopic {
                id: topic.id,
                name: self.short_name(&topic.name),
                partitions: topic.partitions(),
            });
            topics.extend(all.filter(|topic| pattern.is_match(&topic.name)));
        }
        topics.sort_by_key(|topic| topic.id);
        topics.dedup_by_key(|topic| topic.id);
        Ok(topics)
    }

    pub(super) async fn describe_consumers(
        &self,
        request: ConsumerGroupDescribeRequestData,
        _: &Header,
    ) -> ConsumerGroupDescribeResponseData {
        let mut groups = Vec::new();
        for group_id in distinct(request.group_ids) {
            let found = self.description(group_id.as_str(), false).await;
            let (error_code, error_message) = error_fields(&found);
            let known = found.map(|group| DescribedGroup {
                group_state: text(group.state),
                group_epoch: group.epoch,
                assignment_epoch: group.epoch,
                assignor_name: text(group.protocol),
                members: group.members.into_iter().map(member).collect(),
                ..Default::default()
            });
            let object = Object::Group(self.namespace.clone(), group_id.to_string());
            let authorized_operations = self
                .authorized_operations(object, request.include_authorized_operations && known.is_ok())
                .await;
            groups.push(DescribedGroup {
                group_id,
                error_code,
                error_message,
                authorized_operations,
                ..known.unwrap_or_default()
            });
        }
        ConsumerGroupDescribeResponseData { groups, ..Default::default() }
    }
}

fn member(member: MemberDescription) -> Member {
    const CLASSIC_MEMBER: i8 = 0;
    const CONSUMER_MEMBER: i8 = 1;
    let share = |share: &Partitions| {
        let topic = |(id, partitions)| {
            let topic_name = text(&member.topics.iter().find(|topic| topic.id == id)?.name);
            Some(described::TopicPartitions {
                topic_id: uuid(id),
                topic_name,
                partitions,
                ..Default::default()
            })
        };
        described::Assignment {
            topic_partitions: by_topic(share).into_iter().filter_map(topic).collect(),
            ..Default::default()
        }
    };
    Member {
        assignment: share(&member.assigned),
        target_assignment: share(&member.target),
        member_id: text(member.id),
        instance_id: member.instance.map(text),
        member_epoch: member.epoch,
        client_id: text(member.client_id),
        client_host: text(member.host),
        subscribed_topic_names: member.subscription.names.into_iter().map(text).collect(),
        subscribed_topic_regex: Some(member.subscription.pattern)
            .filter(|pattern| !pattern.is_empty())
            .map(text),
        member_type: if member.is_classic { CLASSIC_MEMBER } else { CONSUMER_MEMBER },
        ..Default::default()
    }
}
