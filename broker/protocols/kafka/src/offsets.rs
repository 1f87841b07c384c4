//! Handles ListOffsets, which finds a partition's first offset, end offset or the offset at a timestamp, and
//! DeleteRecords.

use std::time::Duration;

use futures::FutureExt;
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::node::partitions::TOPICS_AT_A_TIME;
use magnetar_broker_topic::Isolation;
use magnetar_proto_kafka::Code;
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::delete_records_request::DeleteRecordsRequestData;
use magnetar_proto_kafka::messages::delete_records_response::{
    DeleteRecordsPartitionResult, DeleteRecordsResponseData, DeleteRecordsTopicResult,
};
use magnetar_proto_kafka::messages::list_offsets_request::ListOffsetsRequestData;
use magnetar_proto_kafka::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsResponseData, ListOffsetsTopicResponse,
};

use super::context::{Context, OpenPartition, Operation};
use super::error::{KafkaError, RETRIABLE, error_fields};
use super::settings;

/// Special values of the timestamp in a ListOffsets request.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const LARGEST_TIME: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;

/// Timeout for a search by timestamp, which may have to read many entries if their timestamps are out of
/// order.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

/// The value that a response carries for a missing offset or timestamp.
const NONE: i64 = -1;

impl Context {
    pub(super) async fn list_offsets(
        &self,
        request: ListOffsetsRequestData,
        _: &Header,
    ) -> ListOffsetsResponseData {
        let isolation = crate::fetch::isolation(request.isolation_level);
        let mut topics = Vec::new();
        for topic in request.topics {
            let name = topic.name.as_str();
            let one = |(partition_index, time)| async move {
                let found = self.offset(name, partition_index, time, isolation).await;
                let error_code = error_fields(&found).0;
                let (offset, timestamp) = found.unwrap_or((NONE, NONE));
                ListOffsetsPartitionResponse {
                    partition_index,
                    error_code,
                    offset,
                    timestamp,
                    ..Default::default()
                }
            };
            let requested = Vec::from_iter(
                topic.partitions.iter().map(|requested| (requested.partition_index, requested.timestamp)),
            );
            let partitions = stream::iter(requested).map(one).buffered(TOPICS_AT_A_TIME).collect().await;
            topics.push(ListOffsetsTopicResponse { name: topic.name, partitions, ..Default::default() });
        }
        ListOffsetsResponseData { topics, ..Default::default() }
    }

    /// Resolves one ListOffsets query. Returns the offset and, for a search by timestamp, the timestamp of
    /// the record that was found.
    async fn offset(
        &self,
        name: &str,
        number: i32,
        time: i64,
        isolation: Isolation,
    ) -> Result<(i64, i64), KafkaError> {
        let operation = if time >= 0 || time == LARGEST_TIME { Operation::Read } else { Operation::Describe };
        let mut reader =
            self.open_to_read(name, number, operation, |opened| async move {
                Ok(opened.handle.index_reader().await?)
            })
            .await?;
        let bounds = reader.bounds().ok_or(RETRIABLE)?;
        let search = match time {
            LATEST => return Ok((bounds.end_for(isolation).cast_signed(), NONE)),
            EARLIEST | EARLIEST_LOCAL => return Ok((bounds.start.cast_signed(), NONE)),
            LARGEST_TIME => reader.latest().boxed(),
            0.. => reader.first_since(time.unsigned_abs()).boxed(),
            _ => return Ok((NONE, NONE)),
        };
        let found =
            tokio::time::timeout(SEARCH_TIMEOUT, search).await.map_err(|_| Code::RequestTimedOut)??;
        let found = found.filter(|(index, _)| isolation == Isolation::Uncommitted || *index < bounds.stable);
        Ok(found.map_or((NONE, NONE), |(index, time)| (index.cast_signed(), time)))
    }

    pub(super) async fn delete_records(
        &self,
        request: DeleteRecordsRequestData,
        _: &Header,
    ) -> DeleteRecordsResponseData {
        let mut topics = Vec::new();
        for topic in request.topics {
            let mut partitions = Vec::new();
            for requested in topic.partitions {
                let name = topic.name.as_str();
                let partition_index = requested.partition_index;
                let delete = self.open(name, partition_index, Operation::Delete, |opened| {
                    self.delete_before(opened, requested.offset)
                });
                // NOT_LEADER_OR_FOLLOWER makes the client find the new leader and retry there.
                let start =
                    self.audited("DeleteRecords", name, delete).await.map_err(|error| match error.code {
                        Code::RequestTimedOut => KafkaError { code: RETRIABLE, ..error },
                        _ => error,
                    });
                partitions.push(DeleteRecordsPartitionResult {
                    partition_index,
                    error_code: error_fields(&start).0,
                    low_watermark: start.unwrap_or(NONE),
                    ..Default::default()
                });
            }
            topics.push(DeleteRecordsTopicResult { name: topic.name, partitions, ..Default::default() });
        }
        DeleteRecordsResponseData { topics, ..Default::default() }
    }

    /// Deletes the partition's records before `offset`, and returns the new start offset.
    async fn delete_before(&self, opened: OpenPartition, offset: i64) -> Result<i64, KafkaError> {
        let (own, _) = self.policies_of(&opened.topic.whole()).await?;
        if !settings::allows_deleting_records(&settings::stored(&own)) {
            let reason = "records cannot be deleted while cleanup.policy is compact; add delete to it";
            return Err(KafkaError::new(Code::PolicyViolation, reason));
        }
        let bounds = *opened.handle.index().await?.borrow();
        let start = if offset == LATEST { Some(bounds.end) } else { u64::try_from(offset).ok() };
        let start = start.filter(|start| *start <= bounds.end).ok_or(Code::OffsetOutOfRange)?;
        opened.handle.delete_before(start).await?;
        Ok(start.max(bounds.start).cast_signed())
    }
}
