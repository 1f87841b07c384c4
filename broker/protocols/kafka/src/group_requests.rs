//! Handles the requests of the classic group protocol, and the requests that list, describe and delete
//! groups.

use std::collections::HashSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_metadata::access::Object;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::delete_groups_request::DeleteGroupsRequestData;
use magnetar_proto_kafka::messages::delete_groups_response::{
    DeletableGroupResult, DeleteGroupsResponseData,
};
use magnetar_proto_kafka::messages::describe_groups_request::DescribeGroupsRequestData;
use magnetar_proto_kafka::messages::describe_groups_response::{
    DescribeGroupsResponseData, DescribedGroup, DescribedGroupMember,
};
use magnetar_proto_kafka::messages::heartbeat_request::HeartbeatRequestData;
use magnetar_proto_kafka::messages::heartbeat_response::HeartbeatResponseData;
use magnetar_proto_kafka::messages::join_group_request::JoinGroupRequestData;
use magnetar_proto_kafka::messages::join_group_response::{JoinGroupResponseData, JoinGroupResponseMember};
use magnetar_proto_kafka::messages::leave_group_request::{
    LeaveGroupRequestData, MemberIdentity as LeavingMember,
};
use magnetar_proto_kafka::messages::leave_group_response::{LeaveGroupResponseData, MemberResponse};
use magnetar_proto_kafka::messages::list_groups_request::ListGroupsRequestData;
use magnetar_proto_kafka::messages::list_groups_response::{ListGroupsResponseData, ListedGroup};
use magnetar_proto_kafka::messages::sync_group_request::SyncGroupRequestData;
use magnetar_proto_kafka::messages::sync_group_response::SyncGroupResponseData;
use magnetar_proto_kafka::{Code, Text, text};

use super::context::{Context, Operation};
use super::error::{KafkaError, error_fields};
use crate::groups::{
    Coordinator, Description, GroupName, Join, JoinResponse, MemberDescription, MemberIdentity, SyncRequest,
};

/// The accepted range of session timeouts. Kafka's default minimum is 6 s, but operators lower it for faster
/// failover.
const SESSION_TIMEOUT_RANGE_MS: RangeInclusive<i32> = 1_000..=1_800_000;

/// Maximum length of a member's client id, instance id and protocol names, all of which are stored.
pub(super) const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a member id in JoinGroup. Every id that [`Context::member_id`] generates is shorter.
const MEMBER_ID_BYTES_MAX: usize = 2 * NAME_BYTES_MAX;
const PROTOCOLS_MAX: usize = 32;

pub(super) fn identity(member: &Text, instance: Option<&Text>, generation: i32) -> MemberIdentity {
    MemberIdentity { member: member.to_string(), instance: instance.map(ToString::to_string), generation }
}

/// Returns the group id, or an error if it is empty. As in Kafka, the group with the empty id can hold
/// offsets but cannot have members.
pub(super) fn non_empty(group_id: &Text) -> Result<&str, KafkaError> {
    let id = Some(group_id.as_str()).filter(|id| !id.is_empty());
    id.ok_or_else(|| KafkaError::new(Code::InvalidGroupId, "the group id must not be empty"))
}

pub(super) fn millis(ms: i32) -> Option<Duration> {
    u64::try_from(ms).ok().map(Duration::from_millis)
}

/// Returns the client id from the request header, truncated to `NAME_BYTES_MAX`.
pub(super) fn client_id(header: &Header) -> String {
    let name = header.client_id.as_str();
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].into()
}

/// Removes duplicate names, because repeating a short name could otherwise cause a very large response.
pub(super) fn distinct(mut names: Vec<Text>) -> Vec<Text> {
    let mut seen = HashSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}

impl Context {
    /// Returns the client's host in Kafka's format, such as `/10.0.0.1`.
    pub(super) fn host(&self) -> String {
        format!("/{}", self.link.peer.rsplit_once(':').map_or("", |(host, _)| host))
    }

    /// Generates a random member id that starts with `prefix`. Clients recognize their own member ids by this
    /// prefix.
    pub(super) fn member_id(&self, prefix: &str) -> String {
        format!("{prefix}-{}", self.service.random.alphanumeric(22))
    }

