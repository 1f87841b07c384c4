//! Defines a command as the body of a `BaseCommand`. The command's type number is derived from the variant,
//! so the two cannot disagree.

use super::api;
use api::base_command::{Body, Type};

/// A command of the Pulsar protocol, with one variant per command type.
pub type Command = Body;

/// Maps each variant of [`Command`] to its protobuf message and its type number. Large, rare messages are
/// marked `boxed`.
macro_rules! commands {
    ($($variant:ident($message:ident $($boxed:ident)?) = $kind:ident,)*) => {
        /// Returns the `BaseCommand` type that corresponds to the command.
        pub fn kind(command: &Command) -> Type {
            match command {
                $(Body::$variant(_) => Type::$kind,)*
            }
        }

        $(commands!(@from $variant $message $($boxed)?);)*
    };
    (@from $variant:ident $message:ident) => {
        impl From<api::$message> for Command {
            fn from(message: api::$message) -> Self {
                Body::$variant(message)
            }
        }
    };
    (@from $variant:ident $message:ident boxed) => {
        impl From<api::$message> for Command {
            fn from(message: api::$message) -> Self {
                Body::$variant(Box::new(message))
            }
        }
    };
}

commands! {
    Connect(CommandConnect boxed) = Connect,
    Connected(CommandConnected) = Connected,
    Subscribe(CommandSubscribe boxed) = Subscribe,
    Producer(CommandProducer boxed) = Producer,
    Send(CommandSend) = Send,
    SendReceipt(CommandSendReceipt) = SendReceipt,
    SendError(CommandSendError) = SendError,
    Message(CommandMessage) = Message,
    Ack(CommandAck) = Ack,
    Flow(CommandFlow) = Flow,
    Unsubscribe(CommandUnsubscribe) = Unsubscribe,
    Success(CommandSuccess) = Success,
    Error(CommandError) = Error,
    CloseProducer(CommandCloseProducer) = CloseProducer,
    CloseConsumer(CommandCloseConsumer) = CloseConsumer,
    ProducerSuccess(CommandProducerSuccess) = ProducerSuccess,
    Ping(CommandPing) = Ping,
    Pong(CommandPong) = Pong,
    RedeliverUnacknowledgedMessages(CommandRedeliverUnacknowledgedMessages) = RedeliverUnacknowledgedMessages,
    PartitionMetadata(CommandPartitionedTopicMetadata boxed) = PartitionedMetadata,
    PartitionMetadataResponse(CommandPartitionedTopicMetadataResponse) = PartitionedMetadataResponse,
    LookupTopic(CommandLookupTopic boxed) = Lookup,
    LookupTopicResponse(CommandLookupTopicResponse) = LookupResponse,
    ConsumerStats(CommandConsumerStats) = ConsumerStats,
    ConsumerStatsResponse(CommandConsumerStatsResponse boxed) = ConsumerStatsResponse,
    ReachedEndOfTopic(CommandReachedEndOfTopic) = ReachedEndOfTopic,
    Seek(CommandSeek) = Seek,
    GetLastMessageId(CommandGetLastMessageId) = GetLastMessageId,
    GetLastMessageIdResponse(CommandGetLastMessageIdResponse boxed) = GetLastMessageIdResponse,
    ActiveConsumerChange(CommandActiveConsumerChange) = ActiveConsumerChange,
    GetTopicsOfNamespace(CommandGetTopicsOfNamespace) = GetTopicsOfNamespace,
    GetTopicsOfNamespaceResponse(CommandGetTopicsOfNamespaceResponse) = GetTopicsOfNamespaceResponse,
    GetSchema(CommandGetSchema) = GetSchema,
    GetSchemaResponse(CommandGetSchemaResponse boxed) = GetSchemaResponse,
    AuthChallenge(CommandAuthChallenge) = AuthChallenge,
    AuthResponse(CommandAuthResponse) = AuthResponse,
    AckResponse(CommandAckResponse) = AckResponse,
    GetOrCreateSchema(CommandGetOrCreateSchema boxed) = GetOrCreateSchema,
    GetOrCreateSchemaResponse(CommandGetOrCreateSchemaResponse) = GetOrCreateSchemaResponse,
    NewTxn(CommandNewTxn) = NewTxn,
    NewTxnResponse(CommandNewTxnResponse) = NewTxnResponse,
    AddPartitionToTxn(CommandAddPartitionToTxn) = AddPartitionToTxn,
    AddPartitionToTxnResponse(CommandAddPartitionToTxnResponse) = AddPartitionToTxnResponse,
    AddSubscriptionToTxn(CommandAddSubscriptionToTxn) = AddSubscriptionToTxn,
    AddSubscriptionToTxnResponse(CommandAddSubscriptionToTxnResponse) = AddSubscriptionToTxnResponse,
    EndTxn(CommandEndTxn) = EndTxn,
    EndTxnResponse(CommandEndTxnResponse) = EndTxnResponse,
    EndTxnOnPartition(CommandEndTxnOnPartition) = EndTxnOnPartition,
    EndTxnOnPartitionResponse(CommandEndTxnOnPartitionResponse) = EndTxnOnPartitionResponse,
    EndTxnOnSubscription(CommandEndTxnOnSubscription) = EndTxnOnSubscription,
    EndTxnOnSubscriptionResponse(CommandEndTxnOnSubscriptionResponse) = EndTxnOnSubscriptionResponse,
    TcClientConnectRequest(CommandTcClientConnectRequest) = TcClientConnectRequest,
    TcClientConnectResponse(CommandTcClientConnectResponse) = TcClientConnectResponse,
    WatchTopicList(CommandWatchTopicList) = WatchTopicList,
    WatchTopicListSuccess(CommandWatchTopicListSuccess) = WatchTopicListSuccess,
    WatchTopicUpdate(CommandWatchTopicUpdate) = WatchTopicUpdate,
    WatchTopicListClose(CommandWatchTopicListClose) = WatchTopicListClose,
    TopicMigrated(CommandTopicMigrated) = TopicMigrated,
    ScalableTopicLookup(CommandScalableTopicLookup) = ScalableTopicLookup,
    ScalableTopicUpdate(CommandScalableTopicUpdate boxed) = ScalableTopicUpdate,
    ScalableTopicClose(CommandScalableTopicClose) = ScalableTopicClose,
    ScalableTopicSubscribe(CommandScalableTopicSubscribe) = ScalableTopicSubscribe,
    ScalableTopicSubscribeResponse(CommandScalableTopicSubscribeResponse) = ScalableTopicSubscribeResponse,
    ScalableTopicAssignmentUpdate(CommandScalableTopicAssignmentUpdate) = ScalableTopicAssignmentUpdate,
    WatchScalableTopics(CommandWatchScalableTopics) = WatchScalableTopics,
    WatchScalableTopicsUpdate(CommandWatchScalableTopicsUpdate) = WatchScalableTopicsUpdate,
    WatchScalableTopicsClose(CommandWatchScalableTopicsClose) = WatchScalableTopicsClose,
    WatchTcAssignments(CommandWatchTcAssignments) = WatchTcAssignments,
    WatchTcAssignmentsUpdate(CommandWatchTcAssignmentsUpdate) = WatchTcAssignmentsUpdate,
    WatchTcAssignmentsClose(CommandWatchTcAssignmentsClose) = WatchTcAssignmentsClose,
    ScalableTopicUnsubscribe(CommandScalableTopicUnsubscribe) = ScalableTopicUnsubscribe,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every queue of outgoing commands stores this enum, so a message that makes it larger must be boxed
    /// (see build.rs).
    #[test]
    fn a_command_stays_small() {
        assert!(size_of::<Command>() <= 160, "Command has grown to {} bytes", size_of::<Command>());
    }
}
