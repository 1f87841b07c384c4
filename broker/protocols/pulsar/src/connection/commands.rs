//! Routes each command to its handler, and identifies the commands that a client must not send.

use magnetar_proto_pulsar::{Command, api};

use super::context::Context;
use crate::messaging::creating::CreateRequest;
use crate::transactions::{TransactionRequest, WatchRequest};

use crate::wire::error::PulsarError;

/// The way in which the connection's reader handles a command.
pub(crate) enum Route {
    /// The CONNECT command that opens the connection.
    Handshake(Box<api::CommandConnect>),
    /// An AUTH_RESPONSE with renewed credentials.
    Renewal(api::CommandAuthResponse),
    /// A PING, which the reader answers immediately.
    Ping,
    /// A PONG, which only shows that the client is alive.
    Pong,
    /// A SEND, which must acquire a share of the publish budget.
    Publish(api::CommandSend),
    /// A command that is passed directly to a consumer's topic, without a task and without waiting for a
    /// result.
    Consumer(ConsumerCommand),
    /// A request that runs in its own task, concurrently with the reader.
    Request(Request),
    /// The start or the end of a watch of the transaction coordinators, which every authenticated role may have.
    CoordinatorWatch(WatchRequest),
    /// A command that this broker does not support. The client receives the error.
    Unsupported { request_id: u64, error: PulsarError },
    /// A command that no client may send. The connection is closed.
    Violation,
}

pub(crate) enum ConsumerCommand {
    Flow(api::CommandFlow),
    Ack(api::CommandAck),
    Redeliver(api::CommandRedeliverUnacknowledgedMessages),
}

pub(crate) enum Request {
    Producer(Box<api::CommandProducer>),
    CloseProducer(api::CommandCloseProducer),
    Subscribe(Box<api::CommandSubscribe>),
    CloseConsumer(api::CommandCloseConsumer),
    Unsubscribe(api::CommandUnsubscribe),
    Seek(api::CommandSeek),
    GetLastMessageId(api::CommandGetLastMessageId),
    ConsumerStats(api::CommandConsumerStats),
    PartitionMetadata(Box<api::CommandPartitionedTopicMetadata>),
    Lookup(Box<api::CommandLookupTopic>),
    GetTopicsOfNamespace(api::CommandGetTopicsOfNamespace),
    GetSchema(api::CommandGetSchema),
    GetOrCreateSchema(Box<api::CommandGetOrCreateSchema>),
    WatchTopicList(api::CommandWatchTopicList),
    WatchTopicListClose(api::CommandWatchTopicListClose),
    ScalableTopicLookup(api::CommandScalableTopicLookup),
    ScalableTopicClose(api::CommandScalableTopicClose),
    ScalableTopicSubscribe(Box<api::CommandScalableTopicSubscribe>),
    ScalableTopicUnsubscribe(api::CommandScalableTopicUnsubscribe),
    WatchScalableTopics(api::CommandWatchScalableTopics),
    WatchScalableTopicsClose(api::CommandWatchScalableTopicsClose),
    Transaction(TransactionRequest),
    /// An ACK that is part of a transaction.
    TransactionalAck(api::CommandAck),
}