    pub(super) async fn join_group(
        &self,
        request: JoinGroupRequestData,
        header: &Header,
    ) -> JoinGroupResponseData {
        let fresh_id = self.member_id(
            &request.group_instance_id.as_ref().map_or_else(|| client_id(header), ToString::to_string),
        );
        let joined = match self.join(&request, header, fresh_id.clone()).await {
            Ok(joined) => joined,
            Err(error) => {
                let member_id =
                    if error.code == Code::MemberIdRequired { text(fresh_id) } else { request.member_id };
                let protocol_name = (header.version < 7).then(Text::default);
                return JoinGroupResponseData {
                    error_code: error.code.code(),
                    member_id,
                    protocol_name,
                    ..Default::default()
                };
            }
        };
        let member = |(id, instance, metadata): (String, Option<String>, Bytes)| JoinGroupResponseMember {
            member_id: text(id),
            group_instance_id: instance.map(text),
            metadata,
            ..Default::default()
        };
        JoinGroupResponseData {
            generation_id: joined.generation,
            protocol_type: Some(request.protocol_type),
            protocol_name: Some(text(joined.protocol)),
            leader: text(joined.leader),
            skip_assignment: joined.skips_assignment,
            member_id: text(joined.member_id),
            members: joined.members.into_iter().map(member).collect(),
            ..Default::default()
        }
    }

    async fn join(
        &self,
        request: &JoinGroupRequestData,
        header: &Header,
        fresh_id: String,
    ) -> Result<JoinResponse, KafkaError> {
        let (coordinator, group) = self.coordinator_for_write(non_empty(&request.group_id)?).await?;
        let session = millis(request.session_timeout_ms)
            .filter(|_| SESSION_TIMEOUT_RANGE_MS.contains(&request.session_timeout_ms));
        let session = session.ok_or(Code::InvalidSessionTimeout)?;
        let mut names = request
            .protocols
            .iter()
            .map(|protocol| &protocol.name)
            .chain(&request.group_instance_id)
            .chain([&request.protocol_type]);
        if request.protocols.len() > PROTOCOLS_MAX || names.any(|name| name.as_bytes().len() > NAME_BYTES_MAX)
        {
            return Err(Code::InvalidRequest.into());
        }
        if request.member_id.as_bytes().len() > MEMBER_ID_BYTES_MAX {
            return Err(Code::UnknownMemberId.into());
        }
        let mut join = Join {
            identity: identity(&request.member_id, request.group_instance_id.as_ref(), -1),
            fresh_id,
            takes_id_first: header.version >= 4,
            can_skip_assignment: header.version >= 9,
            client_id: client_id(header),
            host: self.host(),
            session,
            rebalance: millis(request.rebalance_timeout_ms).unwrap_or(session),
            protocol_type: request.protocol_type.to_string(),
            // The metadata is copied, because a slice would keep the whole read buffer alive.
            protocols: request
                .protocols
                .iter()
                .map(|protocol| (protocol.name.to_string(), Bytes::copy_from_slice(&protocol.metadata)))
                .collect(),
            topics: None,
        };
        coordinator.throttle().await?;
        if coordinator.has_consumers(group.clone()).await? {
            let topics = self.visible_topics(&join.topic_names()).await;
            join.topics =
                Some(topics.map_err(|error| error.with_retriable_code(Code::CoordinatorLoadInProgress))?);
        }
        let admission = self.admit_member(&coordinator, &group, &join.identity, &join.topic_names()).await;
        let is_refused = admission.as_ref().is_err_and(|error| error.code == Code::GroupMaxSizeReached);
        if is_refused && !join.identity.member.is_empty() {
            // The rejected member is removed. Otherwise the rebalance would wait for this member id until its
            // session expires.
            coordinator.leave(group.clone(), vec![join.identity.clone()]).await?;
        }
        Ok(coordinator.join(group, join, admission?).await?)
    }

