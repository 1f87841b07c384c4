//! Describes, resets and deletes the progress of a share group. The coordinator asks the owner of each partition.

use std::collections::HashSet;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::calls::{Endpoint, Route};
use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_metadata::access::{Caller, Permission};
use magnetar_broker_topic::TopicError;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::messages::alter_share_group_offsets_request::AlterShareGroupOffsetsRequestData;
use magnetar_proto_kafka::messages::alter_share_group_offsets_response::{
    AlterShareGroupOffsetsResponseData, AlterShareGroupOffsetsResponsePartition,
    AlterShareGroupOffsetsResponseTopic,
};
use magnetar_proto_kafka::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestData;
use magnetar_proto_kafka::messages::delete_share_group_offsets_response::{
    DeleteShareGroupOffsetsResponseData, DeleteShareGroupOffsetsResponseTopic,
};
use magnetar_proto_kafka::messages::describe_share_group_offsets_request::{
    DescribeShareGroupOffsetsRequestData, DescribeShareGroupOffsetsRequestGroup,
};
use magnetar_proto_kafka::messages::describe_share_group_offsets_response::{
    DescribeShareGroupOffsetsResponseData, DescribeShareGroupOffsetsResponseGroup,
    DescribeShareGroupOffsetsResponsePartition, DescribeShareGroupOffsetsResponseTopic,
};
use magnetar_proto_kafka::{Code, text, uuid};
use serde::{Deserialize, Serialize};

use super::membership::{not_a_share_group, subscribing};
use super::settings::ShareGroup;
use crate::context::{Context, DESCRIPTION_AGE_MAX, Operation};
use crate::error::{KafkaError, RETRIABLE, error_fields};
use crate::groups::{Coordinator, GroupName};
use crate::state::{Kafka, TopicDescription};

const ACT: Endpoint<Call, Option<Progress>> = Endpoint::new(Route::KafkaShareGroups);

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) enum Action {
    Describe,
    Reset(u64),
    Delete,
}

#[derive(Serialize, Deserialize)]
struct Call {
    partition: String,
    group: String,
    action: Action,
}

/// The first offset that a group has not finished, and the number of offsets from there on.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Progress {
    start: u64,
    lag: u64,
}

pub(crate) async fn serve_peer(kafka: Kafka, caller: Caller, body: Bytes) -> Response {
    if let Err(denied) = kafka.service.access.check(&caller, &Permission::Superuser).await {
        return (StatusCode::FORBIDDEN, denied.to_string()).into_response();
    }
    let call = serde_json::from_slice::<Call>(&body).ok();
    let Some((partition, call)) =
        call.and_then(|call| Some((call.partition.parse::<TopicName>().ok()?, call)))
    else {
        return (StatusCode::BAD_REQUEST, "this path is for brokers").into_response();
    };
    match perform(&kafka, &partition, &call.group, call.action).await {
        Ok(progress) => Json(progress).into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.message).into_response(),
    }
}

/// Performs an action on a partition of this broker. Returns the progress if the action asks for it, and the group has any.
async fn perform(
    kafka: &Kafka,
    partition: &TopicName,
    group: &str,
    action: Action,
) -> Result<Option<Progress>, KafkaError> {
    if !matches!(action, Action::Reset(_)) && !kafka.service.store.topic_exists(partition).await? {
        return Ok(None);
    }
    let topic = kafka.service.topics.get_or_load(partition, false).await?;
    match action {
        Action::Describe => {
            topic.index().await?;
            let Some(start) = topic.subscription_index(group).await? else { return Ok(None) };
            let (first, end) = topic.gauges().await?.indexes;
            return Ok(Some(Progress { start: start.max(first), lag: end.saturating_sub(start.max(first)) }));
        }
        Action::Reset(offset) => {
            topic.index().await?;
            super::queue::start_at(&topic, group, offset).await?;
            topic.reset_to_index(group, offset).await?;
        }
        Action::Delete => match topic.delete_subscription(group, true).await {
            Ok(()) | Err(TopicError::SubscriptionNotFound(_)) => {}
            Err(error) => return Err(error.into()),
        },
    }
    Ok(None)
}

fn for_retry(error: KafkaError) -> KafkaError {
    error.with_retriable_code(Code::CoordinatorLoadInProgress)
}

/// Performs an action on some partitions of a topic, each at its owner.
pub(super) async fn at_owners(
    kafka: &Kafka,
    topic: &TopicDescription,
    group: &str,
    actions: Vec<(i32, Action)>,
) -> Vec<(i32, Result<Option<Progress>, KafkaError>)> {
    let at_owner = |number: i32, action: Action| async move {
        let partition = topic.partition(number).ok_or(Code::UnknownTopicOrPartition)?;
        let call = ACT.call(&Call { partition: partition.to_string(), group: group.into(), action });
        kafka
            .service
            .calls
            .call_owner(&partition, &call, || perform(kafka, &partition, group, action))
            .await
            .required()
    };
    let numbered =
        |(number, action)| async move { (number, at_owner(number, action).await.map_err(for_retry)) };
    stream::iter(actions).map(numbered).buffered(TOPICS_AT_A_TIME).collect().await
}