/// Classifies a command. The match is exhaustive, so that a new command cannot be forgotten.
pub(crate) fn route(command: Command) -> Route {
    match command {
        Command::Connect(command) => Route::Handshake(command),
        Command::AuthResponse(command) => Route::Renewal(command),
        Command::Ping(_) => Route::Ping,
        Command::Pong(_) => Route::Pong,
        Command::Send(command) => Route::Publish(command),
        Command::Flow(command) => Route::Consumer(ConsumerCommand::Flow(command)),
        Command::Ack(command) if command.txnid_most_bits.is_some() && command.txnid_least_bits.is_some() => {
            Route::Request(Request::TransactionalAck(command))
        }
        Command::Ack(command) => Route::Consumer(ConsumerCommand::Ack(command)),
        Command::RedeliverUnacknowledgedMessages(command) => {
            Route::Consumer(ConsumerCommand::Redeliver(command))
        }
        Command::Producer(command) => Route::Request(Request::Producer(command)),
        Command::CloseProducer(command) => Route::Request(Request::CloseProducer(command)),
        Command::Subscribe(command) => Route::Request(Request::Subscribe(command)),
        Command::CloseConsumer(command) => Route::Request(Request::CloseConsumer(command)),
        Command::Unsubscribe(command) => Route::Request(Request::Unsubscribe(command)),
        Command::Seek(command) => Route::Request(Request::Seek(command)),
        Command::GetLastMessageId(command) => Route::Request(Request::GetLastMessageId(command)),
        Command::ConsumerStats(command) => Route::Request(Request::ConsumerStats(command)),
        Command::PartitionMetadata(command) => Route::Request(Request::PartitionMetadata(command)),
        Command::LookupTopic(command) => Route::Request(Request::Lookup(command)),
        Command::GetTopicsOfNamespace(command) => Route::Request(Request::GetTopicsOfNamespace(command)),
        Command::GetSchema(command) => Route::Request(Request::GetSchema(command)),
        Command::GetOrCreateSchema(command) => Route::Request(Request::GetOrCreateSchema(command)),
        Command::TcClientConnectRequest(command) => to_coordinator(TransactionRequest::Connect(command)),
        Command::NewTxn(command) => to_coordinator(TransactionRequest::Begin(command)),
        Command::AddPartitionToTxn(command) => to_coordinator(TransactionRequest::AddPartitions(command)),
        Command::AddSubscriptionToTxn(command) => {
            to_coordinator(TransactionRequest::AddSubscriptions(command))
        }
        Command::EndTxn(command) => to_coordinator(TransactionRequest::End(command)),
        Command::EndTxnOnPartition(command) => only_for_coordinators(command.request_id),
        Command::EndTxnOnSubscription(command) => only_for_coordinators(command.request_id),
        Command::WatchTopicList(command) => Route::Request(Request::WatchTopicList(command)),
        Command::WatchTopicListClose(command) => Route::Request(Request::WatchTopicListClose(command)),
        Command::ScalableTopicLookup(command) => Route::Request(Request::ScalableTopicLookup(command)),
        Command::ScalableTopicClose(command) => Route::Request(Request::ScalableTopicClose(command)),
        Command::ScalableTopicSubscribe(command) => {
            Route::Request(Request::ScalableTopicSubscribe(Box::new(command)))
        }
        Command::ScalableTopicUnsubscribe(command) => {
            Route::Request(Request::ScalableTopicUnsubscribe(command))
        }
        Command::WatchScalableTopics(command) => Route::Request(Request::WatchScalableTopics(command)),
        Command::WatchScalableTopicsClose(command) => {
            Route::Request(Request::WatchScalableTopicsClose(command))
        }
        Command::WatchTcAssignments(command) => Route::CoordinatorWatch(WatchRequest::Open(command.watch_id)),
        Command::WatchTcAssignmentsClose(command) => {
            Route::CoordinatorWatch(WatchRequest::Close(command.watch_id))
        }
        // Only a broker sends these responses and notifications.
        Command::Connected(_)
        | Command::SendReceipt(_)
        | Command::SendError(_)
        | Command::Message(_)
        | Command::Success(_)
        | Command::Error(_)
        | Command::ProducerSuccess(_)
        | Command::PartitionMetadataResponse(_)
        | Command::LookupTopicResponse(_)
        | Command::ConsumerStatsResponse(_)
        | Command::ReachedEndOfTopic(_)
        | Command::GetLastMessageIdResponse(_)
        | Command::ActiveConsumerChange(_)
        | Command::GetTopicsOfNamespaceResponse(_)
        | Command::GetSchemaResponse(_)
        | Command::AuthChallenge(_)
        | Command::AckResponse(_)
        | Command::GetOrCreateSchemaResponse(_)
        | Command::NewTxnResponse(_)
        | Command::AddPartitionToTxnResponse(_)
        | Command::AddSubscriptionToTxnResponse(_)
        | Command::EndTxnResponse(_)
        | Command::EndTxnOnPartitionResponse(_)
        | Command::EndTxnOnSubscriptionResponse(_)
        | Command::TcClientConnectResponse(_)
        | Command::WatchTopicListSuccess(_)
        | Command::WatchTopicUpdate(_)
        | Command::TopicMigrated(_)
        | Command::ScalableTopicUpdate(_)
        | Command::ScalableTopicSubscribeResponse(_)
        | Command::ScalableTopicAssignmentUpdate(_)
        | Command::WatchTcAssignmentsUpdate(_)
        | Command::WatchScalableTopicsUpdate(_) => Route::Violation,
    }
}

