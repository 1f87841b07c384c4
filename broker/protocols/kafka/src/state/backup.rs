//! Exports the committed offsets of groups for a backup, and stores them again after a restore.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_common::topic_name::NamespaceName;
use magnetar_proto_kafka::Code;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Kafka;
use crate::groups::{CommittedOffset, GroupName, HOLD_PARTITION, Partition};

/// Maximum number of offsets in one exported value. With the largest metadata, it fits into a request between brokers.
const OFFSETS_PER_VALUE: usize = 32;

/// Offsets of one group on one topic.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupOffsets {
    group: String,
    /// The topic's namespace, by which a restore selects the offsets.
    namespace: String,
    topic: String,
    offsets: Vec<Offset>,
    /// Whether the topic was restored under another name, and so has another id than the offsets name.
    #[serde(default, skip_serializing)]
    is_renamed: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Offset {
    partition: i32,
    offset: i64,
    metadata: String,
    /// The topic's id in hexadecimal.
    topic_id: String,
}

impl Kafka {
    pub(crate) async fn export_offsets(
        &self,
        shard: u32,
        only: Option<NamespaceName>,
    ) -> Result<Vec<Value>, Code> {
        let of_group = move |name: &GroupName, _, offsets: &BTreeMap<Partition, CommittedOffset>| {
            let is_wanted = |((topic, _), _): &(&Partition, _)| {
                only.as_ref().is_none_or(|only| topic.namespace() == only)
            };
            let wanted = Vec::from_iter(offsets.iter().filter(is_wanted));
            let chunks = wanted
                .chunk_by(|one, next| one.0.0 == next.0.0)
                .flat_map(|all| all.chunks(OFFSETS_PER_VALUE));
            Vec::from_iter(chunks.map(|chunk| json!(GroupOffsets::new(name, chunk))))
        };
        Ok(self.coordinator(shard).await?.each(|_| true, of_group).await?.concat())
    }

    /// Stores exported offsets. They count as committed now, so that they do not expire at once.
    pub(crate) async fn import_offsets(&self, values: Vec<Value>) -> Result<(), Code> {
        let now_ms = self.service.clock.unix_ms();
        let mut groups = Vec::new();
        for value in values {
            let mut exported: GroupOffsets =
                serde_json::from_value(value).map_err(|_| Code::InvalidRequest)?;
            if exported.is_renamed {
                let topic = exported.topic.parse().map_err(|_| Code::InvalidRequest)?;
                let described =
                    self.describe(&topic, Duration::ZERO).await.map_err(|_| Code::CoordinatorNotAvailable)?;
                let Some(described) = described else { continue };
                for offset in exported.offsets.iter_mut().filter(|offset| offset.partition != HOLD_PARTITION)
                {
                    offset.topic_id = format!("{:x}", described.id);
                }
            }
            groups.push(exported.parse(now_ms).ok_or(Code::InvalidRequest)?);
        }
        if groups.is_empty() {
            return Ok(());
        }
        let names = groups.iter().map(|(name, _)| name.to_string()).collect();
        self.coordinator_of_all(names).await?.restore_offsets(groups).await
    }
}

impl GroupOffsets {
    fn new(group: &GroupName, offsets: &[(&Partition, &CommittedOffset)]) -> Self {
        let (topic, _) = offsets[0].0;
        let offset = |((_, partition), committed): &(&Partition, &CommittedOffset)| Offset {
            partition: *partition,
            offset: committed.offset,
            metadata: committed.metadata.clone(),
            topic_id: format!("{:x}", committed.topic_id),
        };
        GroupOffsets {
            group: group.to_string(),
            namespace: topic.namespace().to_string(),
            topic: topic.to_string(),
            offsets: offsets.iter().map(offset).collect(),
            is_renamed: false,
        }
    }

    fn parse(self, at_ms: u64) -> Option<(GroupName, Vec<(Partition, CommittedOffset)>)> {
        let is_too_long = |text: &String| i16::try_from(text.len()).is_err();
        let metadata = self.offsets.iter().map(|offset| &offset.metadata);
        if [&self.group, &self.topic].into_iter().chain(metadata).any(is_too_long) {
            return None;
        }
        let committed = |Offset { partition, offset, metadata, topic_id }: Offset| {
            let topic_id = u128::from_str_radix(&topic_id, 16).ok()?;
            let committed =
                CommittedOffset { offset, leader_epoch: -1, metadata, at_ms, expires_ms: None, topic_id };
            Some(((self.topic.parse().ok()?, partition), committed))
        };
        Some((
            GroupName::parse(&self.group)?,
            self.offsets.into_iter().map(committed).collect::<Option<_>>()?,
        ))
    }
}