impl Context {
    /// Returns a topic whose subscription of this group the client may change.
    async fn shared_topic(&self, name: &str, group: &str) -> Result<TopicDescription, KafkaError> {
        let topic = self.topic(name)?;
        self.check_subscribing(&topic, group).await?;
        self.existing(&topic, Duration::ZERO).await
    }

    async fn check_empty(&self, coordinator: &Coordinator, group: &GroupName) -> Result<(), KafkaError> {
        match coordinator.share_members(group.clone(), None).await {
            Err(Code::GroupIdNotFound) => Err(not_a_share_group(&group.local)),
            Ok(members) if !members.is_empty() => Err(Code::NonEmptyGroup.into()),
            members => Ok(members.map(drop)?),
        }
    }

    pub(crate) async fn describe_share_offsets(
        &self,
        request: DescribeShareGroupOffsetsRequestData,
        version: i16,
    ) -> DescribeShareGroupOffsetsResponseData {
        let mut groups = Vec::<DescribeShareGroupOffsetsResponseGroup>::new();
        let mut seen = HashSet::new();
        for requested in request.groups.into_iter().filter(|group| seen.insert(group.group_id.clone())) {
            let group_id = requested.group_id.clone();
            let found = self.share_offsets(requested, version).await.map_err(for_retry);
            let (error_code, error_message) = error_fields(&found);
            let topics = found.unwrap_or_default();
            groups.push(DescribeShareGroupOffsetsResponseGroup {
                group_id,
                topics,
                error_code,
                error_message,
                ..Default::default()
            });
        }
        DescribeShareGroupOffsetsResponseData { groups, ..Default::default() }
    }

    async fn share_offsets(
        &self,
        requested: DescribeShareGroupOffsetsRequestGroup,
        version: i16,
    ) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic>, KafkaError> {
        let group = self.group(requested.group_id.as_str(), Operation::Describe).await?.local;
        let wanted = match requested.topics {
            Some(topics) => {
                Vec::from_iter(topics.into_iter().map(|topic| (topic.topic_name, Some(topic.partitions))))
            }
            None => self
                .current_share_group(&group)
                .await?
                .topics
                .iter()
                .flatten()
                .map(|name| (text(name), None))
                .collect(),
        };
        let mut topics = Vec::new();
        for (topic_name, numbers) in wanted {
            let is_named = numbers.is_some();
            let topic = self.described(topic_name.as_str(), Operation::Describe, DESCRIPTION_AGE_MAX).await;
            let outcomes = match (&topic, numbers) {
                (Err(error), _) if error.code == RETRIABLE => return Err(error.clone()),
                (Err(error), numbers) => {
                    numbers.into_iter().flatten().map(|number| (number, Err(error.clone()))).collect()
                }
                (Ok(topic), numbers) => {
                    let numbers = numbers.unwrap_or_else(|| (0..topic.partitions()).collect());
                    at_owners(
                        &self.handler.kafka,
                        topic,
                        &group,
                        numbers.into_iter().map(|number| (number, Action::Describe)).collect(),
                    )
                    .await
                }
            };
            let mut partitions = Vec::new();
            for (partition_index, outcome) in outcomes {
                // Clients ignore the error of a partition, so one that a retry can fix fails the whole group.
                let (error_code, error_message) = error_fields(&outcome);
                let progress = match outcome {
                    Err(error) if error.code == Code::CoordinatorLoadInProgress => return Err(error),
                    outcome => outcome.ok().flatten(),
                };
                partitions.push(DescribeShareGroupOffsetsResponsePartition {
                    partition_index,
                    start_offset: progress.map_or(-1, |progress| progress.start.cast_signed()),
                    leader_epoch: -1,
                    lag: progress.filter(|_| version >= 1).map_or(-1, |progress| progress.lag.cast_signed()),
                    error_code,
                    error_message,
                    ..Default::default()
                });
            }
            if is_named || !partitions.is_empty() {
                let topic_id = uuid(topic.map_or(0, |topic| topic.id));
                topics.push(DescribeShareGroupOffsetsResponseTopic {
                    topic_name,
                    topic_id,
                    partitions,
                    ..Default::default()
                });
            }
        }
        Ok(topics)
    }

