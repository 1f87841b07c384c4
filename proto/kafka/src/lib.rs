//! Encodes and decodes Kafka's protocol: its frames, and the requests that the broker supports.
//!
//! The broker uses this crate, which is the only one that depends on `kacrab_protocol`. Produce requests and
//! Fetch are on the hot paths and have hand-written codecs here; all other messages use the generated
//! ones. This crate must never track session state.

mod api;
pub mod client;
pub mod fetch;
pub mod fetched;
pub mod frame;
pub mod list_offsets;
pub mod produce;

pub use api::Api;
pub use kacrab_protocol::generated::ErrorCode as Code;
pub use kacrab_protocol::{KafkaString as Text, KafkaUuid as Uuid, ProtocolError};
pub use magnetar_proto_kafka_batch::{batch, record};

/// The message types that are generated from Kafka's schemas. Each has `read` and `write` methods. A field
/// that does not exist in the version being written must keep its default value.
pub mod messages {
    pub use kacrab_protocol::generated::{
        add_offsets_to_txn_request, add_offsets_to_txn_response, add_partitions_to_txn_request,
        add_partitions_to_txn_response, alter_client_quotas_request, alter_client_quotas_response,
        alter_configs_request, alter_configs_response, alter_partition_reassignments_request,
        alter_partition_reassignments_response, alter_replica_log_dirs_request,
        alter_replica_log_dirs_response, alter_share_group_offsets_request,
        alter_share_group_offsets_response, alter_user_scram_credentials_request,
        alter_user_scram_credentials_response, api_versions_response, consumer_group_describe_request,
        consumer_group_describe_response, consumer_group_heartbeat_request,
        consumer_group_heartbeat_response, create_acls_request, create_acls_response,
        create_partitions_request, create_partitions_response, create_topics_request, create_topics_response,
        delete_acls_request, delete_acls_response, delete_groups_request, delete_groups_response,
        delete_records_request, delete_records_response, delete_share_group_offsets_request,
        delete_share_group_offsets_response, delete_topics_request, delete_topics_response,
        describe_acls_request, describe_acls_response, describe_client_quotas_request,
        describe_client_quotas_response, describe_cluster_request, describe_cluster_response,
        describe_configs_request, describe_configs_response, describe_groups_request,
        describe_groups_response, describe_log_dirs_request, describe_log_dirs_response,
        describe_producers_request, describe_producers_response, describe_quorum_request,
        describe_quorum_response, describe_share_group_offsets_request,
        describe_share_group_offsets_response, describe_topic_partitions_request,
        describe_topic_partitions_response, describe_transactions_request, describe_transactions_response,
        describe_user_scram_credentials_request, describe_user_scram_credentials_response,
        elect_leaders_request, elect_leaders_response, end_txn_request, end_txn_response, fetch_request,
        find_coordinator_request, find_coordinator_response, heartbeat_request, heartbeat_response,
        incremental_alter_configs_request, incremental_alter_configs_response, init_producer_id_request,
        init_producer_id_response, join_group_request, join_group_response, leave_group_request,
        leave_group_response, list_config_resources_request, list_config_resources_response,
        list_groups_request, list_groups_response, list_offsets_request, list_offsets_response,
        list_partition_reassignments_request, list_partition_reassignments_response,
        list_transactions_request, list_transactions_response, metadata_request, metadata_response,
        offset_commit_request, offset_commit_response, offset_delete_request, offset_delete_response,
        offset_fetch_request, offset_fetch_response, produce_response, sasl_authenticate_request,
        sasl_authenticate_response, sasl_handshake_request, sasl_handshake_response,
        share_acknowledge_request, share_acknowledge_response, share_fetch_request, share_fetch_response,
        share_group_describe_request, share_group_describe_response, share_group_heartbeat_request,
        share_group_heartbeat_response, sync_group_request, sync_group_response, txn_offset_commit_request,
        txn_offset_commit_response, write_txn_markers_request, write_txn_markers_response,
    };
}

/// The codecs for Kafka's integers, strings and byte arrays, for stored records that use Kafka's encoding.
pub mod primitives {
    pub use kacrab_protocol::{
        read_bytes, read_i16, read_i32, read_i64, read_nullable_string, read_string, write_bytes,
        write_nullable_string, write_string,
    };
}

/// Converts a string to the Kafka protocol's string type.
pub fn text(value: impl Into<String>) -> Text {
    value.into().into()
}

/// Converts a topic id to the Kafka protocol's UUID type.
pub fn uuid(id: u128) -> Uuid {
    uuid::Uuid::from_u128(id).into()
}

/// Converts a Kafka UUID to a topic id. This is the inverse of [`uuid()`].
pub fn id_of(id: Uuid) -> u128 {
    uuid::Uuid::from(id).as_u128()
}
