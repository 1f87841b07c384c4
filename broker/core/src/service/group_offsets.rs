//! Finds the lowest offset that any consumer group has committed in a topic, so that the topic keeps its messages.
//!
//! Every shard of the groups must answer, because a missing answer would let the topic delete unread messages.

use std::sync::Arc;
use std::time::Duration;

use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

use super::BrokerService;
use crate::calls::{CallError, Endpoint, Route};
use crate::jobs::within;
use crate::lookup::Owner;

pub const SLOWEST: Endpoint<Question, Option<u64>> = Endpoint::new(Route::SlowestOffset);

const TIMEOUT: Duration = Duration::from_secs(10);

/// A question to the broker that coordinates these shards of a protocol's groups.
#[derive(Serialize, Deserialize)]
pub struct Question {
    protocol: String,
    shards: Vec<u32>,
    topic: String,
}

/// Returns the lowest committed offset in a partition or in a topic without partitions, or `None` if there is none.
pub(super) async fn slowest(service: &Arc<BrokerService>, topic: &TopicName) -> Result<Option<u64>, String> {
    let outcome = within(&service.clock, TIMEOUT, Box::pin(ask_all(service, topic))).await;
    outcome.unwrap_or_else(|| Err("the groups' coordinators did not respond in time".into()))
}

async fn ask_all(service: &Arc<BrokerService>, topic: &TopicName) -> Result<Option<u64>, String> {
    let mut offsets = Vec::new();
    for protocol in &service.protocols {
        let Some(groups) = protocol.groups() else { continue };
        for (owner, shards) in used_shards(service, groups.shards()).await? {
            let question = Question { protocol: protocol.name().into(), shards, topic: topic.to_string() };
            let offset = if owner == service.advertised {
                answer(service, question).await
            } else {
                service.calls.call(&owner, &SLOWEST.call(&question)).await.required()
            };
            offsets.extend(offset.map_err(|error| error.to_string())?);
        }
    }
    Ok(offsets.into_iter().min())
}

/// Returns the numbers of the shards that have ever been used, by their broker.
async fn used_shards(
    service: &BrokerService,
    shards: Vec<TopicName>,
) -> Result<Vec<(Owner, Vec<u32>)>, String> {
    let mut by_owner = Vec::<(Owner, Vec<u32>)>::new();
    for (number, shard) in (0..).zip(shards) {
        if !service.store.topic_exists(&shard).await.map_err(|error| error.to_string())? {
            continue;
        }
        let owner = service.calls.serving(&shard).await.ok_or_else(|| format!("no broker serves {shard}"))?;
        match by_owner.iter_mut().find(|(known, _)| *known == owner) {
            Some((_, numbers)) => numbers.push(number),
            None => by_owner.push((owner, vec![number])),
        }
    }
    Ok(by_owner)
}

/// Fails unless this broker coordinates all shards of the question.
pub async fn answer(service: &Arc<BrokerService>, question: Question) -> Result<Option<u64>, CallError> {
    let unknown = || CallError::unavailable("this broker does not know the protocol's groups");
    let groups = service.groups_of(&question.protocol).ok_or_else(unknown)?;
    if question.shards.iter().any(|shard| *shard as usize >= groups.shards().len()) {
        return Err(CallError::unavailable("the groups have no such shard"));
    }
    let topic = question.topic.parse::<TopicName>().map_err(CallError::unavailable)?;
    groups.slowest_offset(service, question.shards, &topic).await.map_err(CallError::unavailable)
}
