//! Copies the committed offsets of the source's consumer groups.
//!
//! The owner of a partition limits an offset to the mirror's end, and sends it to the group's coordinator. An offset only
//! moves forward, and only while its group has no member here, so a group that has moved already is not disturbed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use magnetar_broker_cluster::calls::{CallError, routes};
use magnetar_common::topic_name::NamespaceName;
use magnetar_proto_kafka::client::ListGroupsRequestData;
use magnetar_proto_kafka::messages::offset_fetch_request::OffsetFetchRequestData;
use magnetar_proto_kafka::{Code, text};
use serde::{Deserialize, Serialize};

use super::source::{Layout, Source, check};
use super::topics::local_name;
use super::{Mirror, Stall, stall};
use crate::context::GROUP_BYTES_MAX;
use crate::groups::{CommittedOffset, GroupName, STATE_TOPIC};
use crate::state::{Kafka, shard_topic};

/// Maximum number of offsets in one request to a coordinator. With the largest metadata, they fit into a request's body.
const OFFSETS_PER_REQUEST: usize = 32;
const METADATA_BYTES_MAX: usize = 4_096;
const CONCURRENT_REQUESTS: usize = 8;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Offset {
    pub(super) group: String,
    topic: String,
    partition: i32,
    offset: u64,
    metadata: String,
}

/// Returns the committed offsets on the mirrored topics.
pub(super) async fn read(source: &Source, layout: &Layout) -> Result<Vec<Offset>, Stall> {
    let mut offsets = Vec::new();
    for broker in &layout.brokers {
        // A broker lists the groups that it coordinates.
        let listed = source.call(broker, &ListGroupsRequestData::default()).await?;
        check(listed.error_code, "ListGroups")?;
        for group in listed.groups.iter().filter(|group| group.protocol_type.as_str() != "share") {
            let group = group.group_id.as_str();
            let request =
                OffsetFetchRequestData { group_id: text(group), topics: None, ..Default::default() };
            let response = source.call(broker, &request).await?;
            if Code::from(response.error_code) != Code::GroupIdNotFound {
                check(response.error_code, &format!("OffsetFetch for group {group}"))?;
            }
            for topic in
                response.topics.iter().filter(|topic| layout.topics.contains_key(topic.name.as_str()))
            {
                for found in &topic.partitions {
                    check(found.error_code, &format!("OffsetFetch for group {group}"))?;
                    let Ok(offset) = found.committed_offset.try_into() else { continue };
                    let metadata = found
                        .metadata
                        .as_ref()
                        .map(ToString::to_string)
                        .filter(|text| text.len() <= METADATA_BYTES_MAX);
                    let group = group.to_owned();
                    let topic = topic.name.to_string();
                    offsets.push(Offset {
                        group,
                        topic,
                        partition: found.partition_index,
                        offset,
                        metadata: metadata.unwrap_or_default(),
                    });
                }
            }
        }
    }
    Ok(offsets)
}

/// Returns the names of the source's share groups, whose state cannot be copied.
pub(super) async fn share_groups(source: &Source, layout: &Layout) -> Result<BTreeSet<String>, Stall> {
    let mut names = BTreeSet::new();
    for broker in &layout.brokers {
        let listed = source.call(broker, &ListGroupsRequestData::default()).await?;
        check(listed.error_code, "ListGroups")?;
        let shared = listed.groups.iter().filter(|group| group.protocol_type.as_str() == "share");
        names.extend(shared.map(|group| group.group_id.to_string()));
    }
    Ok(names)
}

