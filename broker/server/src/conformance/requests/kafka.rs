//! Builds a request for each of Kafka's APIs.

use magnetar_proto_kafka::messages::*;
use magnetar_proto_kafka::{Api, text};

use super::Requests;
use crate::conformance::belongings::OBJECT;
use crate::conformance::driver::{Driver, Failure, split_topic};
use crate::conformance::kafka::{Kafka, call, message};
use crate::conformance::objects::kafka::{commit, heartbeat, init_producer, quota, share_heartbeat};
use crate::conformance::site::TestBroker;

/// The resource type of a topic in the requests about configurations and ACLs.
const TOPIC_RESOURCE: i8 = 2;
/// Further codes in the requests about ACLs and credentials.
const ANY: i8 = 1;
const LITERAL: i8 = 3;
const ALL_OPERATIONS: i8 = 2;
const ALLOW: i8 = 3;
const SCRAM_SHA_256: i8 = 1;

impl Requests for Kafka {
    type Type = Api;

    async fn types(_: &TestBroker) -> Vec<Api> {
        Api::ALL.iter().map(|(api, _)| *api).collect()
    }

    async fn send_without_permission(&mut self, api: &Api, topic: &str) {
        let name = text(split_topic(topic).1);
        let group_id = text(OBJECT);
        let transactional_id = text(OBJECT);
        macro_rules! send {
            ($module:ident::$($request:tt)*) => {{
                use $module::*;
                call!(self, *api, message!($($request)*)).await
            }};
        }
        let response = match api {
            Api::Produce => {
                return assert_eq!(self.publish(topic, "intrusion").await, Err(Failure::Forbidden));
            }
            Api::Fetch => return assert_eq!(self.subscribe(topic).await, Err(Failure::Forbidden)),
            Api::OffsetCommit => {
                return assert_eq!(commit(self, OBJECT, topic).await, Err(Failure::Forbidden));
            }
            Api::ConsumerGroupHeartbeat => {
                return assert_eq!(heartbeat(self, OBJECT, topic).await, Err(Failure::Forbidden));
            }
            Api::InitProducerId => {
                return assert_eq!(init_producer(self, OBJECT).await, Err(Failure::Forbidden));
            }
            Api::AlterClientQuotas => return assert_eq!(quota(self, 1).await, Err(Failure::Forbidden)),
            Api::DescribeClientQuotas => {
                send!(describe_client_quotas_request::DescribeClientQuotasRequestData {})
            }
            Api::DescribeAcls => send!(describe_acls_request::DescribeAclsRequestData {}),
            Api::CreateAcls => send!(create_acls_request::CreateAclsRequestData {
                creations: vec![message!(AclCreation {
                    resource_type: TOPIC_RESOURCE,
                    resource_name: name,
                    resource_pattern_type: LITERAL,
                    principal: text("User:nobody"),
                    host: text("*"),
                    operation: ALL_OPERATIONS,
                    permission_type: ALLOW
                })]
            }),
            Api::DeleteAcls => send!(delete_acls_request::DeleteAclsRequestData {
                filters: vec![message!(DeleteAclsFilter {
                    resource_type_filter: ANY,
                    resource_name_filter: None,
                    pattern_type_filter: ANY,
                    principal_filter: None,
                    host_filter: None,
                    operation: ANY,
                    permission_type: ANY
                })]
            }),
            Api::DescribeUserScramCredentials => {
                send!(describe_user_scram_credentials_request::DescribeUserScramCredentialsRequestData {})
            }
            Api::AlterUserScramCredentials => {
                send!(alter_user_scram_credentials_request::AlterUserScramCredentialsRequestData {
                    upsertions: vec![message!(ScramCredentialUpsertion {
                        name: text(OBJECT),
                        mechanism: SCRAM_SHA_256,
                        iterations: 4_096,
                        salt: vec![1; 16].into(),
                        salted_password: vec![2; 32].into()
                    })]
                })
            }
            Api::ApiVersions => self.call(*api, &|_, _| Ok(())).await,
            Api::SaslHandshake => {
                send!(sasl_handshake_request::SaslHandshakeRequestData { mechanism: text("PLAIN") })
            }
            Api::SaslAuthenticate => send!(sasl_authenticate_request::SaslAuthenticateRequestData {}),
            Api::DescribeCluster => send!(describe_cluster_request::DescribeClusterRequestData {}),
            Api::Metadata => send!(metadata_request::MetadataRequestData {
                topics: Some(vec![message!(MetadataRequestTopic { name: Some(name) })])
            }),
            Api::ListOffsets => send!(list_offsets_request::ListOffsetsRequestData {
                topics: vec![message!(ListOffsetsTopic { name, partitions: vec![Default::default()] })]
            }),
            Api::CreateTopics => send!(create_topics_request::CreateTopicsRequestData {
                topics: vec![message!(CreatableTopic { name, num_partitions: 1, replication_factor: 1 })]
            }),
            Api::DeleteTopics => {
                send!(delete_topics_request::DeleteTopicsRequestData { topic_names: vec![name] })
            }
            Api::CreatePartitions => send!(create_partitions_request::CreatePartitionsRequestData {
                topics: vec![message!(CreatePartitionsTopic { name, count: 2 })]
            }),
            Api::DeleteRecords => send!(delete_records_request::DeleteRecordsRequestData {
                topics: vec![message!(DeleteRecordsTopic {
                    name,
                    partitions: vec![message!(DeleteRecordsPartition { offset: -1 })]
                })]
            }),
            Api::DescribeConfigs => send!(describe_configs_request::DescribeConfigsRequestData {
                resources: vec![message!(DescribeConfigsResource {
                    resource_type: TOPIC_RESOURCE,
                    resource_name: name
                })]
            }),
            Api::AlterConfigs => send!(alter_configs_request::AlterConfigsRequestData {
                resources: vec![message!(AlterConfigsResource {
                    resource_type: TOPIC_RESOURCE,
                    resource_name: name,
                    configs: vec![message!(AlterableConfig {
                        name: text("retention.ms"),
                        value: Some(text("1"))
                    })]
                })]
            }),
            Api::IncrementalAlterConfigs => {
                send!(incremental_alter_configs_request::IncrementalAlterConfigsRequestData {
                    resources: vec![message!(AlterConfigsResource {
                        resource_type: TOPIC_RESOURCE,
                        resource_name: name,
                        configs: vec![message!(AlterableConfig {
                            name: text("retention.ms"),
                            value: Some(text("1"))
                        })]
                    })]
                })
            }
            Api::FindCoordinator => {
                send!(find_coordinator_request::FindCoordinatorRequestData { key: group_id })
            }
            Api::JoinGroup => send!(join_group_request::JoinGroupRequestData {
                group_id,
                session_timeout_ms: 30_000,
                protocol_type: text("consumer"),
                protocols: vec![message!(JoinGroupRequestProtocol { name: text("range") })]
            }),
            Api::SyncGroup => send!(sync_group_request::SyncGroupRequestData { group_id }),
            Api::Heartbeat => send!(heartbeat_request::HeartbeatRequestData { group_id }),
            Api::LeaveGroup => send!(leave_group_request::LeaveGroupRequestData { group_id }),
            Api::ListGroups => send!(list_groups_request::ListGroupsRequestData {}),
            Api::DescribeGroups => {
                send!(describe_groups_request::DescribeGroupsRequestData { groups: vec![group_id] })
            }
            Api::DeleteGroups => {
                send!(delete_groups_request::DeleteGroupsRequestData { groups_names: vec![group_id] })
            }
            Api::ConsumerGroupDescribe => {
                send!(consumer_group_describe_request::ConsumerGroupDescribeRequestData {
                    group_ids: vec![group_id]
                })
            }
            Api::OffsetFetch => send!(offset_fetch_request::OffsetFetchRequestData {
                group_id,
                topics: Some(vec![message!(OffsetFetchRequestTopic { name, partition_indexes: vec![0] })])
            }),
            Api::OffsetDelete => send!(offset_delete_request::OffsetDeleteRequestData {
                group_id,
                topics: vec![message!(OffsetDeleteRequestTopic {
                    name,
                    partitions: vec![Default::default()]
                })]
            }),
            Api::AddPartitionsToTxn => send!(add_partitions_to_txn_request::AddPartitionsToTxnRequestData {
                v3_and_below_transactional_id: transactional_id,
                v3_and_below_topics: vec![message!(AddPartitionsToTxnTopic { name, partitions: vec![0] })]
            }),
            Api::AddOffsetsToTxn => {
                send!(add_offsets_to_txn_request::AddOffsetsToTxnRequestData { transactional_id, group_id })
            }
            Api::EndTxn => send!(end_txn_request::EndTxnRequestData { transactional_id }),
            Api::TxnOffsetCommit => send!(txn_offset_commit_request::TxnOffsetCommitRequestData {
                transactional_id,
                group_id,
                topics: vec![message!(TxnOffsetCommitRequestTopic {
                    name,
                    partitions: vec![Default::default()]
                })]
            }),
            Api::WriteTxnMarkers => send!(write_txn_markers_request::WriteTxnMarkersRequestData {
                markers: vec![message!(WritableTxnMarker {
                    topics: vec![message!(WritableTxnMarkerTopic { name, partition_indexes: vec![0] })]
                })]
            }),
            Api::DescribeProducers => send!(describe_producers_request::DescribeProducersRequestData {
                topics: vec![message!(TopicRequest { name, partition_indexes: vec![0] })]
            }),
            Api::DescribeTransactions => {
                send!(describe_transactions_request::DescribeTransactionsRequestData {
                    transactional_ids: vec![transactional_id]
                })
            }
            Api::DescribeTopicPartitions => {
                send!(describe_topic_partitions_request::DescribeTopicPartitionsRequestData {
                    topics: vec![message!(TopicRequest { name })]
                })
            }
            Api::AlterPartitionReassignments => {
                send!(alter_partition_reassignments_request::AlterPartitionReassignmentsRequestData {
                    topics: vec![message!(ReassignableTopic {
                        name,
                        partitions: vec![message!(ReassignablePartition { replicas: Some(vec![1, 1]) })]
                    })]
                })
            }
            Api::ListPartitionReassignments => {
                send!(list_partition_reassignments_request::ListPartitionReassignmentsRequestData {})
            }
            Api::ElectLeaders => send!(elect_leaders_request::ElectLeadersRequestData {
                topic_partitions: Some(vec![message!(TopicPartitions { topic: name, partitions: vec![0] })])
            }),
            Api::DescribeLogDirs => {
                send!(describe_log_dirs_request::DescribeLogDirsRequestData { topics: None })
            }
            Api::AlterReplicaLogDirs => {
                send!(alter_replica_log_dirs_request::AlterReplicaLogDirsRequestData {
                    dirs: vec![message!(AlterReplicaLogDir {
                        topics: vec![message!(AlterReplicaLogDirTopic { name, partitions: vec![0] })]
                    })]
                })
            }
            Api::DescribeQuorum => send!(describe_quorum_request::DescribeQuorumRequestData {}),
            Api::ListConfigResources => {
                send!(list_config_resources_request::ListConfigResourcesRequestData {})
            }
            Api::ShareGroupHeartbeat => {
                return assert_eq!(share_heartbeat(self, OBJECT, topic).await, Err(Failure::Forbidden));
            }
            Api::ShareGroupDescribe => send!(share_group_describe_request::ShareGroupDescribeRequestData {
                group_ids: vec![group_id]
            }),
            Api::ShareFetch => send!(share_fetch_request::ShareFetchRequestData {
                group_id: Some(group_id),
                member_id: Some(name),
                max_records: 1,
                topics: vec![message!(FetchTopic { partitions: vec![Default::default()] })]
            }),
            Api::ShareAcknowledge => send!(share_acknowledge_request::ShareAcknowledgeRequestData {
                group_id: Some(group_id),
                member_id: Some(name)
            }),
            Api::DescribeShareGroupOffsets => {
                send!(describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestData {
                    groups: vec![message!(DescribeShareGroupOffsetsRequestGroup { group_id })]
                })
            }
            Api::AlterShareGroupOffsets => {
                send!(alter_share_group_offsets_request::AlterShareGroupOffsetsRequestData {
                    group_id,
                    topics: vec![message!(AlterShareGroupOffsetsRequestTopic {
                        topic_name: name,
                        partitions: vec![Default::default()]
                    })]
                })
            }
            Api::DeleteShareGroupOffsets => {
                send!(delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestData {
                    group_id,
                    topics: vec![message!(DeleteShareGroupOffsetsRequestTopic { topic_name: name })]
                })
            }
            Api::ListTransactions => send!(list_transactions_request::ListTransactionsRequestData {}),
        };
        // The broker closes the connection after a request that it cannot decode.
        assert_eq!(response.err(), None, "{api:?}");
    }
}
