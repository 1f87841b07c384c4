//! Routes requests to their handlers. Covers the requests that need no connection state other than the
//! [`Context`].

use bytes::{Bytes, BytesMut};
use magnetar_proto::kafka::Api;
use magnetar_proto::kafka::frame::{Header, RequestError};
use magnetar_proto::kafka::messages::*;

use super::REQUEST_ITEMS_MAX;
use super::connection::CloseReason;
use super::context::Context;

impl Context {
    /// Decodes and handles a request, and appends the encoded response to `out`.
    pub(super) async fn handle_request(
        &self,
        header: &Header,
        mut body: Bytes,
        out: &mut BytesMut,
    ) -> Result<(), CloseReason> {
        /// Generates the dispatch from rows of the form `API: type => handler`. A request with lists adds
        /// `, |request| count`, and the count is checked against `REQUEST_ITEMS_MAX`.
        macro_rules! serve {
            ($($api:ident: $type:ty => $handler:ident $(, |$request:ident| $named:expr)?;)*) => {
                match header.api {
                    $(Api::$api => {
                        let request = <$type>::read(&mut body, header.version)?;
                        $(let $request = &request;
                        if $named > REQUEST_ITEMS_MAX {
                            return Err(RequestError::TooMany(REQUEST_ITEMS_MAX).into());
                        })?
                        let response = Box::pin(self.$handler(request, header)).await;
                        Ok(header.answer(out, |out, version| response.write(out, version))?)
                    })*
                    Api::Produce | Api::Fetch | Api::ApiVersions | Api::SaslHandshake | Api::SaslAuthenticate => {
                        unreachable!("the connection handles these requests itself")
                    }
                }
            };
        }
        macro_rules! partitions {
            ($topics:expr) => {
                $topics.iter().map(|topic| topic.partitions.len().max(1)).sum::<usize>()
            };
        }
        serve! {
            Metadata: metadata_request::MetadataRequestData => metadata, |r| r.topics.iter().flatten().count();
            DescribeCluster: describe_cluster_request::DescribeClusterRequestData => describe_cluster;
            InitProducerId: init_producer_id_request::InitProducerIdRequestData => init_producer_id;
            ListOffsets: list_offsets_request::ListOffsetsRequestData => list_offsets, |r| partitions!(r.topics);
            DeleteRecords: delete_records_request::DeleteRecordsRequestData => delete_records, |r| partitions!(r.topics);
            CreateTopics: create_topics_request::CreateTopicsRequestData => create_topics, |r| r.topics.len();
            DeleteTopics: delete_topics_request::DeleteTopicsRequestData => delete_topics, |r| r.topics.len() + r.topic_names.len();
            CreatePartitions: create_partitions_request::CreatePartitionsRequestData => create_partitions, |r| r.topics.len();
            DescribeConfigs: describe_configs_request::DescribeConfigsRequestData => describe_configs, |r| r.resources.len();
            AlterConfigs: alter_configs_request::AlterConfigsRequestData => alter_configs, |r| r.resources.len();
            IncrementalAlterConfigs: incremental_alter_configs_request::IncrementalAlterConfigsRequestData => change_configs, |r| r.resources.len();
            FindCoordinator: find_coordinator_request::FindCoordinatorRequestData => find_coordinator, |r| r.coordinator_keys.len();
            JoinGroup: join_group_request::JoinGroupRequestData => join_group;
            SyncGroup: sync_group_request::SyncGroupRequestData => sync_group, |r| r.assignments.len();
            Heartbeat: heartbeat_request::HeartbeatRequestData => heartbeat;
            LeaveGroup: leave_group_request::LeaveGroupRequestData => leave_group, |r| r.members.len();
            DescribeGroups: describe_groups_request::DescribeGroupsRequestData => describe_groups, |r| r.groups.len();
            ListGroups: list_groups_request::ListGroupsRequestData => list_groups, |r| r.states_filter.len() + r.types_filter.len();
            DeleteGroups: delete_groups_request::DeleteGroupsRequestData => delete_groups, |r| r.groups_names.len();
            OffsetCommit: offset_commit_request::OffsetCommitRequestData => commit_offsets, |r| partitions!(r.topics);
            OffsetFetch: offset_fetch_request::OffsetFetchRequestData => fetch_offsets, |r| super::commits::count_items(r);
            OffsetDelete: offset_delete_request::OffsetDeleteRequestData => delete_offsets, |r| partitions!(r.topics);
            ConsumerGroupHeartbeat: consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequestData => consumer_heartbeat, |r| r.subscribed_topic_names.iter().flatten().count();
            ConsumerGroupDescribe: consumer_group_describe_request::ConsumerGroupDescribeRequestData => describe_consumers, |r| r.group_ids.len();
        }
    }
}
