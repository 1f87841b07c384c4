//! Checks Kafka's request headers, requests, batches and records.
//!
//! The broker decodes only complete frames, with one exception: it reads the first topic from the beginning of
//! a large Produce request.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_broker_message::{Entry, Expansion, Format, conversion};
use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_kafka::batch::{self, Codec, HEADER_BYTES};
use magnetar_proto_kafka::frame::Header;
use magnetar_proto_kafka::messages::*;
use magnetar_proto_kafka::record::{self, Record};
use magnetar_proto_kafka::{Api, fetch, produce};

use crate::entries;
use crate::memory::{self, Meter};

/// The input is a frame without its length prefix.
pub(crate) const REQUEST: u8 = 0;
/// The input is a record batch, whose length and checksum the check corrects.
pub(crate) const BATCH: u8 = 1;

/// The broker's limit for the partitions of a request.
const PARTITIONS_MAX: usize = 10_000;

const LENGTH_AT: usize = 8;
const LEADER_EPOCH_AT: usize = 12;
const CHECKSUM_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;

pub(crate) fn check(input: &[u8], meter: &mut Meter) -> bool {
    match input {
        [REQUEST, frame @ ..] => check_request(Bytes::copy_from_slice(frame), meter),
        [BATCH, batch @ ..] if batch.len() >= HEADER_BYTES => check_batch(&sealed(batch), meter),
        _ => false,
    }
}

fn check_request(mut frame: Bytes, meter: &mut Meter) -> bool {
    let Ok(header) = meter.measure(frame.len(), || Header::read(&mut frame)) else { return false };
    check_body(header.api, header.version, &mut frame, meter)
}

/// Checks the body of a request. A generated decoder advances `body` past the bytes that it has read.
pub(crate) fn check_body(api: Api, version: i16, body: &mut Bytes, meter: &mut Meter) -> bool {
    /// The match has no wildcard, so a new API does not compile until it has a row.
    macro_rules! check {
        ($($api:ident: $type:ty;)*) => {
            match api {
                Api::Produce => check_produce(body, version, meter),
                // The broker ignores the body of this request.
                Api::ApiVersions => true,
                $(Api::$api => {
                    let Ok(request) = meter.measure(body.len(), || <$type>::read(body, version)) else {
                        return false;
                    };
                    let mut out = BytesMut::new();
                    request.write(&mut out, version).expect("a decoded request can be encoded");
                    let again = <$type>::read(&mut out.freeze(), version).ok();
                    assert_eq!(again, Some(request), "a round trip changed a request");
                    true
                })*
            }
        };
    }
    if api == Api::Fetch {
        // The broker uses this decoder. The generated one finds the end of the body.
        _ = meter.measure(body.len(), || fetch::read(body.clone(), version, PARTITIONS_MAX));
    }
    check! {
        Fetch: fetch_request::FetchRequestData;
        SaslHandshake: sasl_handshake_request::SaslHandshakeRequestData;
        SaslAuthenticate: sasl_authenticate_request::SaslAuthenticateRequestData;
        Metadata: metadata_request::MetadataRequestData;
        DescribeCluster: describe_cluster_request::DescribeClusterRequestData;
        InitProducerId: init_producer_id_request::InitProducerIdRequestData;
        ListOffsets: list_offsets_request::ListOffsetsRequestData;
        DeleteRecords: delete_records_request::DeleteRecordsRequestData;
        CreateTopics: create_topics_request::CreateTopicsRequestData;
        DeleteTopics: delete_topics_request::DeleteTopicsRequestData;
        CreatePartitions: create_partitions_request::CreatePartitionsRequestData;
        DescribeConfigs: describe_configs_request::DescribeConfigsRequestData;
        AlterConfigs: alter_configs_request::AlterConfigsRequestData;
        IncrementalAlterConfigs: incremental_alter_configs_request::IncrementalAlterConfigsRequestData;
        FindCoordinator: find_coordinator_request::FindCoordinatorRequestData;
        JoinGroup: join_group_request::JoinGroupRequestData;
        SyncGroup: sync_group_request::SyncGroupRequestData;
        Heartbeat: heartbeat_request::HeartbeatRequestData;
        LeaveGroup: leave_group_request::LeaveGroupRequestData;
        DescribeGroups: describe_groups_request::DescribeGroupsRequestData;
        ListGroups: list_groups_request::ListGroupsRequestData;
        DeleteGroups: delete_groups_request::DeleteGroupsRequestData;
        OffsetCommit: offset_commit_request::OffsetCommitRequestData;
        OffsetFetch: offset_fetch_request::OffsetFetchRequestData;
        OffsetDelete: offset_delete_request::OffsetDeleteRequestData;
        ConsumerGroupHeartbeat: consumer_group_heartbeat_request::ConsumerGroupHeartbeatRequestData;
        ConsumerGroupDescribe: consumer_group_describe_request::ConsumerGroupDescribeRequestData;
        AddPartitionsToTxn: add_partitions_to_txn_request::AddPartitionsToTxnRequestData;
        AddOffsetsToTxn: add_offsets_to_txn_request::AddOffsetsToTxnRequestData;
        EndTxn: end_txn_request::EndTxnRequestData;
        TxnOffsetCommit: txn_offset_commit_request::TxnOffsetCommitRequestData;
        WriteTxnMarkers: write_txn_markers_request::WriteTxnMarkersRequestData;
        DescribeProducers: describe_producers_request::DescribeProducersRequestData;
        DescribeTransactions: describe_transactions_request::DescribeTransactionsRequestData;
        ListTransactions: list_transactions_request::ListTransactionsRequestData;
        AlterReplicaLogDirs: alter_replica_log_dirs_request::AlterReplicaLogDirsRequestData;
        DescribeLogDirs: describe_log_dirs_request::DescribeLogDirsRequestData;
        ElectLeaders: elect_leaders_request::ElectLeadersRequestData;
        AlterPartitionReassignments: alter_partition_reassignments_request::AlterPartitionReassignmentsRequestData;
        ListPartitionReassignments: list_partition_reassignments_request::ListPartitionReassignmentsRequestData;
        DescribeQuorum: describe_quorum_request::DescribeQuorumRequestData;
        ListConfigResources: list_config_resources_request::ListConfigResourcesRequestData;
        DescribeTopicPartitions: describe_topic_partitions_request::DescribeTopicPartitionsRequestData;
        ShareGroupHeartbeat: share_group_heartbeat_request::ShareGroupHeartbeatRequestData;
        ShareGroupDescribe: share_group_describe_request::ShareGroupDescribeRequestData;
        ShareFetch: share_fetch_request::ShareFetchRequestData;
        ShareAcknowledge: share_acknowledge_request::ShareAcknowledgeRequestData;
        DescribeShareGroupOffsets: describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestData;
        AlterShareGroupOffsets: alter_share_group_offsets_request::AlterShareGroupOffsetsRequestData;
        DeleteShareGroupOffsets: delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestData;
        DescribeAcls: describe_acls_request::DescribeAclsRequestData;
        CreateAcls: create_acls_request::CreateAclsRequestData;
        DeleteAcls: delete_acls_request::DeleteAclsRequestData;
        DescribeClientQuotas: describe_client_quotas_request::DescribeClientQuotasRequestData;
        AlterClientQuotas: alter_client_quotas_request::AlterClientQuotasRequestData;
        DescribeUserScramCredentials: describe_user_scram_credentials_request::DescribeUserScramCredentialsRequestData;
        AlterUserScramCredentials: alter_user_scram_credentials_request::AlterUserScramCredentialsRequestData;
    }
}

