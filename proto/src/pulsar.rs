//! Encodes and decodes Pulsar's binary protocol and storage formats: frames, commands, entries, message metadata and
//! batches.

pub use crate::frozen::pulsar::Command;

/// The protocol messages, generated from `schema/pulsar.proto`.
pub mod api {
    pub use magnetar_proto_pulsar::api::command_ack;
    pub use magnetar_proto_pulsar::api::command_get_topics_of_namespace;
    pub use magnetar_proto_pulsar::api::command_lookup_topic_response;
    pub use magnetar_proto_pulsar::api::command_partitioned_topic_metadata_response;
    pub use magnetar_proto_pulsar::api::command_subscribe;
    pub use magnetar_proto_pulsar::api::command_topic_migrated;
    pub use magnetar_proto_pulsar::api::schema;
    pub use magnetar_proto_pulsar::api::{
        AuthData, AuthMethod, BrokerEntryMetadata, CommandAck, CommandAckResponse,
        CommandActiveConsumerChange, CommandAddPartitionToTxn, CommandAddPartitionToTxnResponse,
        CommandAddSubscriptionToTxn, CommandAddSubscriptionToTxnResponse, CommandAuthChallenge,
        CommandAuthResponse, CommandCloseConsumer, CommandCloseProducer, CommandConnect, CommandConnected,
        CommandConsumerStats, CommandConsumerStatsResponse, CommandEndTxn, CommandEndTxnOnPartition,
        CommandEndTxnOnPartitionResponse, CommandEndTxnOnSubscription, CommandEndTxnOnSubscriptionResponse,
        CommandEndTxnResponse, CommandError, CommandFlow, CommandGetLastMessageId,
        CommandGetLastMessageIdResponse, CommandGetOrCreateSchema, CommandGetOrCreateSchemaResponse,
        CommandGetSchema, CommandGetSchemaResponse, CommandGetTopicsOfNamespace,
        CommandGetTopicsOfNamespaceResponse, CommandLookupTopic, CommandLookupTopicResponse, CommandMessage,
        CommandNewTxn, CommandNewTxnResponse, CommandPartitionedTopicMetadata,
        CommandPartitionedTopicMetadataResponse, CommandPing, CommandPong, CommandProducer,
        CommandProducerSuccess, CommandReachedEndOfTopic, CommandRedeliverUnacknowledgedMessages,
        CommandScalableTopicAssignmentUpdate, CommandScalableTopicClose, CommandScalableTopicLookup,
        CommandScalableTopicSubscribe, CommandScalableTopicSubscribeResponse,
        CommandScalableTopicUnsubscribe, CommandScalableTopicUpdate, CommandSeek, CommandSend,
        CommandSendError, CommandSendReceipt, CommandSubscribe, CommandSuccess,
        CommandTcClientConnectRequest, CommandTcClientConnectResponse, CommandTopicMigrated,
        CommandUnsubscribe, CommandWatchScalableTopics, CommandWatchScalableTopicsClose,
        CommandWatchScalableTopicsUpdate, CommandWatchTopicList, CommandWatchTopicListClose,
        CommandWatchTopicListSuccess, CommandWatchTopicUpdate, CompressionType, EncryptionKeys, FeatureFlags,
        IntRange, KeyLongValue, KeySharedMeta, KeySharedMode, KeyValue, MessageIdData, MessageMetadata,
        ProducerAccessMode, ProtocolVersion, ScalableAssignedSegment, ScalableConsumerAssignment,
        ScalableConsumerType, ScalableTopicDag, ScalableTopicsDiff, ScalableTopicsSnapshot, Schema,
        SegmentBrokerAddress, SegmentInfoProto, SegmentState, ServerError, SingleMessageMetadata,
        Subscription, TxnAction,
    };

    pub use crate::frozen::pulsar::BaseCommand;

    /// Provides the type and the body of a `BaseCommand`.
    pub mod base_command {

        pub use crate::frozen::pulsar::base_command::{Body, Type};
    }
}

/// Decodes the base64 in which clients send binary keys.
pub mod base64 {

    #[expect(deprecated, reason = "re-exports a deprecated item at its released path")]
    pub use crate::frozen::pulsar::decode;
}

/// Encodes and decodes Pulsar message batches.
pub mod batch {
    pub use magnetar_proto_pulsar::batch::{BatchError, Messages, decode, encode};
}

/// Defines a command as the body of a `BaseCommand`.
pub mod command {

    pub use crate::frozen::pulsar::Command;
}

/// Parses and builds the ledger entry for one SEND command.
pub mod entry {
    pub use magnetar_proto_pulsar::entry::{
        ChecksumMismatch, EntryError, MAGIC_BROKER_METADATA, MAGIC_CHECKSUM, Parts, build,
        headers_and_payload, split, verify_checksum,
    };

    #[expect(deprecated, reason = "re-exports a deprecated item at its released path")]
    pub use crate::frozen::pulsar::broker_metadata_prefix;
}

/// Encodes and decodes Pulsar frames.
pub mod frame {
    pub use magnetar_proto_pulsar::frame::{
        FRAME_PADDING, FrameError, FrameTooLarge, MAX_FRAME_SIZE, MAX_MESSAGE_SIZE,
    };

    #[expect(deprecated, reason = "re-exports a deprecated item at its released path")]
    pub use crate::frozen::pulsar::MAX_COMMAND_SIZE;

    pub use crate::frozen::pulsar::{Decoder, Frame, encode, encode_with_payload};
}

/// The records that managed ledgers and cursors persist, generated from `schema/managed_ledger.proto`.
pub mod managed_ledger {
    pub use magnetar_proto_pulsar::managed_ledger::managed_ledger_info;
    pub use magnetar_proto_pulsar::managed_ledger::{
        BatchedEntryDeletionIndexInfo, KeyValue, LongListMap, LongProperty, ManagedCursorInfo,
        ManagedLedgerInfo, MessageRange, NestedPositionInfo, OffloadContext, OffloadDriverMetadata,
        OffloadSegment, PositionInfo, StringProperty,
    };
}

/// Extracts the fields of `MessageMetadata` that a broker needs, in one pass and without copying.
pub mod message {
    pub use magnetar_proto_pulsar::message::{
        Chunk, MetadataError, Summary, decode_base64, summarize, summarize_entry,
    };
}

/// Encodes and decodes the stamp that the broker prepends to each entry of an indexed topic.
pub mod stamp {
    pub use magnetar_proto_pulsar::stamp::Stamp;
}
