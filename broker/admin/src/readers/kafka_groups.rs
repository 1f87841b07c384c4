//! Lists the Kafka consumer groups of a topic with their lag, reports its durability, and serves the broker-to-broker requests that
//! purge and count groups and that index partitions for them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use axum::http::{Method, StatusCode};
use axum::{Extension, Json};
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_broker_cluster::calls::routes::{self, TopicRead};
use magnetar_broker_cluster::catalog::Durability;
use magnetar_broker_cluster::groups::{Group, GroupsError, TopicGroups};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_topic::Why;
use magnetar_common::topic_name::TopicName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::http::error::{AdminError, AdminResult};
use crate::http::extract::{Params, Topic};
use crate::http::routes::Requirement::Lookup;
use crate::http::routes::{get, undescribed};
use crate::http::targets::{self, TOPICS_AT_A_TIME};
use crate::{Routes, Service};

/// The name under which the Kafka protocol handler is registered.
pub(crate) const PROTOCOL: &str = "kafka";

pub(crate) fn routes() -> Routes {
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/kafkaGroups", get(Lookup, list))
        .route("/{tenant}/{namespace}/{topic}/kafkaOffsets", undescribed(&[Method::GET], Lookup, offsets))
        .route("/{tenant}/{namespace}/{topic}/durability", get(Lookup, durability))
}

const NO_OFFSET: i64 = -1;

async fn durability(service: Service, Topic(topic): Topic) -> AdminResult<Json<Durability>> {
    targets::expand(&service, &topic).await?;
    Ok(Json(service.catalog.durability(&topic, &service.config).await?))
}

/// Returns the first offset of a partition that this broker owns, and the offset after its last message.
async fn offsets(service: Service, Topic(topic): Topic) -> AdminResult<Json<(u64, u64)>> {
    own_offsets(&service, &topic).await.map(Json)
}

async fn own_offsets(node: &Node, partition: &TopicName) -> AdminResult<(u64, u64)> {
    if !targets::is_used(node, partition).await? {
        return Ok((0, 0));
    }
    Ok(targets::load(node, partition).await?.gauges().await?.indexes)
}

pub(crate) async fn offsets_at_owner(
    node: &Node,
    caller: &Caller,
    topic: &TopicName,
) -> AdminResult<(u64, u64)> {
    let call = routes::read_topic(topic, TopicRead::KafkaOffsets).for_caller(caller);
    node.calls.call_owner(topic, &call, || own_offsets(node, topic)).await.required()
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

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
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
    /// The committed offset of each partition. It is -1 in a partition that the group should read, and has no offset in.
    #[schemars(with = "BTreeMap<String, i64>")]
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

pub(crate) async fn groups(
    service: &Arc<BrokerService>,
    caller: &Caller,
    topic: &TopicName,
    is_local: bool,
) -> AdminResult<Vec<KafkaGroup>> {
    let Some(stored) = service.groups.of(PROTOCOL).filter(|_| service.serves(PROTOCOL)) else {
        return Ok(Vec::new());
    };
    let found = stored.of_topic(topic).await?;
    let TopicGroups { local, other_brokers, partitions } =
        found.ok_or_else(|| AdminError::not_found(format!("topic {}", topic.without_partition())))?;
    let numbers = match topic.partition() {
        Some(number) => number.cast_signed()..number.cast_signed() + 1,
        None => 0..partitions.len() as i32,
    };
    let mut groups = Vec::from_iter(local.into_iter().map(|group| without_lag(group, numbers.clone())));
    if is_local {
        return Ok(groups);
    }
    for owner in other_brokers {
        let answer = service.calls.call::<Vec<KafkaGroup>>(&owner, &routes::kafka_groups(topic)).await;
        // The other broker's status says nothing about the topic.
        groups.extend(
            answer.required().map_err(|error| AdminError::new(StatusCode::BAD_GATEWAY, error.to_string()))?,
        );
    }
    let is_read =
        |(number, _): &(i32, TopicName)| groups.iter().any(|group| group.offsets.contains_key(number));
    let partitions = Vec::from_iter((0..).zip(partitions).filter(is_read));
    let bounds = |(number, topic): (i32, TopicName)| async move {
        AdminResult::Ok((number, offsets_at_owner(service, caller, &topic).await?))
    };
    let bounds: BTreeMap<_, _> =
        stream::iter(partitions).map(bounds).buffered(TOPICS_AT_A_TIME).try_collect().await?;
    for group in &mut groups {
        for (number, offset) in &group.offsets {
            let Some(&(start, end)) = bounds.get(number) else { continue };
            let offset = u64::try_from(*offset).unwrap_or(start);
            group.lag += end.saturating_sub(offset.max(start));
            group.missed += start.saturating_sub(offset);
        }
    }
    groups.sort_by(|one, other| (other.lag, &one.group).cmp(&(one.lag, &other.group)));
    Ok(groups)
}

fn without_lag(group: Group, partitions: Range<i32>) -> KafkaGroup {
    let mut offsets = BTreeMap::new();
    if group.reads_whole_topics {
        offsets.extend(partitions.map(|number| (number, NO_OFFSET)));
    }
    offsets.extend(group.offsets.into_iter().map(|((_, number), offset)| (number, offset)));
    KafkaGroup {
        group: group.name,
        namespace: group.namespace.to_string(),
        state: group.state.into(),
        members: group.members,
        lag: 0,
        missed: 0,
        offsets,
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
        let mut uncommitted = self.offsets.iter().filter(|(_, offset)| **offset == NO_OFFSET);
        if let Some((first, _)) = uncommitted.next().filter(|_| lag > 0) {
            because += &format!("; it has committed no offset in partition {first}");
            match uncommitted.count() {
                0 => {}
                others => because += &format!(" and {others} others"),
            }
        }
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
pub(crate) async fn why(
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