/// Copies the offsets on the partitions that this broker owns.
pub(super) async fn copy(kafka: &Kafka, mirror: &Mirror, layout: &Layout) -> Result<(), Stall> {
    if mirror.partitions.lock().is_empty() {
        return Ok(());
    }
    let within_copy = |found: Offset| {
        let partition = local_name(&mirror.namespace, &found.topic)
            .ok()?
            .with_partition(found.partition.try_into().ok()?);
        // The offsets of a stalled partition may name other records in the source.
        let end = mirror
            .partitions
            .lock()
            .get(&partition)
            .filter(|progress| progress.stalled_because.is_none())?
            .end?;
        Some(Offset { offset: found.offset.min(end), ..found })
    };
    let offsets = read(&mirror.source, layout).await?.into_iter().filter_map(within_copy).collect();
    send(kafka, &mirror.namespace, offsets).await.map(drop)
}

/// Sends offsets to their coordinators. Returns the groups that differ from them afterwards.
pub(super) async fn send(
    kafka: &Kafka,
    namespace: &NamespaceName,
    offsets: Vec<Offset>,
) -> Result<BTreeSet<String>, Stall> {
    let mut by_shard = BTreeMap::<u32, Vec<Offset>>::new();
    for found in offsets {
        let name = GroupName { namespace: namespace.clone(), local: found.group.clone() };
        let shard = kafka.shard_of(&name).await.map_err(unavailable)?;
        by_shard.entry(shard).or_default().push(found);
    }
    if !by_shard.is_empty() {
        kafka.prepare_state_topic(STATE_TOPIC).await?;
    }
    let parts = by_shard
        .iter()
        .flat_map(|(shard, offsets)| offsets.chunks(OFFSETS_PER_REQUEST).map(|part| (*shard, part)));
    let requests = Vec::from_iter(parts.map(|(shard, part)| send_to_shard(kafka, namespace, shard, part)));
    Ok(stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS).try_concat().await?.into_iter().collect())
}

fn unavailable(code: Code) -> Stall {
    stall(format_args!("could not store the offsets of groups here: {code:?}"))
}

async fn send_to_shard(
    kafka: &Kafka,
    namespace: &NamespaceName,
    shard: u32,
    offsets: &[Offset],
) -> Result<Vec<String>, Stall> {
    let call = routes::mirror_offsets(namespace, &offsets).once();
    let here = || async {
        store(kafka, namespace, offsets.to_vec())
            .await
            .map_err(|Stall(reason)| CallError::unavailable(reason))
    };
    Ok(kafka.service.calls.call_owner(&shard_topic(shard), &call, here).await.required()?)
}

/// Stores offsets of one shard, which this broker must serve. Returns the groups that differ from them afterwards.
#[magnetar_common::boxed]
pub(super) async fn store(
    kafka: &Kafka,
    namespace: &NamespaceName,
    offsets: Vec<Offset>,
) -> Result<Vec<String>, Stall> {
    let name_of = |found: &Offset| GroupName { namespace: namespace.clone(), local: found.group.clone() };
    let names = BTreeSet::from_iter(offsets.iter().map(|found| name_of(found).to_string()));
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let coordinator = kafka.coordinator_of_all(names).await.map_err(unavailable)?;
    let age_max =
        Duration::from_secs(5).min(kafka.service.clock.now().saturating_sub(coordinator.purged_at()));
    let mut groups = BTreeMap::<GroupName, Vec<_>>::new();
    for found in offsets {
        let name = name_of(&found);
        if name.local.len() > GROUP_BYTES_MAX || found.metadata.len() > METADATA_BYTES_MAX {
            return Err(stall(format_args!(
                "the id of a group must have at most {GROUP_BYTES_MAX} bytes: {}",
                name.local
            )));
        }
        let Some(topic) = kafka.describe(&local_name(namespace, &found.topic)?, age_max).await? else {
            continue;
        };
        let committed = CommittedOffset {
            offset: found.offset.cast_signed(),
            leader_epoch: -1,
            metadata: found.metadata,
            at_ms: kafka.service.clock.unix_ms(),
            expires_ms: None,
            topic_id: topic.id,
        };
        groups.entry(name).or_default().push(((topic.name, found.partition), committed));
    }
    let different = coordinator.follow_offsets(groups.into_iter().collect()).await.map_err(unavailable)?;
    Ok(different.into_iter().map(|name| name.local).collect())
}
