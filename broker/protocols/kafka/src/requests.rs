//! Routes requests to their handlers. Covers the requests that need no connection state other than the
//! [`Context`].

use bytes::{Bytes, BytesMut};
use magnetar_proto_kafka::frame::{Header, RequestError};
use magnetar_proto_kafka::messages::*;
use magnetar_proto_kafka::{Api, list_offsets};

use super::REQUEST_ITEMS_MAX;
use super::close_reason::CloseReason;
use super::context::Context;

impl Context {
    /// Decodes and handles a request, and appends the encoded response to `out`.
    pub(super) async fn handle_request(
        &self,
        header: &Header,
        mut body: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), CloseReason> {
        /// Generates the dispatch from rows of the form `API: type, |request| count => response`. The count of the
        /// request's items is checked against `REQUEST_ITEMS_MAX`.
        macro_rules! serve {
            ($($api:ident: $type:ty, |$request:ident| $items:expr => $response:expr;)*) => {
                match header.api {
                    $(Api::$api => {
                        let $request = <$type>::read(&mut body, header.version)?;
                        check_count($items)?;
                        let response = $response;
                        Ok(header.answer(out, |out, version| response.write(out, version))?)
                    })*
                    Api::Produce | Api::Fetch | Api::ShareFetch | Api::ShareAcknowledge
                    | Api::ApiVersions | Api::SaslHandshake | Api::SaslAuthenticate => {
                        unreachable!("the connection handles these requests itself")
                    }
                }
            };
        }
        let version = header.version;
        if (header.api, version) == (Api::ListOffsets, 0) {
            let request = list_offsets::read_version_0(&mut body)?;
            check_count(total(&request.topics, |topic| topic.partitions.len()))?;
            let response = Box::pin(self.list_offsets(request, header)).await;
            return Ok(header.answer(out, |out, _| list_offsets::write_version_0(&response, out))?);
        }
        serve! {
            Metadata: metadata_request::MetadataRequestData,
                |r| r.topics.iter().flatten().count() => Box::pin(self.metadata(r, header)).await;
            DescribeCluster: describe_cluster_request::DescribeClusterRequestData,
                |r| 1 => Box::pin(self.describe_cluster(r, header)).await;
            InitProducerId: init_producer_id_request::InitProducerIdRequestData,
                |r| 1 => Box::pin(self.init_producer_id(r, header)).await;
            ListOffsets: list_offsets_request::ListOffsetsRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len()) => Box::pin(self.list_offsets(r, header)).await;
            DeleteRecords: delete_records_request::DeleteRecordsRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len()) => Box::pin(self.delete_records(r, header)).await;
            CreateTopics: create_topics_request::CreateTopicsRequestData,
                |r| r.topics.len() => Box::pin(self.create_topics(r, header)).await;
            DeleteTopics: delete_topics_request::DeleteTopicsRequestData,
                |r| r.topics.len() + r.topic_names.len() => Box::pin(self.delete_topics(r, header)).await;
            CreatePartitions: create_partitions_request::CreatePartitionsRequestData,
                |r| r.topics.len() => Box::pin(self.create_partitions(r, header)).await;
            DescribeConfigs: describe_configs_request::DescribeConfigsRequestData,
                |r| r.resources.len() => Box::pin(self.describe_configs(r, header)).await;
            AlterConfigs: alter_configs_request::AlterConfigsRequestData,
                |r| r.resources.len() => Box::pin(self.alter_configs(r, header)).await;
            IncrementalAlterConfigs: incremental_alter_configs_request::IncrementalAlterConfigsRequestData,
                |r| r.resources.len() => Box::pin(self.change_configs(r, header)).await;
            FindCoordinator: find_coordinator_request::FindCoordinatorRequestData,
                |r| r.coordinator_keys.len() => Box::pin(self.find_coordinator(r, header)).await;
            JoinGroup: join_group_request::JoinGroupRequestData,
                |r| 1 => Box::pin(self.join_group(r, header)).await;
            SyncGroup: sync_group_request::SyncGroupRequestData,
                |r| r.assignments.len() => Box::pin(self.sync_group(r, header)).await;
            Heartbeat: heartbeat_request::HeartbeatRequestData,
                |r| 1 => Box::pin(self.heartbeat(r, header)).await;
            LeaveGroup: leave_group_request::LeaveGroupRequestData,
                |r| r.members.len() => Box::pin(self.leave_group(r, header)).await;
            DescribeGroups: describe_groups_request::DescribeGroupsRequestData,
                |r| r.groups.len() => Box::pin(self.describe_groups(r, header)).await;
            ListGroups: list_groups_request::ListGroupsRequestData,
                |r| r.states_filter.len() + r.types_filter.len() => Box::pin(self.list_groups(r, header)).await;
            DeleteGroups: delete_groups_request::DeleteGroupsRequestData,
                |r| r.groups_names.len() => Box::pin(self.delete_groups(r, header)).await;
            OffsetCommit: offset_commit_request::OffsetCommitRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len()) => Box::pin(self.commit_offsets(r, header)).await;
            OffsetFetch: offset_fetch_request::OffsetFetchRequestData,
                |r| super::commits::count_items(&r) => Box::pin(self.fetch_offsets(r, header)).await;
            OffsetDelete: offset_delete_request::OffsetDeleteRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len()) => Box::pin(self.delete_offsets(r, header)).await;
            ConsumerGroupHeartbeat: consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequestData,
                |r| r.subscribed_topic_names.iter().flatten().count() => Box::pin(self.consumer_heartbeat(r, header)).await;
            ConsumerGroupDescribe: consumer_group_describe_request::ConsumerGroupDescribeRequestData,
                |r| r.group_ids.len() => Box::pin(self.describe_consumers(r, header)).await;
            AddPartitionsToTxn: add_partitions_to_txn_request::AddPartitionsToTxnRequestData,
                |r| total(&r.v3_and_below_topics, |topic| topic.partitions.len())
                => Box::pin(self.add_partitions(r, version)).await;
            AddOffsetsToTxn: add_offsets_to_txn_request::AddOffsetsToTxnRequestData,
                |r| 1 => Box::pin(self.add_offsets(r, version)).await;
            EndTxn: end_txn_request::EndTxnRequestData,
                |r| 1 => Box::pin(self.end_transaction(r, version)).await?;
            TxnOffsetCommit: txn_offset_commit_request::TxnOffsetCommitRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len())
                => Box::pin(self.commit_in_transaction(r, version)).await;
            WriteTxnMarkers: write_txn_markers_request::WriteTxnMarkersRequestData,
                |r| total(&r.markers, |marker| total(&marker.topics, |topic| topic.partition_indexes.len()))
                => Box::pin(self.write_markers(r)).await;
            DescribeProducers: describe_producers_request::DescribeProducersRequestData,
                |r| total(&r.topics, |topic| topic.partition_indexes.len())
                => Box::pin(self.describe_producers(r)).await;
            DescribeTransactions: describe_transactions_request::DescribeTransactionsRequestData,
                |r| r.transactional_ids.len() => Box::pin(self.describe_transactions(r)).await;
            DescribeAcls: describe_acls_request::DescribeAclsRequestData,
                |r| 1 => Box::pin(self.describe_acls(r)).await;
            CreateAcls: create_acls_request::CreateAclsRequestData,
                |r| r.creations.len() => Box::pin(self.create_acls(r)).await;
            DeleteAcls: delete_acls_request::DeleteAclsRequestData,
                |r| r.filters.len() => Box::pin(self.delete_acls(r)).await;
            DescribeUserScramCredentials: describe_user_scram_credentials_request::DescribeUserScramCredentialsRequestData,
                |r| r.users.iter().flatten().count() => Box::pin(self.describe_credentials(r)).await;
            AlterUserScramCredentials: alter_user_scram_credentials_request::AlterUserScramCredentialsRequestData,
                |r| r.deletions.len() + r.upsertions.len() => Box::pin(self.alter_credentials(r)).await;
            DescribeClientQuotas: describe_client_quotas_request::DescribeClientQuotasRequestData,
                |r| r.components.len() => Box::pin(self.describe_quotas(r)).await;
            AlterClientQuotas: alter_client_quotas_request::AlterClientQuotasRequestData,
                |r| r.entries.len() => Box::pin(self.alter_quotas(r)).await;
            DescribeTopicPartitions: describe_topic_partitions_request::DescribeTopicPartitionsRequestData,
                |r| r.topics.len() => Box::pin(self.describe_topic_partitions(r, header)).await?;
            AlterPartitionReassignments: alter_partition_reassignments_request::AlterPartitionReassignmentsRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len()) => Box::pin(self.reassign(r)).await;
            ListPartitionReassignments: list_partition_reassignments_request::ListPartitionReassignmentsRequestData,
                |r| r.topics.iter().flatten().count() => Box::pin(self.list_reassignments()).await;
            ElectLeaders: elect_leaders_request::ElectLeadersRequestData,
                |r| total(r.topic_partitions.as_deref().unwrap_or_default(), |topic| topic.partitions.len())
                => Box::pin(self.elect_leaders(r)).await;
            DescribeLogDirs: describe_log_dirs_request::DescribeLogDirsRequestData,
                |r| total(r.topics.as_deref().unwrap_or_default(), |topic| topic.partitions.len())
                => Box::pin(self.describe_directories(r)).await;
            AlterReplicaLogDirs: alter_replica_log_dirs_request::AlterReplicaLogDirsRequestData,
                |r| total(&r.dirs, |dir| total(&dir.topics, |topic| topic.partitions.len()))
                => Box::pin(self.move_to_directories(r)).await;
            DescribeQuorum: describe_quorum_request::DescribeQuorumRequestData,
                |r| r.topics.len() => super::replicas::describe_quorum(version);
            ListConfigResources: list_config_resources_request::ListConfigResourcesRequestData,
                |r| r.resource_types.len() => Box::pin(self.list_config_resources(r, version)).await;
            ShareGroupHeartbeat: share_group_heartbeat_request::ShareGroupHeartbeatRequestData,
                |r| r.subscribed_topic_names.iter().flatten().count() => Box::pin(self.share_heartbeat(r, header)).await;
            ShareGroupDescribe: share_group_describe_request::ShareGroupDescribeRequestData,
                |r| r.group_ids.len() => Box::pin(self.describe_share_groups(r)).await;
            DescribeShareGroupOffsets: describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestData,
                |r| total(&r.groups, |group| total(group.topics.as_deref().unwrap_or_default(), |topic| topic.partitions.len()))
                => Box::pin(self.describe_share_offsets(r, version)).await;
            AlterShareGroupOffsets: alter_share_group_offsets_request::AlterShareGroupOffsetsRequestData,
                |r| total(&r.topics, |topic| topic.partitions.len()) => Box::pin(self.alter_share_offsets(r)).await;
            DeleteShareGroupOffsets: delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestData,
                |r| r.topics.len() => Box::pin(self.delete_share_offsets(r)).await;
            ListTransactions: list_transactions_request::ListTransactionsRequestData,
                |r| r.state_filters.len() + r.producer_id_filters.len() => Box::pin(self.list_transactions(r)).await;
        }
    }
}

fn check_count(items: usize) -> Result<(), RequestError> {
    if items > REQUEST_ITEMS_MAX {
        return Err(RequestError::TooMany(REQUEST_ITEMS_MAX));
    }
    Ok(())
}

/// Counts the items of nested lists. An empty inner list counts as one.
pub(super) fn total<T>(lists: &[T], items: impl Fn(&T) -> usize) -> usize {
    lists.iter().map(|list| items(list).max(1)).sum()
}