    pub(super) async fn sync_group(
        &self,
        request: SyncGroupRequestData,
        _: &Header,
    ) -> SyncGroupResponseData {
        let sync = SyncRequest {
            identity: identity(&request.member_id, request.group_instance_id.as_ref(), request.generation_id),
            protocol_type: request.protocol_type.map(|name| name.to_string()),
            protocol: request.protocol_name.map(|name| name.to_string()),
            assignments: request
                .assignments
                .iter()
                .map(|one| (one.member_id.to_string(), Bytes::copy_from_slice(&one.assignment)))
                .collect(),
        };
        let synced = async {
            let (coordinator, group) =
                self.coordinator(non_empty(&request.group_id)?, Operation::Read).await?;
            Ok::<_, KafkaError>(coordinator.sync(group, sync).await?)
        };
        match synced.await {
            Ok(synced) => SyncGroupResponseData {
                protocol_type: Some(text(synced.protocol_type)),
                protocol_name: Some(text(synced.protocol)),
                assignment: synced.assignment,
                ..Default::default()
            },
            // Clients do not expect COORDINATOR_LOAD_IN_PROGRESS in a SyncGroup response.
            Err(KafkaError { code: Code::CoordinatorLoadInProgress, .. }) => {
                SyncGroupResponseData { error_code: Code::RebalanceInProgress.code(), ..Default::default() }
            }
            Err(error) => SyncGroupResponseData { error_code: error.code.code(), ..Default::default() },
        }
    }

    pub(super) async fn heartbeat(&self, request: HeartbeatRequestData, _: &Header) -> HeartbeatResponseData {
        let found = async { self.coordinator(non_empty(&request.group_id)?, Operation::Read).await };
        let outcome = match found.await {
            Ok((coordinator, group)) => {
                let identity =
                    identity(&request.member_id, request.group_instance_id.as_ref(), request.generation_id);
                self.classic_heartbeat(&coordinator, group, identity).await
            }
            // The heartbeat succeeds, because the member's session restarts once the coordinator has loaded
            // the group.
            Err(KafkaError { code: Code::CoordinatorLoadInProgress, .. }) => Ok(()),
            Err(error) => Err(error),
        };
        HeartbeatResponseData { error_code: error_fields(&outcome).0, ..Default::default() }
    }

    async fn classic_heartbeat(
        &self,
        coordinator: &Coordinator,
        group: GroupName,
        identity: MemberIdentity,
    ) -> Result<(), KafkaError> {
        let member = identity.member.clone();
        let Some(names) = coordinator.heartbeat(group.clone(), identity).await? else { return Ok(()) };
        // If the topics cannot be read now, the member keeps its assignment until a later heartbeat.
        if let Ok(topics) = self.visible_topics(&names).await {
            coordinator.refresh_topics(group, member, names, topics).await?;
        }
        Ok(())
    }

    pub(super) async fn leave_group(
        &self,
        request: LeaveGroupRequestData,
        header: &Header,
    ) -> LeaveGroupResponseData {
        let is_list = header.version >= 3;
        let members = if is_list {
            request.members
        } else {
            vec![LeavingMember { member_id: request.member_id, ..Default::default() }]
        };
        let left = async {
            let (coordinator, group) =
                self.coordinator(non_empty(&request.group_id)?, Operation::Read).await?;
            let named = members
                .iter()
                .map(|member| identity(&member.member_id, member.group_instance_id.as_ref(), -1))
                .collect();
            Ok::<_, KafkaError>(coordinator.leave(group, named).await?)
        };
        let code = |outcome: Result<(), Code>| outcome.err().unwrap_or(Code::None).code();
        match left.await {
            Ok(outcomes) if is_list => {
                let member = |(member, outcome): (LeavingMember, _)| MemberResponse {
                    member_id: member.member_id,
                    group_instance_id: member.group_instance_id,
                    error_code: code(outcome),
                    ..Default::default()
                };
                LeaveGroupResponseData {
                    members: members.into_iter().zip(outcomes).map(member).collect(),
                    ..Default::default()
                }
            }
            Ok(outcomes) => LeaveGroupResponseData { error_code: code(outcomes[0]), ..Default::default() },
            Err(error) => LeaveGroupResponseData { error_code: error.code.code(), ..Default::default() },
        }
    }

    /// Describes a group. Returns GROUP_ID_NOT_FOUND unless the group uses the protocol that `is_classic`
    /// selects.
    pub(super) async fn description(&self, name: &str, is_classic: bool) -> Result<Description, KafkaError> {
        let (coordinator, group) = self.coordinator(name, Operation::Describe).await?;
        match coordinator.describe(group).await? {
            description if description.is_classic == is_classic => Ok(description),
            _ => Err(KafkaError::new(
                Code::GroupIdNotFound,
                format!(
                    "group {name} uses a different group protocol (classic or consumer) than this request \
                 describes"
                ),
            )),
        }
    }

