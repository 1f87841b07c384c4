//! Relays OffsetFetch, and OffsetCommit without a member id, to the broker that runs the group's coordinator.
//!
//! A group without state can change its coordinator although no broker has failed, and librdkafka does not recover from
//! NOT_COORDINATOR in these requests. The client's broker checks all permissions. The other broker never relays again. If
//! the call fails, as it does at an earlier release, the client receives NOT_COORDINATOR.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_metadata::access::{Caller, Permission};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_kafka::Code;
use serde::{Deserialize, Serialize};

use crate::commits::{GroupOffsets, code};
use crate::context::DESCRIPTION_AGE_MAX;
use crate::error::KafkaError;
use crate::groups::{CommittedOffset, GroupName, MemberIdentity, Partition};
use crate::state::{Kafka, shard_topic};

/// The error of a reply is a Kafka error code.
const RELAY: Endpoint<Request, Result<Reply, i16>> = Endpoint::new(Route::KafkaOffsetRelay);

/// Timeout of a relayed request, after which the client looks for the coordinator itself.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize, Deserialize)]
struct Request {
    /// The group's full name.
    group: String,
    action: Action,
}

#[derive(Serialize, Deserialize)]
enum Action {
    Fetch { requires_stable: bool },
    Commit { instance: Option<String>, generation: i32, offsets: Vec<Offset> },
}

/// The reply to a commit is empty.
#[derive(Default, Serialize, Deserialize)]
struct Reply {
    offsets: Vec<Offset>,
    unstable: Vec<(String, i32)>,
}

#[derive(Serialize, Deserialize)]
struct Offset {
    topic: String,
    partition: i32,
    committed: CommittedOffset,
}

impl Offset {
    fn new(((topic, partition), committed): (Partition, CommittedOffset)) -> Self {
        Offset { topic: topic.to_string(), partition, committed }
    }
}

fn parse_name(topic: &str) -> Result<TopicName, Code> {
    topic.parse().map_err(|_| Code::InvalidTopicException)
}

impl Kafka {
    pub(crate) async fn relay_fetch(
        &self,
        group: &GroupName,
        requires_stable: bool,
    ) -> Result<GroupOffsets, Code> {
        let reply = relay(self, group, Action::Fetch { requires_stable }).await?;
        let (mut offsets, mut unstable) = GroupOffsets::default();
        for Offset { topic, partition, committed } in reply.offsets {
            offsets.insert((parse_name(&topic)?, partition), committed);
        }
        for (topic, partition) in reply.unstable {
            unstable.insert((parse_name(&topic)?, partition));
        }
        Ok((offsets, unstable))
    }

    pub(crate) async fn relay_commit(
        &self,
        group: &GroupName,
        identity: MemberIdentity,
        offsets: Vec<(Partition, CommittedOffset)>,
    ) -> Result<(), Code> {
        let offsets = Vec::from_iter(offsets.into_iter().map(Offset::new));
        let action = Action::Commit { instance: identity.instance, generation: identity.generation, offsets };
        relay(self, group, action).await.map(drop)
    }
}

async fn relay(kafka: &Kafka, group: &GroupName, action: Action) -> Result<Reply, Code> {
    // The cached shard may have just passed the group on.
    kafka.state.coordinators.expire_location(group);
    let topic = shard_topic(kafka.shard_of(group).await.map_err(|_| Code::NotCoordinator)?);
    let request = Request { group: group.to_string(), action };
    let call = RELAY.call(&request).within(TIMEOUT).once();
    let here = || async { Ok::<_, CallError>(serve(kafka, &request).await) };
    match kafka.service.calls.call_owner(&topic, &call, here).await.required() {
        Ok(reply) => reply.map_err(Code::from),
        Err(error) => {
            tracing::debug!(%group, %error, "could not relay a request for offsets; the client finds the coordinator");
            Err(Code::NotCoordinator)
        }
    }
}

pub(crate) async fn serve_peer(kafka: Kafka, caller: Caller, body: Bytes) -> Response {
    if let Err(denied) = kafka.service.access.check(&caller, &Permission::Superuser).await {
        return (StatusCode::FORBIDDEN, denied.to_string()).into_response();
    }
    let Ok(request) = serde_json::from_slice::<Request>(&body) else {
        return (StatusCode::BAD_REQUEST, "this path is for brokers").into_response();
    };
    Json(serve(&kafka, &request).await).into_response()
}

async fn serve(kafka: &Kafka, request: &Request) -> Result<Reply, i16> {
    Box::pin(perform(kafka, request)).await.map_err(|error| code(error).code())
}

/// Performs a request at a coordinator of this broker.
async fn perform(kafka: &Kafka, request: &Request) -> Result<Reply, KafkaError> {
    let group = GroupName::parse(&request.group).ok_or(Code::InvalidGroupId)?;
    kafka.state.coordinators.expire_location(&group);
    match &request.action {
        Action::Fetch { requires_stable } => {
            let (offsets, unstable) = kafka.committed_offsets(&group, *requires_stable).await?;
            Ok(Reply {
                offsets: offsets.into_iter().map(Offset::new).collect(),
                unstable: unstable.into_iter().map(|(topic, number)| (topic.to_string(), number)).collect(),
            })
        }
        Action::Commit { instance, generation, offsets } => {
            let coordinator = kafka.coordinator_for_commit(&group).await?;
            let mut checked = Vec::new();
            for Offset { topic, partition, committed } in offsets {
                // Only this broker knows whether a topic may have been purged since it was described.
                let since_purge = kafka.service.clock.now().saturating_sub(coordinator.purged_at());
                let name = parse_name(topic)?;
                let found = kafka.describe(&name, DESCRIPTION_AGE_MAX.min(since_purge)).await?;
                let topic_id = found.ok_or(Code::UnknownTopicOrPartition)?.id;
                checked.push(((name, *partition), CommittedOffset { topic_id, ..committed.clone() }));
            }
            let identity =
                MemberIdentity { member: String::new(), instance: instance.clone(), generation: *generation };
            kafka.store_commit(&coordinator, group, identity, checked, None).await?;
            Ok(Reply::default())
        }
    }
}
