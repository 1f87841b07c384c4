//! Handles OffsetCommit, OffsetFetch and OffsetDelete, which store, read and delete a group's committed
//! offsets.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use magnetar_broker_core::transactions;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::offset_commit_request::{
    OffsetCommitRequestData, OffsetCommitRequestPartition,
};
use magnetar_proto_kafka::messages::offset_commit_response::{
    OffsetCommitResponseData, OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use magnetar_proto_kafka::messages::offset_delete_request::OffsetDeleteRequestData;
use magnetar_proto_kafka::messages::offset_delete_response::{
    OffsetDeleteResponseData, OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use magnetar_proto_kafka::messages::offset_fetch_request::OffsetFetchRequestData;
use magnetar_proto_kafka::messages::offset_fetch_response::*;
use magnetar_proto_kafka::{Code, Text, text};

use super::context::{Context, DESCRIPTION_AGE_MAX, Operation};
use super::error::{KafkaError, RETRIABLE, error_fields};
use crate::group_requests::{identity, non_empty};
use crate::groups::JoinedTransaction;
use crate::groups::{CommittedOffset, Coordinator, GroupName, MemberIdentity, Partition};
use crate::state::Kafka;

/// Maximum size of the metadata string of a committed offset. Kafka has the same limit.
const METADATA_BYTES_MAX: usize = 4_096;

/// The partition numbers in a request, grouped by topic name.
type RequestedPartitions = Vec<(Text, Vec<i32>)>;

/// A group's committed offsets, and the partitions whose offsets may not be returned because of an open transaction.
pub(super) type GroupOffsets = (BTreeMap<Partition, CommittedOffset>, BTreeSet<Partition>);

/// Counts the groups and partitions in an OffsetFetch request, for the limit on the size of a request.
pub(super) fn count_items(request: &OffsetFetchRequestData) -> usize {
    let of_one = request.topics.iter().flatten().map(|topic| &topic.partition_indexes);
    let of_groups = request
        .groups
        .iter()
        .flat_map(|group| group.topics.iter().flatten())
        .map(|topic| &topic.partition_indexes);
    request.groups.len() + of_one.chain(of_groups).map(|numbers| numbers.len().max(1)).sum::<usize>()
}

pub(super) fn code(error: KafkaError) -> Code {
    error.with_retriable_code(Code::CoordinatorLoadInProgress).code
}

/// The coordinator's part of the requests. The caller has checked the client's permissions.
impl Kafka {
    /// Returns the group's coordinator once its tenant may write.
    pub(super) async fn coordinator_for_commit(&self, group: &GroupName) -> Result<Coordinator, KafkaError> {
        let coordinator = self.coordinator_for_write(group).await?;
        coordinator.throttle().await?;
        Ok(coordinator)
    }

    /// Stores offsets at `coordinator`. A commit without a member id is relayed if that does not serve the group.
    async fn commit_or_relay(
        &self,
        coordinator: Option<Coordinator>,
        group: GroupName,
        identity: MemberIdentity,
        offsets: Vec<(Partition, CommittedOffset)>,
    ) -> Result<(), Code> {
        if let Some(coordinator) = coordinator {
            if !identity.member.is_empty() {
                return self.store_commit(&coordinator, group, identity, offsets, None).await;
            }
            let outcome =
                self.store_commit(&coordinator, group.clone(), identity.clone(), offsets.clone(), None).await;
            if outcome != Err(Code::NotCoordinator) {
                return outcome;
            }
        }
        Box::pin(self.relay_commit(&group, identity, offsets)).await
    }

    pub(super) async fn store_commit(
        &self,
        coordinator: &Coordinator,
        group: GroupName,
        identity: MemberIdentity,
        offsets: Vec<(Partition, CommittedOffset)>,
        transaction: Option<JoinedTransaction>,
    ) -> Result<(), Code> {
        let Some(first) =
            coordinator.commit(group.clone(), identity.clone(), offsets, transaction, None).await?
        else {
            return Ok(());
        };
        let committed = BTreeSet::from_iter(first.offsets.iter().map(|(partition, _)| partition.clone()));
        Box::pin(self.begin_reading(&group, &first.topics, &committed)).await?;
        let admission = self.admit_offsets(coordinator, &group, first.topics).await.map_err(code)?;
        coordinator.commit(group, identity, first.offsets, transaction, Some(admission)).await.map(drop)
    }

    pub(super) async fn committed_offsets(
        &self,
        group: &GroupName,
        requires_stable: bool,
    ) -> Result<GroupOffsets, KafkaError> {
        let coordinator = self.charged_coordinator(group).await?;
        let (offsets, mut unstable) = coordinator.offsets(group.clone()).await?;
        unstable.retain(|_| requires_stable);
        if !unstable.is_empty() {
            for transaction in coordinator.pending_transactions(group.clone()).await? {
                transactions::wake_coordinator(&self.service, transaction).await;
            }
        }
        Ok((offsets, unstable))
    }
}

impl Context {
    pub(super) async fn commit_offsets(
        &self,
        request: OffsetCommitRequestData,
        header: &Header,
    ) -> OffsetCommitResponseData {
        let mut offsets = Vec::new();
        let mut topics = Vec::new();
        // Only versions 2 to 4 have `retention_time_ms`. As in Kafka, any value other than -1 is relative to
        // the current time.
        let expires_ms = (header.version <= 4 && request.retention_time_ms != -1)
            .then(|| self.service.clock.unix_ms().saturating_add_signed(request.retention_time_ms));
        let throttled = async {
            let group = self.group(request.group_id.as_str(), Operation::Read).await?;
            let coordinator = match self.handler.kafka.coordinator_for_commit(&group).await {
                Err(KafkaError { code: Code::NotCoordinator, .. })
                    if request.member_id.as_str().is_empty() =>
                {
                    None
                }
                found => Some(found?),
            };
            Ok::<_, KafkaError>((coordinator, group))
        };
        let found = throttled.await;
        for topic in request.topics {
            let mut partitions = Vec::new();
            for requested in &topic.partitions {
                let checked = match &found {
                    Ok((coordinator, _)) => {
                        let purged_at = coordinator.as_ref().map_or(Duration::ZERO, Coordinator::purged_at);
                        self.committed(purged_at, topic.name.as_str(), requested, expires_ms)
                            .await
                            .map(|offset| offsets.push(offset))
                    }
                    Err(error) => Err(error.clone()),
                };
                let error = checked.map_or_else(code, |()| Code::None);
                self.count_error(error);
                let error_code = error.code();
                partitions.push(OffsetCommitResponsePartition {
                    partition_index: requested.partition_index,
                    error_code,
                    ..Default::default()
                });
            }
            topics.push(OffsetCommitResponseTopic { name: topic.name, partitions, ..Default::default() });
        }
        let identity = identity(
            &request.member_id,
            request.group_instance_id.as_ref(),
            request.generation_id_or_member_epoch,
        );
        if let Ok((coordinator, group)) = found
            && let Err(refused) =
                self.handler.kafka.commit_or_relay(coordinator, group, identity, offsets).await
        {
            let taken = topics
                .iter_mut()
                .flat_map(|topic| &mut topic.partitions)
                .filter(|partition| partition.error_code == 0);
            for partition in taken {
                partition.error_code = refused.code();
            }
            self.count_error(refused);
        }
        OffsetCommitResponseData { topics, ..Default::default() }
    }

    pub(super) async fn committed(
        &self,
        purged_at: Duration,
        name: &str,
        requested: &OffsetCommitRequestPartition,
        expires_ms: Option<u64>,
    ) -> Result<(Partition, CommittedOffset), KafkaError> {
        let age_max = DESCRIPTION_AGE_MAX.min(self.service.clock.now().saturating_sub(purged_at));
        let (topic, _) =
            self.partition_within(name, requested.partition_index, Operation::Read, age_max).await?;
        let metadata = requested.committed_metadata.as_ref().map_or("", Text::as_str);
        if metadata.len() > METADATA_BYTES_MAX {
            return Err(Code::OffsetMetadataTooLarge.into());
        }
        let offset = requested.committed_offset;
        let leader_epoch = requested.committed_leader_epoch;
        let at_ms = self.service.clock.unix_ms();
        Ok((
            (topic.name, requested.partition_index),
            CommittedOffset {
                offset,
                leader_epoch,
                metadata: metadata.into(),
                at_ms,
                expires_ms,
                topic_id: topic.id,
            },
        ))
    }

    /// Handles OffsetFetch. From version 8 on, a request can name several groups and uses different message
    /// types.
    pub(super) async fn fetch_offsets(
        &self,
        request: OffsetFetchRequestData,
        header: &Header,
    ) -> OffsetFetchResponseData {
        if header.version >= 8 {
            let mut groups = Vec::new();
            let mut seen = HashSet::new();
            for group in request.groups {
                let requested = group.topics.map(|topics| {
                    topics.into_iter().map(|topic| (topic.name, topic.partition_indexes)).collect()
                });
                // All offsets of a group are returned only once. Otherwise a small request that repeats the
                // group could cause a huge response.
                if requested.is_some() || seen.insert(group.group_id.clone()) {
                    let found =
                        self.offsets(group.group_id.as_str(), requested, request.require_stable).await;
                    let error_code = error_fields(&found).0;
                    groups.push(OffsetFetchResponseGroup {
                        group_id: group.group_id,
                        error_code,
                        topics: found.unwrap_or_default(),
                        ..Default::default()
                    });
                }
            }
            return OffsetFetchResponseData { groups, ..Default::default() };
        }
        let requested: Option<RequestedPartitions> = request
            .topics
            .map(|topics| topics.into_iter().map(|topic| (topic.name, topic.partition_indexes)).collect());
        let found = self.offsets(request.group_id.as_str(), requested.clone(), request.require_stable).await;
        let error_code = error_fields(&found).0;
        // Version 1 has no top-level error code, so the error is also reported for each partition.
        let refused = |(name, numbers): (Text, Vec<i32>)| {
            topic_of(name, numbers.into_iter().map(|number| partition_of(number, error_code, None)))
        };
        let found = found.unwrap_or_else(|_| requested.into_iter().flatten().map(refused).collect());
        let partition = |newer: OffsetFetchResponsePartitions| OffsetFetchResponsePartition {
            partition_index: newer.partition_index,
            committed_offset: newer.committed_offset,
            committed_leader_epoch: newer.committed_leader_epoch,
            metadata: newer.metadata,
            error_code: newer.error_code,
            ..Default::default()
        };
        let topics = found.into_iter().map(|topic| OffsetFetchResponseTopic {
            name: topic.name,
            partitions: topic.partitions.into_iter().map(partition).collect(),
            ..Default::default()
        });
        OffsetFetchResponseData { error_code, topics: topics.collect(), ..Default::default() }
    }

    /// Returns the group's committed offsets for the `requested` partitions or, if that is `None`, for all
    /// topics that the caller may see. With `requires_stable`, a partition with a pending offset gets an error instead.
    async fn offsets(
        &self,
        group: &str,
        requested: Option<RequestedPartitions>,
        requires_stable: bool,
    ) -> Result<Vec<OffsetFetchResponseTopics>, KafkaError> {
        let group = self.group(group, Operation::Describe).await?;
        let kafka = &self.handler.kafka;
        let (offsets, unstable) = match kafka.committed_offsets(&group, requires_stable).await {
            Err(KafkaError { code: Code::NotCoordinator, .. }) => {
                Box::pin(kafka.relay_fetch(&group, requires_stable)).await?
            }
            found => found?,
        };
        let is_all = requested.is_none();
        let requested = requested.unwrap_or_else(|| {
            let mut all = BTreeMap::<_, Vec<_>>::new();
            for (topic, number) in offsets.keys().chain(&unstable) {
                all.entry(self.short_name(topic)).or_default().push(*number);
            }
            all.into_iter().map(|(name, numbers)| (text(name), numbers)).collect()
        });
        let mut topics = Vec::new();
        for (name, numbers) in requested {
            let (topic, refused) =
                match self.described(name.as_str(), Operation::Describe, DESCRIPTION_AGE_MAX).await {
                    Ok(topic) => (Some(topic), Code::None),
                    // The client must retry. A response without an offset would make the consumer reset to the
                    // start or the end of the partition.
                    Err(KafkaError { code: RETRIABLE | Code::UnknownServerError, .. }) => {
                        return Err(Code::CoordinatorLoadInProgress.into());
                    }
                    Err(KafkaError { code: Code::TopicAuthorizationFailed, .. }) => {
                        (None, Code::TopicAuthorizationFailed)
                    }
                    Err(_) => (None, Code::None),
                };
            let committed = |number| {
                let topic = topic.as_ref()?;
                offsets.get(&(topic.name.clone(), number)).filter(|committed| committed.topic_id == topic.id)
            };
            let is_unstable =
                |number| topic.as_ref().is_some_and(|topic| unstable.contains(&(topic.name.clone(), number)));
            let partition = |number| {
                if is_unstable(number) {
                    partition_of(number, Code::UnstableOffsetCommit.code(), None)
                } else {
                    partition_of(number, refused.code(), committed(number))
                }
            };
            let numbers = BTreeSet::from_iter(numbers)
                .into_iter()
                .filter(|number| !is_all || committed(*number).is_some() || is_unstable(*number));
            topics.push(topic_of(name, numbers.map(partition)));
        }
        topics.retain(|topic| !is_all || !topic.partitions.is_empty());
        Ok(topics)
    }

    pub(super) async fn delete_offsets(
        &self,
        request: OffsetDeleteRequestData,
        _: &Header,
    ) -> OffsetDeleteResponseData {
        let delete = async {
            let (coordinator, group) =
                self.coordinator(non_empty(&request.group_id)?, Operation::Delete).await?;
            let mut topics = Vec::new();
            for topic in &request.topics {
                let numbers = || topic.partitions.iter().map(|partition| partition.partition_index);
                let codes =
                    match self.described(topic.name.as_str(), Operation::Read, DESCRIPTION_AGE_MAX).await {
                        Ok(found) => {
                            coordinator
                                .delete_offsets(
                                    group.clone(),
                                    numbers().map(|number| (found.name.clone(), number)).collect(),
                                )
                                .await?
                        }
                        Err(error) => vec![code(error); topic.partitions.len()],
                    };
                let partitions =
                    numbers().zip(codes).map(|(partition_index, code)| OffsetDeleteResponsePartition {
                        partition_index,
                        error_code: code.code(),
                        ..Default::default()
                    });
                topics.push(OffsetDeleteResponseTopic {
                    name: topic.name.clone(),
                    partitions: partitions.collect(),
                    ..Default::default()
                });
            }
            Ok(topics)
        };
        let deleted = self.audited("OffsetDelete", request.group_id.as_str(), delete).await;
        OffsetDeleteResponseData {
            error_code: error_fields(&deleted).0,
            topics: deleted.unwrap_or_default(),
            ..Default::default()
        }
    }
}

fn topic_of(
    name: Text,
    partitions: impl Iterator<Item = OffsetFetchResponsePartitions>,
) -> OffsetFetchResponseTopics {
    OffsetFetchResponseTopics { name, partitions: partitions.collect(), ..Default::default() }
}

fn partition_of(
    partition_index: i32,
    error_code: i16,
    committed: Option<&CommittedOffset>,
) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: committed.map_or(-1, |committed| committed.offset),
        committed_leader_epoch: committed.map_or(-1, |committed| committed.leader_epoch),
        metadata: Some(text(committed.map_or("", |committed| &committed.metadata))),
        error_code,
        ..Default::default()
    }
}