    pub(super) async fn describe_groups(
        &self,
        request: DescribeGroupsRequestData,
        header: &Header,
    ) -> DescribeGroupsResponseData {
        let member = |member: MemberDescription| DescribedGroupMember {
            member_id: text(member.id),
            group_instance_id: member.instance.map(text),
            client_id: text(member.client_id),
            client_host: text(member.host),
            member_metadata: member.metadata,
            member_assignment: member.assignment,
            ..Default::default()
        };
        let mut groups = Vec::new();
        for group_id in distinct(request.groups) {
            let found = self.description(group_id.as_str(), true).await;
            let (error_code, message) = error_fields(&found);
            let is_described = found.as_ref().err().is_none_or(|error| error.code == Code::GroupIdNotFound);
            let object = Object::Group(self.namespace.clone(), group_id.to_string());
            let authorized_operations = self
                .authorized_operations(object, request.include_authorized_operations && is_described)
                .await;
            let dead = DescribedGroup {
                group_id,
                group_state: text("Dead"),
                authorized_operations,
                ..Default::default()
            };
            groups.push(match found {
                Ok(group) => DescribedGroup {
                    group_state: text(group.state),
                    protocol_type: text(group.protocol_type),
                    protocol_data: text(group.protocol),
                    members: group.members.into_iter().map(member).collect(),
                    ..dead
                },
                Err(_) if header.version >= 6 => {
                    DescribedGroup { error_code, error_message: message, ..dead }
                }
                Err(KafkaError { code: Code::GroupIdNotFound, .. }) => dead,
                Err(_) => DescribedGroup { error_code, ..dead },
            });
        }
        DescribeGroupsResponseData { groups, ..Default::default() }
    }

    /// Lists the groups in the connection's namespace that this broker coordinates. Clients send ListGroups
    /// to every broker.
    pub(super) async fn list_groups(
        &self,
        request: ListGroupsRequestData,
        _: &Header,
    ) -> ListGroupsResponseData {
        let mut groups = match self.own_groups().await {
            Ok(groups) => groups,
            Err(code) => return ListGroupsResponseData { error_code: code.code(), ..Default::default() },
        };
        let passes = |filter: &[Text], word: &Text| {
            filter.is_empty()
                || filter.iter().any(|wanted| wanted.as_str().eq_ignore_ascii_case(word.as_str()))
        };
        groups.retain(|group| {
            passes(&request.states_filter, &group.group_state)
                && passes(&request.types_filter, &group.group_type)
        });
        ListGroupsResponseData { groups, ..Default::default() }
    }

    async fn own_groups(&self) -> Result<Vec<ListedGroup>, Code> {
        let listed = |name: &GroupName, group: Description, _: &_| ListedGroup {
            group_id: text(&name.local),
            protocol_type: text(group.protocol_type),
            group_state: text(group.state),
            group_type: text(if group.is_classic { "classic" } else { "consumer" }),
            ..Default::default()
        };
        let unavailable = |_: KafkaError| Code::CoordinatorNotAvailable;
        let sees_all = self.allows(self.cluster(), Operation::Describe).await.map_err(unavailable)?;
        let mut groups = Vec::new();
        for coordinator in self.handler.kafka.all_coordinators().await?.0 {
            let namespace = self.namespace.clone();
            for group in coordinator
                .each(move |name| name.namespace == namespace, listed)
                .await
                .map_err(|_| Code::CoordinatorNotAvailable)?
            {
                let object = Object::Group(self.namespace.clone(), group.group_id.to_string());
                if sees_all || self.allows(object, Operation::Describe).await.map_err(unavailable)? {
                    groups.push(group);
                }
            }
        }
        groups.extend(self.own_share_groups(sees_all).await.map_err(unavailable)?);
        Ok(groups)
    }

    pub(super) async fn delete_groups(
        &self,
        request: DeleteGroupsRequestData,
        _: &Header,
    ) -> DeleteGroupsResponseData {
        let mut results = Vec::new();
        for group_id in request.groups_names {
            let delete = async {
                let (coordinator, group) = self.coordinator(group_id.as_str(), Operation::Delete).await?;
                match coordinator.delete(group.clone()).await {
                    Err(Code::GroupIdNotFound) => self.delete_share_group(&coordinator, group).await,
                    deleted => Ok(deleted?),
                }
            };
            let error_code = error_fields(&self.audited("DeleteGroups", group_id.as_str(), delete).await).0;
            results.push(DeletableGroupResult { group_id, error_code, ..Default::default() });
        }
        DeleteGroupsResponseData { results, ..Default::default() }
    }
}
