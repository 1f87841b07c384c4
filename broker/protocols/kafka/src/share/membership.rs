//! Handles the requests with which members join a share group, and with which tools describe and list such groups.

use std::collections::BTreeSet;

use magnetar_broker_metadata::access::{Object, Permission, Scope, Subscriptions};
use magnetar_broker_topic::is_internal_cursor;
use magnetar_broker_topic::replication::is_replicator;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::list_groups_response::ListedGroup;
use magnetar_proto_kafka::messages::share_group_describe_request::ShareGroupDescribeRequestData;
use magnetar_proto_kafka::messages::share_group_describe_response::{
    self as described, DescribedGroup, Member, ShareGroupDescribeResponseData,
};
use magnetar_proto_kafka::messages::share_group_heartbeat_request::ShareGroupHeartbeatRequestData;
use magnetar_proto_kafka::messages::share_group_heartbeat_response::{
    Assignment, ShareGroupHeartbeatResponseData, TopicPartitions,
};
use magnetar_proto_kafka::{Code, text, uuid};

use super::renewal::renew_if_due;
use super::settings::ShareGroup;
use crate::context::{Context, DESCRIPTION_AGE_MAX, Operation};
use crate::error::{KafkaError, error_fields};
use crate::group_requests::{NAME_BYTES_MAX, client_id, distinct, non_empty};
use crate::groups::{GroupName, STATE_TOPIC, ShareHeartbeat, ShareMember, SubscribedTopic};
use crate::offsets_view;
use crate::state::shard_topic;

/// Returns the permission to use a group's subscription on a topic.
pub(super) fn subscribing(topic: &TopicName, group: &str) -> Permission {
    Permission::Consume(Scope::Topic(topic.without_partition()), Subscriptions::Named(group.into()))
}

pub(super) fn not_a_share_group(name: &str) -> KafkaError {
    KafkaError::new(Code::GroupIdNotFound, format!("group {name} is not a share group"))
}

fn state_of(members: &[ShareHeartbeat]) -> &'static str {
    if members.is_empty() { "Empty" } else { "Stable" }
}

impl Context {
    /// Checks that the client may use a group's subscription on a topic.
    pub(super) async fn check_subscribing(&self, topic: &TopicName, group: &str) -> Result<(), KafkaError> {
        if is_internal_cursor(group) || is_replicator(group) {
            return Err(KafkaError::new(
                Code::InvalidGroupId,
                format!("the name {group} is reserved for the broker"),
            ));
        }
        if offsets_view::is_view(topic) {
            return Err(offsets_view::refusal());
        }
        self.check(subscribing(topic, group), Code::TopicAuthorizationFailed).await
    }

    pub(crate) async fn share_heartbeat(
        &self,
        request: ShareGroupHeartbeatRequestData,
        header: &Header,
    ) -> ShareGroupHeartbeatResponseData {
        let response = self.handle_share_heartbeat(request, header).await;
        let response = response.map_err(|error| error.with_retriable_code(Code::CoordinatorLoadInProgress));
        let (error_code, error_message) = error_fields(&response);
        ShareGroupHeartbeatResponseData { error_code, error_message, ..response.unwrap_or_default() }
    }

    async fn handle_share_heartbeat(
        &self,
        request: ShareGroupHeartbeatRequestData,
        header: &Header,
    ) -> Result<ShareGroupHeartbeatResponseData, KafkaError> {
        let name = non_empty(&request.group_id)?;
        let (coordinator, group) = self.coordinator(name, Operation::Read).await?;
        let id = request.member_id.to_string();
        let epoch = request.member_epoch;
        if !(1..=NAME_BYTES_MAX).contains(&id.len()) {
            return Err(KafkaError::new(Code::InvalidRequest, "a member id must have 1 to 255 bytes"));
        }
        let mut known = match coordinator.share_members(group.clone(), Some(id.clone())).await {
            Err(Code::GroupIdNotFound) => return Err(not_a_share_group(name)),
            known => known?,
        };
        let is_full = request.subscribed_topic_names.is_some();
        let names = match request.subscribed_topic_names {
            _ if epoch < 0 => Vec::new(),
            Some(names) => names.iter().map(ToString::to_string).collect(),
            None => known.pop().ok_or(Code::UnknownMemberId)?.member.names,
        };
        let mut topics = Vec::new();
        for topic in &names {
            topics.extend(self.resolve(topic, Operation::Read, DESCRIPTION_AGE_MAX).await?);
        }
        topics.sort_by_key(|topic| topic.id);
        topics.dedup_by_key(|topic| topic.id);
        if epoch >= 0 {
            self.add_share_topics(name, &Vec::from_iter(topics.iter().map(|topic| topic.name.as_str())))
                .await?;
        }
        let partitions = |topic: &SubscribedTopic| TopicPartitions {
            topic_id: uuid(topic.id),
            partitions: (0..topic.partitions).collect(),
            ..Default::default()
        };
        let member =
            ShareMember { client_id: client_id(header), host: self.host(), names, topics: topics.clone() };
        let member_epoch = coordinator.share_heartbeat(group, ShareHeartbeat { id, epoch, member }).await?;
        for topic in &topics {
            renew_if_due(&self.handler.kafka, &self.session.account(), self.topic(&topic.name)?, name);
        }
        let assignment = (member_epoch > 0 && (is_full || member_epoch != epoch)).then(|| {
            Box::new(Assignment {
                topic_partitions: topics.iter().map(partitions).collect(),
                ..Default::default()
            })
        });
        Ok(ShareGroupHeartbeatResponseData {
            member_id: Some(request.member_id),
            member_epoch,
            heartbeat_interval_ms: self.known_share_group(name)?.heartbeat_ms(),
            assignment,
            ..Default::default()
        })
    }