    pub(crate) async fn alter_share_offsets(
        &self,
        request: AlterShareGroupOffsetsRequestData,
    ) -> AlterShareGroupOffsetsResponseData {
        let name = request.group_id.as_str();
        let alter = async {
            let (coordinator, group) = self.coordinator(name, Operation::Read).await?;
            self.check_empty(&coordinator, &group).await?;
            let mut responses = Vec::new();
            for requested in &request.topics {
                let reset = |offset: i64| Action::Reset(offset.max(0).unsigned_abs());
                let actions = Vec::from_iter(
                    requested.partitions.iter().map(|one| (one.partition_index, reset(one.start_offset))),
                );
                let topic = self.shared_topic(requested.topic_name.as_str(), name).await.map_err(for_retry);
                let outcomes = match &topic {
                    Ok(topic) => {
                        self.add_share_topics(name, &[requested.topic_name.as_str()]).await?;
                        at_owners(&self.handler.kafka, topic, name, actions).await
                    }
                    Err(error) => {
                        actions.into_iter().map(|(number, _)| (number, Err(error.clone()))).collect()
                    }
                };
                let partition = |(partition_index, outcome)| {
                    let (error_code, error_message) = error_fields(&outcome);
                    AlterShareGroupOffsetsResponsePartition {
                        partition_index,
                        error_code,
                        error_message,
                        ..Default::default()
                    }
                };
                responses.push(AlterShareGroupOffsetsResponseTopic {
                    topic_name: requested.topic_name.clone(),
                    topic_id: uuid(topic.map_or(0, |topic| topic.id)),
                    partitions: outcomes.into_iter().map(partition).collect(),
                    ..Default::default()
                });
            }
            Ok(responses)
        };
        let altered =
            self.audited("AlterShareGroupOffsets", name, async { alter.await.map_err(for_retry) }).await;
        let (error_code, error_message) = error_fields(&altered);
        AlterShareGroupOffsetsResponseData {
            error_code,
            error_message,
            responses: altered.unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Deletes a group's subscriptions on a topic, and then the topic from the group's record.
    async fn leave_topic(&self, group: &str, topic: &TopicDescription) -> Result<(), KafkaError> {
        let actions = (0..topic.partitions()).map(|number| (number, Action::Delete)).collect();
        for (_, outcome) in at_owners(&self.handler.kafka, topic, group, actions).await {
            outcome?;
        }
        let name = self.short_name(&topic.name);
        self.change_share_group(group, |stored: &mut ShareGroup| {
            _ = stored.topics.as_mut().map(|topics| topics.remove(&name))
        })
        .await
    }

    pub(crate) async fn delete_share_offsets(
        &self,
        request: DeleteShareGroupOffsetsRequestData,
    ) -> DeleteShareGroupOffsetsResponseData {
        let name = request.group_id.as_str();
        let delete = async {
            let (coordinator, group) = self.coordinator(name, Operation::Delete).await?;
            let known = self
                .current_share_group(name)
                .await?
                .topics
                .clone()
                .ok_or_else(|| not_a_share_group(name))?;
            self.check_empty(&coordinator, &group).await?;
            let mut responses = Vec::new();
            for requested in &request.topics {
                let leave = async {
                    let topic = self.shared_topic(requested.topic_name.as_str(), name).await?;
                    // A subscription of this name on another topic belongs to the consumers of another protocol.
                    if !known.contains(&self.short_name(&topic.name)) {
                        return Err(KafkaError::new(
                            Code::UnknownTopicOrPartition,
                            "the group has no offsets in this topic",
                        ));
                    }
                    self.leave_topic(name, &topic).await.map(|()| topic.id)
                };
                let left = leave.await.map_err(for_retry);
                let (error_code, error_message) = error_fields(&left);
                responses.push(DeleteShareGroupOffsetsResponseTopic {
                    topic_name: requested.topic_name.clone(),
                    topic_id: uuid(left.unwrap_or(0)),
                    error_code,
                    error_message,
                    ..Default::default()
                });
            }
            Ok(responses)
        };
        let deleted =
            self.audited("DeleteShareGroupOffsets", name, async { delete.await.map_err(for_retry) }).await;
        let (error_code, error_message) = error_fields(&deleted);
        DeleteShareGroupOffsetsResponseData {
            error_code,
            error_message,
            responses: deleted.unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Deletes a share group with its subscriptions. As in Kafka, its settings stay.
    pub(crate) async fn delete_share_group(
        &self,
        coordinator: &Coordinator,
        group: GroupName,
    ) -> Result<(), KafkaError> {
        let name = &group.local;
        let topics = self.current_share_group(name).await?.topics.clone().ok_or(Code::GroupIdNotFound)?;
        self.check_empty(coordinator, &group).await?;
        for topic in topics {
            let topic = self.topic(&topic)?;
            // The permission to delete the group covers only its own namespace.
            if *topic.namespace() != self.namespace {
                self.check(subscribing(&topic, name), Code::GroupAuthorizationFailed).await?;
            }
            if let Some(topic) = self.handler.kafka.describe(&topic, Duration::ZERO).await? {
                self.leave_topic(name, &topic).await?;
            }
        }
        self.change_share_group(name, |stored: &mut ShareGroup| stored.topics = None).await
    }
}
