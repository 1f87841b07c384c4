//! Finds the consumer groups that read a partition, and makes the topic's record list exactly those.
//!
//! Every shard of the groups must answer, because a missing answer would let the topic delete unread messages. The
//! coordinators have the last word, so a registration that is missing or was lost with a restore of etcd costs no message.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use magnetar_broker_cluster::calls::{CallError, Endpoint, Route};
use magnetar_broker_cluster::jobs::within;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::retention::{ReaderChange, ReaderKind};
use magnetar_broker_topic::{GroupOffset, GroupsAnswer};
use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

use super::Readers;

pub const GROUPS: Endpoint<Question, Vec<GroupOffset>> = Endpoint::new(Route::SlowestOffset);

const TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a registration stays although no coordinator knows its group, which may be about to join.
const JOIN_TIME_MS: u64 = 60_000;
/// A registration removes the groups that have gone whenever their number is a multiple of this. A topic with a retention
/// policy has no other reason to ask for them.
const GROUPS_PER_REVIEW: usize = 32;

/// A question to the broker that coordinates these shards of a protocol's groups.
#[derive(Serialize, Deserialize)]
pub struct Question {
    protocol: String,
    shards: Vec<u32>,
    topic: String,
    /// Always true. The previous release answers with the groups' names only if it is.
    wants_groups: bool,
}

/// Registers a group that is about to join or to commit.
pub async fn register(readers: &Arc<Readers>, topic: &TopicName, group: String) -> Result<(), StoreError> {
    let record = super::change(readers, topic, &[ReaderChange::Add(ReaderKind::KafkaGroup, group)]).await?;
    let groups = record.kafka_groups.len();
    if groups > 0 && groups.is_multiple_of(GROUPS_PER_REVIEW) {
        let readers = Arc::clone(readers);
        let topic = topic.clone();
        tokio::spawn(async move {
            if let Err(error) = of_partition(&readers, &topic).await {
                tracing::debug!(%topic, error, "could not remove the groups that have gone from the topic's record");
            }
        });
    }
    Ok(())
}

/// Returns the groups that read a partition or a topic without partitions, and the topic's record.
pub async fn of_partition(readers: &Arc<Readers>, topic: &TopicName) -> Result<GroupsAnswer, String> {
    let outcome = within(&readers.node.clock, TIMEOUT, Box::pin(review(readers, topic))).await;
    outcome.unwrap_or_else(|| Err("the groups' coordinators did not respond in time".into()))
}

async fn review(readers: &Arc<Readers>, topic: &TopicName) -> Result<GroupsAnswer, String> {
    let stale_ms = readers.node.clock.unix_ms().saturating_sub(JOIN_TIME_MS);
    let mut groups = ask_all(readers, topic).await?;
    let mut record = readers.node.store.topic_record(topic).await.map_err(|error| error.to_string())?;
    // A member can name any topic. Only an offset or a registration shows that it may read another tenant's.
    groups.retain(|group| {
        let is_of_tenant = group.name.split('/').next() == Some(topic.namespace().tenant());
        group.offset.is_some() || is_of_tenant || record.kafka_groups.contains_key(&group.name)
    });
    let found = BTreeSet::from_iter(groups.iter().map(|group| &group.name));
    let mut changes = Vec::new();
    for (name, since_ms) in &record.kafka_groups {
        if *since_ms <= stale_ms && !found.contains(name) {
            changes.push(ReaderChange::RemoveKafkaGroup(name.clone(), stale_ms));
        }
    }
    for name in found.into_iter().filter(|name| !record.kafka_groups.contains_key(*name)) {
        changes.push(ReaderChange::Add(ReaderKind::KafkaGroup, name.clone()));
    }
    if !changes.is_empty() {
        record = super::change(readers, topic, &changes).await.map_err(|error| error.to_string())?;
    }
    Ok(GroupsAnswer { record, groups })
}

async fn ask_all(readers: &Arc<Readers>, topic: &TopicName) -> Result<Vec<GroupOffset>, String> {
    let mut found = Vec::new();
    for (protocol, groups) in readers.groups.all() {
        let all = groups.shards().await.map_err(|error| error.to_string())?;
        for (owner, shards) in used_shards(readers, all).await? {
            let question =
                Question { protocol: protocol.into(), shards, topic: topic.to_string(), wants_groups: true };
            let reply = if owner == readers.node.advertised {
                answer(readers, question).await
            } else {
                readers.node.calls.call(&owner, &GROUPS.call(&question)).await.required()
            };
            found.extend(reply.map_err(|error| error.to_string())?);
        }
    }
    Ok(found)
}

/// Returns the numbers of the shards that have ever been used, by their broker.
async fn used_shards(readers: &Readers, shards: Vec<TopicName>) -> Result<Vec<(Owner, Vec<u32>)>, String> {
    let owners = try_join_all(shards.into_iter().map(|shard| owner_if_used(readers, shard))).await?;
    let mut by_owner = Vec::<(Owner, Vec<u32>)>::new();
    for (number, owner) in (0..).zip(owners) {
        let Some(owner) = owner else { continue };
        match by_owner.iter_mut().find(|(known, _)| *known == owner) {
            Some((_, numbers)) => numbers.push(number),
            None => by_owner.push((owner, vec![number])),
        }
    }
    Ok(by_owner)
}

async fn owner_if_used(readers: &Readers, shard: TopicName) -> Result<Option<Owner>, String> {
    if !readers.node.store.topic_exists(&shard).await.map_err(|error| error.to_string())? {
        return Ok(None);
    }
    readers.node.calls.serving(&shard).await.map(Some).ok_or_else(|| format!("no broker serves {shard}"))
}

/// Fails unless this broker coordinates all shards of the question.
pub async fn answer(readers: &Arc<Readers>, question: Question) -> Result<Vec<GroupOffset>, CallError> {
    let unknown = || CallError::unavailable("this broker does not know the protocol's groups");
    let groups = readers.groups.of(&question.protocol).ok_or_else(unknown)?;
    let topic = question.topic.parse::<TopicName>().map_err(CallError::unavailable)?;
    groups.readers(question.shards, &topic).await.map_err(CallError::unavailable)
}
