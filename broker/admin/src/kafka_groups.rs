//! Lists the Kafka consumer groups of a topic with their lag, and serves the broker-to-broker requests that
//! purge and count groups.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::{Method, StatusCode};
use axum::{Extension, Json};
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_core::access::Caller;
use magnetar_broker_core::protocol::{Group, GroupsError, TopicGroups};
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::peers::topic_path;
use magnetar_broker_topic::{ConsumerUsage, IndexStats, Why};
use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, Params, Topic};
use super::routes::Requirement::{Broker, Lookup};
use super::routes::{get, post};
use super::targets::{self, OwnerRequest, TOPICS_AT_A_TIME};
use super::{Routes, Service};

/// The name under which the Kafka protocol handler is registered.
pub(crate) const PROTOCOL: &str = "kafka";

pub(super) fn routes() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/kafkaGroups", get(Lookup, list))
}

pub(super) fn broker_routes() -> Routes {
    Routes::new().route("/kafka/purge", post(Broker, purge)).route("/kafka/usage", post(Broker, usage))
}

impl From<GroupsError> for AdminError {
    fn from(error: GroupsError) -> Self {
        match error {
            GroupsError::Store(error) => error.into(),
            GroupsError::CoordinatorUnavailable(_) => {
                AdminError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string())
            }
        }
    }
}

async fn purge(service: Service, body: Body) -> AdminResult<StatusCode> {
    let groups =
        service.groups_of(PROTOCOL).ok_or_else(|| AdminError::not_found("the Kafka protocol handler"))?;
    groups.serve_purge(&service, body.json::<Value>()?).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn usage(service: Service, body: Body) -> AdminResult<Json<BTreeMap<String, ConsumerUsage>>> {
    let groups =
        service.groups_of(PROTOCOL).ok_or_else(|| AdminError::not_found("the Kafka protocol handler"))?;
    Ok(Json(groups.serve_usage(&service, body.json()?).await?))
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KafkaGroup {
    pub group: String,
    pub namespace: String,
    pub state: String,
    pub members: usize,
    /// Number of stored messages after the group's committed offsets.
    pub lag: u64,
    /// Number of messages after the group's committed offsets that were deleted before the group consumed
    /// them.
    pub missed: u64,
    /// The committed offset of each partition.
    pub offsets: BTreeMap<i32, i64>,
}

/// Lists the Kafka consumer groups with offsets in a topic. With `?local=true`, lists only the groups that
/// this broker coordinates, without their lag.
async fn list(
    service: Service,
    Extension(caller): Extension<Caller>,
    Topic(topic): Topic,
    params: Params,
) -> AdminResult<Json<Vec<KafkaGroup>>> {
    groups(&service, &caller, &topic, params.flag("local")).await.map(Json)
}

async fn groups(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    is_local: bool,
) -> AdminResult<Vec<KafkaGroup>> {
    let Some(stored) = service.groups_of(PROTOCOL).filter(|_| service.serves(PROTOCOL)) else {
        return Ok(Vec::new());
    };
    let found = stored.of_topic(service, topic).await?;
    let TopicGroups { local, other_brokers, partitions } =
        found.ok_or_else(|| AdminError::not_found(format!("topic {}", topic.without_partition())))?;
    let mut groups = Vec::from_iter(local.into_iter().map(without_lag));
    if is_local {
        return Ok(groups);
    }
    for owner in other_brokers {
        let response = service
            .call_broker(&owner, Method::GET, &format!("{}/kafkaGroups?local=true", topic_path(topic)), "")
            .await?;
        groups.extend(
            response
                .json::<Vec<KafkaGroup>>()
                .map_err(|reason| AdminError::new(StatusCode::BAD_GATEWAY, reason))?,
        );
    }
    let is_read =
        |(number, _): &(i32, TopicName)| groups.iter().any(|group| group.offsets.contains_key(number));
    let partitions = Vec::from_iter((0..).zip(partitions).filter(is_read));
    let bounds = |(number, topic): (i32, TopicName)| async move {
        let here =
            async { Ok(json!({ "kafka": targets::load(service, &topic).await?.stats().await?.kafka })) };
        let stats: Value =
            OwnerRequest { caller, topic: &topic, rest: "stats", body: None }.or(service, here).await?;
        AdminResult::Ok((number, IndexStats::deserialize(&stats["kafka"]).unwrap_or_default()))
    };
    let bounds: BTreeMap<_, _> =
        stream::iter(partitions).map(bounds).buffered(TOPICS_AT_A_TIME).try_collect().await?;
    for group in &mut groups {
        for (offset, stats) in group
            .offsets
            .iter()
            .filter_map(|(number, offset)| Some((u64::try_from(*offset).ok()?, bounds.get(number)?)))
        {
            group.lag += stats.end_offset.saturating_sub(offset.max(stats.start_offset));
            group.missed += stats.start_offset.saturating_sub(offset);
        }
    }
    groups.sort_by(|one, other| (other.lag, &one.group).cmp(&(one.lag, &other.group)));
    Ok(groups)
}

fn without_lag(group: Group) -> KafkaGroup {
    KafkaGroup {
        group: group.name,
        namespace: group.namespace.to_string(),
        state: group.state.into(),
        members: group.members,
        lag: 0,
        missed: 0,
        offsets: group.offsets.into_iter().map(|((_, number), offset)| (number, offset)).collect(),
    }
}

impl KafkaGroup {
    /// Explains the group's consumption state, for `topics why`.
    pub fn why(&self) -> Why {
        let KafkaGroup { members, lag, missed, .. } = *self;
        let (flowing, mut because) = match &*self.state {
            "Empty" => (false, format!("the Kafka group has no members; {lag} messages are waiting")),
            "Stable" if lag == 0 => {
                (true, format!("the Kafka group ({members} members) has committed every message"))
            }
            "Stable" => (
                true,
                format!("the Kafka group ({members} members) has {lag} messages left to read or commit"),
            ),
            _ => (
                false,
                format!("the Kafka group ({members} members) is rebalancing; {lag} messages are waiting"),
            ),
        };
        if missed > 0 {
            because += &format!(
                "; {missed} messages were deleted before the group read them, so raise retention.ms"
            );
        }
        Why { flowing, because, evidence: json!(self) }
    }
}

/// Explains the consumption state of the Kafka group `name`. Returns `None` if no such group has offsets in
/// the topic.
pub(super) async fn why(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    name: &str,
) -> AdminResult<Option<Why>> {
    Ok(groups(service, caller, topic, false)
        .await?
        .iter()
        .find(|group| group.group == name)
        .map(KafkaGroup::why))
}