fn to_coordinator(request: TransactionRequest) -> Route {
    Route::Request(Request::Transaction(request))
}

fn only_for_coordinators(request_id: u64) -> Route {
    let error = PulsarError::not_allowed(
        "only a transaction's coordinator ends it in a topic; send END_TXN to the coordinator",
    );
    Route::Unsupported { request_id, error }
}

impl Context {
    pub(crate) fn on_request(&self, request_permit: super::context::RequestPermit, request: Request) {
        match request {
            Request::Producer(command) => self.on_create(request_permit, CreateRequest::Producer(command)),
            Request::CloseProducer(command) => self.on_close_producer(request_permit, command),
            Request::Subscribe(command) => self.on_create(request_permit, CreateRequest::Consumer(command)),
            Request::CloseConsumer(command) => self.on_close_consumer(request_permit, command),
            Request::Unsubscribe(command) => self.on_unsubscribe(request_permit, command),
            Request::Seek(command) => self.on_seek(request_permit, command),
            Request::GetLastMessageId(command) => self.on_get_last_message_id(request_permit, command),
            Request::ConsumerStats(command) => self.on_consumer_stats(request_permit, command),
            Request::PartitionMetadata(command) => self.on_partition_metadata(request_permit, *command),
            Request::Lookup(command) => self.on_lookup(request_permit, *command),
            Request::GetTopicsOfNamespace(command) => {
                self.on_get_topics_of_namespace(request_permit, command)
            }
            Request::GetSchema(command) => self.on_get_schema(request_permit, command),
            Request::GetOrCreateSchema(command) => self.on_get_or_create_schema(request_permit, *command),
            Request::WatchTopicList(command) => self.on_watch_topic_list(request_permit, command),
            Request::WatchTopicListClose(command) => self.on_watch_topic_list_close(&command),
            Request::ScalableTopicLookup(command) => self.on_scalable_topic_lookup(request_permit, command),
            Request::ScalableTopicClose(command) => self.layouts.stop(command.session_id),
            Request::ScalableTopicSubscribe(command) => {
                self.on_scalable_topic_subscribe(request_permit, *command)
            }
            Request::ScalableTopicUnsubscribe(command) => self.on_scalable_topic_unsubscribe(&command),
            Request::WatchScalableTopics(command) => self.on_watch_scalable_topics(request_permit, command),
            Request::WatchScalableTopicsClose(command) => self.scalable_watchers.stop(command.watch_id),
            Request::Transaction(request) => self.on_transaction_request(request_permit, request),
            Request::TransactionalAck(command) => self.on_transactional_ack(request_permit, command),
        }
    }

    /// Passes a FLOW, ACK or REDELIVER command to the consumer's topic, and returns that topic if the command
    /// was passed on.
    pub(crate) fn on_consumer_command(
        &self,
        command: ConsumerCommand,
    ) -> Option<magnetar_broker_topic::Handle> {
        match command {
            ConsumerCommand::Flow(command) => self.on_flow(command),
            ConsumerCommand::Ack(command) => self.on_ack(command),
            ConsumerCommand::Redeliver(command) => self.on_redeliver(command),
        }
    }
}