fn check_produce(body: &Bytes, version: i16, meter: &mut Meter) -> bool {
    meter.measure(body.len(), || produce::transactional_id(body, version));
    let first_topic = meter.measure(body.len(), || produce::first_topic(body.clone(), version));
    for length in 0..body.len().min(64) {
        let early = produce::first_topic(body.slice(..length), version);
        assert!(early.is_none() || early == first_topic, "the first topic depends on how much has arrived");
    }
    let Ok(request) = meter.measure(body.len(), || produce::read(body.clone(), version, PARTITIONS_MAX))
    else {
        return false;
    };
    assert!(first_topic.is_some() || request.partitions.is_empty(), "the first topic was not found");
    let mut is_accepted = true;
    for partition in &request.partitions {
        is_accepted &= check_batch(&partition.batch, meter);
    }
    is_accepted
}

/// Returns the batch with the length and the checksum that match its content.
fn sealed(batch: &[u8]) -> Bytes {
    let mut out = BytesMut::from(batch);
    (&mut out[LENGTH_AT..]).put_u32((batch.len() - LEADER_EPOCH_AT) as u32);
    (&mut out[CHECKSUM_AT..]).put_u32(crc32c(&batch[ATTRIBUTES_AT..]));
    out.freeze()
}

/// Follows a batch from a Produce request to the consumers of both formats.
fn check_batch(batch: &Bytes, meter: &mut Meter) -> bool {
    let Ok(header) = meter.measure(batch.len(), || batch::verify_checksum(batch)) else { return false };
    if header.codec == Codec::None {
        check_records(&header, batch, meter);
    }
    let bytes_max = entries::memory_bytes_max(batch.len(), header.codec == Codec::Lz4);
    let admit = |needs_keys| {
        let mut expansion = Expansion::new(entries::EXPANSION_BYTES);
        memory::within(bytes_max, || {
            conversion::check_records(&header, batch.clone(), needs_keys, &mut expansion)
        })
    };
    let has_keys = admit(true).is_ok();
    let Ok(stored) = admit(false) else {
        assert!(!has_keys, "only a compacted topic accepts the batch");
        return false;
    };
    let header = batch::verify_checksum(&stored).expect("a corrected batch is valid");
    let summary = conversion::summary(&header, 1).into();
    let entry = Entry { format: Format::Kafka, ..Entry::new(entries::POSITION, stored, summary) };
    entries::check(&entry, bytes_max)
}

/// Checks the records of an uncompressed batch.
fn check_records(header: &batch::Header, batch: &Bytes, meter: &mut Meter) {
    let is_valid = meter.measure(batch.len(), || batch::verify(batch)).is_ok();
    let records = meter.measure(batch.len(), || records_of(header, batch));
    if !is_valid {
        return;
    }
    let records = records.expect("the records of a verified batch can be read");
    let rebuilt = batch::build(&records, header.count - 1);
    let rebuilt_header = batch::verify(&rebuilt).expect("a built batch is valid");
    assert_eq!(records_of(&rebuilt_header, &rebuilt), Some(records), "a round trip changed the records");
}

fn records_of(header: &batch::Header, batch: &Bytes) -> Option<Vec<Record>> {
    record::read(header, batch.slice(HEADER_BYTES..)).map(Result::ok).collect()
}
