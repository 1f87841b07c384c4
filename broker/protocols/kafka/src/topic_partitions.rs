//! Handles DescribeTopicPartitions, which reports the same as Metadata in pages.

use std::collections::BTreeSet;

use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::describe_topic_partitions_request::DescribeTopicPartitionsRequestData;
use magnetar_proto_kafka::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponseData, DescribeTopicPartitionsResponsePartition,
    DescribeTopicPartitionsResponseTopic,
};
use magnetar_proto_kafka::messages::metadata_request::{MetadataRequestData, MetadataRequestTopic};
use magnetar_proto_kafka::messages::metadata_response::MetadataResponsePartition;
use magnetar_proto_kafka::text;

use super::close_reason::CloseReason;
use super::context::Context;

/// Maximum number of partitions in a page. Kafka has the same default.
const PAGE_PARTITIONS_MAX: i32 = 2_000;
/// Number of topics that are looked up at a time while a page is filled.
const TOPICS_PER_LOOKUP: usize = 64;

impl Context {
    pub(super) async fn describe_topic_partitions(
        &self,
        request: DescribeTopicPartitionsRequestData,
        header: &Header,
    ) -> Result<DescribeTopicPartitionsResponseData, CloseReason> {
        let mut names = BTreeSet::from_iter(request.topics.iter().map(|topic| topic.name.to_string()));
        if names.is_empty() {
            // The response has no error code of its own, and an empty one would mean that there are no topics.
            let all = self.all_topics().await.map_err(|error| CloseReason::Rejected(error.message))?;
            names.extend(all.iter().map(|topic| self.short_name(&topic.name)));
        }
        let cursor = request.cursor.unwrap_or_default();
        let names = Vec::from_iter(names.split_off(cursor.topic_name.as_str()));
        let mut left = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX) as usize;
        let mut response = DescribeTopicPartitionsResponseData::default();
        for names in names.chunks(TOPICS_PER_LOOKUP) {
            let named = |name: &String| MetadataRequestTopic { name: Some(text(name)), ..Default::default() };
            let lookup = MetadataRequestData {
                topics: Some(names.iter().map(named).collect()),
                allow_auto_topic_creation: false,
                include_topic_authorized_operations: true,
                ..Default::default()
            };
            for mut topic in self.metadata(lookup, header).await.topics {
                let topic_name = topic.name.clone().unwrap_or_default();
                if topic_name == cursor.topic_name {
                    topic.partitions.retain(|partition| partition.partition_index >= cursor.partition_index);
                }
                if let Some(next) = topic.partitions.get(left) {
                    let partition_index = next.partition_index;
                    response.next_cursor =
                        Some(Box::new(Cursor { topic_name, partition_index, ..Default::default() }));
                    if left == 0 {
                        return Ok(response);
                    }
                    topic.partitions.truncate(left);
                }
                left -= topic.partitions.len();
                response.topics.push(DescribeTopicPartitionsResponseTopic {
                    error_code: topic.error_code,
                    name: topic.name,
                    topic_id: topic.topic_id,
                    is_internal: topic.is_internal,
                    partitions: topic.partitions.into_iter().map(partition).collect(),
                    topic_authorized_operations: topic.topic_authorized_operations,
                    ..Default::default()
                });
                if response.next_cursor.is_some() {
                    return Ok(response);
                }
            }
        }
        Ok(response)
    }
}

fn partition(found: MetadataResponsePartition) -> DescribeTopicPartitionsResponsePartition {
    DescribeTopicPartitionsResponsePartition {
        partition_index: found.partition_index,
        leader_id: found.leader_id,
        replica_nodes: found.replica_nodes,
        isr_nodes: found.isr_nodes,
        eligible_leader_replicas: Some(Vec::new()),
        last_known_elr: Some(Vec::new()),
        ..Default::default()
    }
}
