//! Encodes and decodes Kafka's protocol: frames, the requests that the broker supports, and record batches.

pub use magnetar_proto_kafka::{Code, ProtocolError, Text, Uuid, id_of, text, uuid};

pub use crate::frozen::kafka::Api;

/// Reads, verifies and builds Kafka record batches in format version (magic) 2.
pub mod batch {
    pub use magnetar_proto_kafka::batch::{
        BatchError, Codec, HEADER_BYTES, Header, Sequence, build, record_count, retain, verify,
        verify_checksum, with_append_time, with_max_timestamp,
    };
}

/// Encodes a Fetch response as slices for a vectored write, so that large stored batches are not copied.
pub mod fetch {
    pub use magnetar_proto_kafka::fetch::Partition;

    pub use crate::frozen::kafka::answer;
}

/// Decodes Kafka request headers and encodes response frames.
pub mod frame {
    pub use magnetar_proto_kafka::frame::LENGTH_BYTES;

    pub use crate::frozen::kafka::{Header, RequestError};
}

/// The message types that are generated from Kafka's schemas.
pub mod messages {
    pub use magnetar_proto_kafka::messages::{
        alter_configs_request, alter_configs_response, api_versions_response,
        consumer_group_describe_request, consumer_group_describe_response, consumer_group_heartbeat_request,
        consumer_group_heartbeat_response, create_partitions_request, create_partitions_response,
        create_topics_request, create_topics_response, delete_groups_request, delete_groups_response,
        delete_records_request, delete_records_response, delete_topics_request, delete_topics_response,
        describe_cluster_request, describe_cluster_response, describe_configs_request,
        describe_configs_response, describe_groups_request, describe_groups_response, fetch_request,
        find_coordinator_request, find_coordinator_response, heartbeat_request, heartbeat_response,
        incremental_alter_configs_request, incremental_alter_configs_response, init_producer_id_request,
        init_producer_id_response, join_group_request, join_group_response, leave_group_request,
        leave_group_response, list_groups_request, list_groups_response, list_offsets_request,
        list_offsets_response, metadata_request, metadata_response, offset_commit_request,
        offset_commit_response, offset_delete_request, offset_delete_response, offset_fetch_request,
        offset_fetch_response, produce_response, sasl_authenticate_request, sasl_authenticate_response,
        sasl_handshake_request, sasl_handshake_response, sync_group_request, sync_group_response,
    };
}

/// The codecs for Kafka's integers, strings and byte arrays, for stored records that use Kafka's encoding.
pub mod primitives {
    pub use magnetar_proto_kafka::primitives::{
        read_bytes, read_i16, read_i32, read_i64, read_nullable_string, read_string, write_bytes,
        write_nullable_string, write_string,
    };
}

/// Decodes Produce requests without copying their batches.
pub mod produce {
    pub use magnetar_proto_kafka::produce::{Partition, Produce, first_topic};

    pub use crate::frozen::kafka::read;
}

/// Reads and writes the records of a decompressed batch.
pub mod record {
    pub use magnetar_proto_kafka::record::{Record, read, read_stored, verified_max_timestamp, verify};
}