    /// Creates the group unless it exists, and records that it has subscriptions on these topics.
    pub(super) async fn add_share_topics(&self, group: &str, names: &[&str]) -> Result<(), KafkaError> {
        let known = self.known_share_group(group)?;
        let mut added = BTreeSet::new();
        for name in names {
            let topic = self.topic(name)?;
            let name = self.short_name(&topic);
            if known.topics.as_ref().is_none_or(|topics| !topics.contains(&name)) {
                self.check_subscribing(&topic, group).await?;
                added.insert(name);
            }
        }
        if added.is_empty() && known.topics.is_some() {
            return Ok(());
        }
        let mut deleted = BTreeSet::new();
        for name in known.topics.iter().flatten() {
            if self.handler.kafka.describe(&self.topic(name)?, DESCRIPTION_AGE_MAX).await?.is_none() {
                deleted.insert(name);
            }
        }
        let edit = |stored: &mut ShareGroup| {
            let topics = stored.topics.get_or_insert_default();
            topics.retain(|name| !deleted.contains(name));
            topics.extend(added.iter().cloned());
        };
        self.change_share_group(group, edit).await
    }

    pub(crate) async fn describe_share_groups(
        &self,
        request: ShareGroupDescribeRequestData,
    ) -> ShareGroupDescribeResponseData {
        let mut groups = Vec::new();
        for group_id in distinct(request.group_ids) {
            let describe = async {
                let (coordinator, group) = self.coordinator(group_id.as_str(), Operation::Describe).await?;
                if self.current_share_group(&group.local).await?.topics.is_none() {
                    return Err(not_a_share_group(&group.local));
                }
                let members = coordinator.share_members(group, None).await?;
                let epoch = members.iter().map(|member| member.epoch).max().unwrap_or(0);
                Ok(DescribedGroup {
                    group_state: text(state_of(&members)),
                    group_epoch: epoch,
                    assignment_epoch: epoch,
                    assignor_name: text("simple"),
                    members: members.into_iter().map(describe_member).collect(),
                    ..Default::default()
                })
            };
            let found =
                describe.await.map_err(|error| error.with_retriable_code(Code::CoordinatorLoadInProgress));
            let (error_code, error_message) = error_fields(&found);
            let object = Object::Group(self.namespace.clone(), group_id.to_string());
            let authorized_operations = self
                .authorized_operations(object, request.include_authorized_operations && found.is_ok())
                .await;
            groups.push(DescribedGroup {
                group_id,
                error_code,
                error_message,
                authorized_operations,
                ..found.unwrap_or_default()
            });
        }
        ShareGroupDescribeResponseData { groups, ..Default::default() }
    }

    /// Returns the namespace's share groups that this broker coordinates, and that the client may see.
    pub(crate) async fn own_share_groups(&self, sees_all: bool) -> Result<Vec<ListedGroup>, KafkaError> {
        let mut listed = Vec::new();
        for record in self.service.records.all::<ShareGroup>(&self.namespace)? {
            let object = Object::Group(self.namespace.clone(), record.name.clone());
            if record.topics.is_none() || !(sees_all || self.allows(object, Operation::Describe).await?) {
                continue;
            }
            let group = GroupName { namespace: self.namespace.clone(), local: record.name.clone() };
            self.handler.kafka.prepare_state_topic(STATE_TOPIC).await?;
            let shard = self.handler.kafka.shard_of(&group).await?;
            let owner =
                self.service.calls.serving(&shard_topic(shard)).await.ok_or(Code::CoordinatorNotAvailable)?;
            if owner != self.service.advertised {
                continue;
            }
            let coordinator = self.handler.kafka.coordinator_of(&group).await?;
            let members = match coordinator.share_members(group, None).await {
                Err(Code::GroupIdNotFound) => continue,
                members => members?,
            };
            listed.push(ListedGroup {
                group_id: text(&record.name),
                protocol_type: text("share"),
                group_state: text(state_of(&members)),
                group_type: text("share"),
                ..Default::default()
            });
        }
        Ok(listed)
    }
}

fn describe_member(ShareHeartbeat { id, epoch, member }: ShareHeartbeat) -> Member {
    let partitions = |topic: SubscribedTopic| described::TopicPartitions {
        topic_id: uuid(topic.id),
        topic_name: text(topic.name),
        partitions: (0..topic.partitions).collect(),
        ..Default::default()
    };
    Member {
        member_id: text(id),
        member_epoch: epoch,
        client_id: text(member.client_id),
        client_host: text(member.host),
        subscribed_topic_names: member.names.into_iter().map(text).collect(),
        assignment: described::Assignment {
            topic_partitions: member.topics.into_iter().map(partitions).collect(),
            ..Default::default()
        },
        ..Default::default()
    }
}
