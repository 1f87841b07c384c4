//! Kafka's groups that have offsets in a topic, with their lag; and the call by which brokers purge groups and offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Method, StatusCode};
use axum::{Extension, Json};
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_common::topic_name::TopicName;
use magnetar_proto::kafka::Code;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::{AdminError, AdminResult};
use super::extract::{Body, Params, Topic};
use super::routes::Need::{Broker, Lookup};
use super::routes::{get, post};
use super::targets::{self, Call, TOPICS_AT_A_TIME};
use super::{Routes, Service};
use crate::access::Caller;
use crate::broker::BrokerService;
use crate::broker::kafka::{Described, PurgeRequest};
use crate::broker::peers::topic_path;
use crate::groups::{Committed, Description, GroupName, Partition};
use crate::topic::{IndexStats, Why};

pub(super) fn routes() -> Routes {
    Routes::new().route("/{tenant}/{namespace}/{topic}/kafkaGroups", get(Lookup, list))
}

pub(super) fn of_brokers() -> Routes {
    Routes::new().route("/kafka/purge", post(Broker, purge))
}

async fn purge(service: Service, body: Body) -> AdminResult<StatusCode> {
    service.serve_purge(&body.json::<PurgeRequest>()?).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KafkaGroup {
    pub group: String,
    pub namespace: String,
    pub state: String,
    pub members: usize,
    /// Messages that are stored behind its offsets.
    pub lag: u64,
    /// Messages behind its offsets that were deleted.
    pub missed: u64,
    /// By partition.
    pub offsets: BTreeMap<i32, i64>,
}

/// With `local`: those that this broker coordinates, without their lag.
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
    if service.config.kafka.is_none() {
        return Ok(Vec::new());
    }
    let whole = topic.without_partition();
    let described = service
        .describe(&whole, Duration::ZERO)
        .await?
        .ok_or_else(|| AdminError::not_found(format!("topic {whole}")))?;
    let unavailable = |code: Code| {
        AdminError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("the groups cannot be read now ({code:?}); try again"),
        )
    };
    let (here, others) = service.all_coordinators().await.map_err(unavailable)?;
    let mut groups = Vec::new();
    for coordinator in here {
        let (described, only) = (described.clone(), topic.partition());
        let look =
            move |name: &GroupName, group, offsets: &_| of_topic(name, &group, offsets, &described, only);
        groups.extend(coordinator.each(|_| true, look).await.map_err(unavailable)?.into_iter().flatten());
    }
    if is_local {
        return Ok(groups);
    }
    for owner in others {
        let answer = service
            .call_broker(&owner, Method::GET, &format!("{}/kafkaGroups?local=true", topic_path(topic)), "")
            .await?;
        groups.extend(
            answer
                .json::<Vec<KafkaGroup>>()
                .map_err(|reason| AdminError::new(StatusCode::BAD_GATEWAY, reason))?,
        );
    }
    let read = |number: &i32| groups.iter().any(|group| group.offsets.contains_key(number));
    let partitions = Vec::from_iter(
        (0..described.partitions())
            .filter(read)
            .filter_map(|number| Some((number, described.partition(number)?))),
    );
    let bounds = |(number, topic): (i32, TopicName)| async move {
        let here =
            async { Ok(json!({ "kafka": targets::load(service, &topic).await?.stats().await?.kafka })) };
        let stats: Value =
            Call { caller, topic: &topic, rest: "stats", body: None }.or(service, here).await?;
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

fn of_topic(
    name: &GroupName,
    group: &Description,
    offsets: &BTreeMap<Partition, Committed>,
    topic: &Described,
    only: Option<u32>,
) -> Option<KafkaGroup> {
    let own = offsets.range((topic.name.clone(), 0)..=(topic.name.clone(), i32::MAX));
    let own = own.filter(|((_, number), committed)| {
        committed.topic_id == topic.id && only.is_none_or(|only| only == number.unsigned_abs())
    });
    let offsets = BTreeMap::from_iter(own.map(|((_, number), committed)| (*number, committed.offset)));
    (!offsets.is_empty()).then(|| KafkaGroup {
        group: name.local.clone(),
        namespace: name.namespace.to_string(),
        state: group.state.into(),
        members: group.members.len(),
        lag: 0,
        missed: 0,
        offsets,
    })
}

impl KafkaGroup {
    /// Why it gets what it gets.
    pub fn why(&self) -> Why {
        let KafkaGroup { members, lag, missed, .. } = *self;
        let (flowing, mut because) = match &*self.state {
            "Empty" => (false, format!("Kafka's group has no member; {lag} messages wait")),
            "Stable" if lag == 0 => (true, format!("Kafka's group of {members} has committed every message")),
            "Stable" => (true, format!("Kafka's group of {members} has {lag} messages to read or to commit")),
            _ => (false, format!("Kafka's group of {members} is rebalancing; {lag} messages wait")),
        };
        if missed > 0 {
            because += &format!("; {missed} were deleted before it came to them: raise retention.ms");
        }
        Why { flowing, because, evidence: json!(self) }
    }
}

/// `None`: no group of this name has offsets in the topic.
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
