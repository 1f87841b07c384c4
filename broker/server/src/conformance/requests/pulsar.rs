//! Builds a request for each of Pulsar's command types.

use magnetar_proto_pulsar::Command;
use magnetar_proto_pulsar::api::base_command::Type;
use magnetar_proto_pulsar::api::{self, TxnAction};
use prost::Message;
use prost::encoding::{WireType, encode_key};

use super::Requests;
use crate::conformance::belongings::OBJECT;
use crate::conformance::driver::{Driver, Failure, Transport, split_topic};
use crate::conformance::objects::pulsar::begin;
use crate::conformance::pulsar::Pulsar;
use crate::conformance::site::TestBroker;

/// Builds a command whose other fields have their default values.
macro_rules! command {
    ($type:ident { $($field:ident $(: $value:expr)?),* }) => {
        Command::from(api::$type { $($field $(: $value)?,)* ..Default::default() })
    };
}

/// Returns the command with default values in all its fields. Its field number in `BaseCommand` is that of its type.
fn with_defaults(kind: Type) -> Command {
    let mut encoded = Vec::new();
    encode_key(kind as u32, WireType::LengthDelimited, &mut encoded);
    encoded.push(0);
    let command = api::BaseCommand::decode(&encoded[..]).expect("a command").body.expect("a body");
    assert_eq!(magnetar_proto_pulsar::command::kind(&command), kind);
    command
}

impl Pulsar {
    /// Announces a participant in the client's own transaction, and commits it. Every role may do that, and the
    /// coordinator then turns to the participant.
    async fn commit_with(&mut self, announce: impl FnOnce(Option<u64>) -> Command) {
        let txnid_least_bits = begin(self).await.expect("a transaction");
        self.call(announce(txnid_least_bits)).await.expect("a response");
        let txn_action = Some(TxnAction::Commit.into());
        self.call(command!(CommandEndTxn { txnid_least_bits, txn_action })).await.expect("a response");
    }
}

impl Requests for Pulsar {
    type Type = Type;

    async fn types(_: &TestBroker) -> Vec<Type> {
        (0..i32::from(u16::MAX)).filter_map(|number| Type::try_from(number).ok()).collect()
    }

    async fn send_without_permission(&mut self, kind: &Type, name: &str) {
        let namespace = split_topic(name).0.to_owned();
        let topic = format!("persistent://{name}");
        let subscription = OBJECT.to_owned();
        let request = match kind {
            Type::Producer => {
                command!(CommandProducer { topic, initial_subscription_name: Some("new".into()) })
            }
            Type::Subscribe => command!(CommandSubscribe { topic, subscription }),
            Type::PartitionedMetadata => command!(CommandPartitionedTopicMetadata { topic }),
            Type::Lookup => command!(CommandLookupTopic { topic }),
            Type::GetSchema => command!(CommandGetSchema { topic }),
            Type::GetOrCreateSchema => command!(CommandGetOrCreateSchema { topic }),
            Type::GetTopicsOfNamespace => command!(CommandGetTopicsOfNamespace { namespace }),
            Type::WatchTopicList => {
                command!(CommandWatchTopicList { namespace, topics_pattern: ".*".into() })
            }
            Type::WatchScalableTopics => command!(CommandWatchScalableTopics { namespace }),
            Type::ScalableTopicLookup => {
                command!(CommandScalableTopicLookup {
                    topic: format!("topic://{name}"),
                    create_if_missing: Some(true)
                })
            }
            Type::ScalableTopicSubscribe => command!(CommandScalableTopicSubscribe {
                topic: format!("topic://{name}"),
                subscription,
                consumer_name: "c".into()
            }),
            Type::EndTxnOnPartition => command!(CommandEndTxnOnPartition { topic: Some(topic) }),
            Type::EndTxnOnSubscription => {
                command!(CommandEndTxnOnSubscription {
                    subscription: Some(api::Subscription { topic, subscription })
                })
            }
            Type::AddPartitionToTxn => {
                let partitions = vec![topic];
                return self
                    .commit_with(|txnid_least_bits| {
                        command!(CommandAddPartitionToTxn { txnid_least_bits, partitions })
                    })
                    .await;
            }
            Type::AddSubscriptionToTxn => {
                let subscription = vec![api::Subscription { topic, subscription }];
                return self
                    .commit_with(|txnid_least_bits| {
                        command!(CommandAddSubscriptionToTxn { txnid_least_bits, subscription })
                    })
                    .await;
            }
            Type::Send => {
                assert_eq!(self.open_producer(name).await, Err(Failure::Forbidden));
                let request = self.encode_publish(name, "intrusion");
                self.wire().send(&request);
                return assert_ne!(self.receipt().await, Ok(()));
            }
            // These commands name no object, and have a response.
            Type::NewTxn | Type::EndTxn | Type::TcClientConnectRequest | Type::WatchTcAssignments => {
                with_defaults(*kind)
            }
            // These commands name only what the connection has opened, or only a broker may send them.
            Type::Connect
            | Type::AuthResponse
            | Type::Ping
            | Type::Pong
            | Type::Ack
            | Type::Flow
            | Type::Unsubscribe
            | Type::CloseProducer
            | Type::CloseConsumer
            | Type::RedeliverUnacknowledgedMessages
            | Type::ConsumerStats
            | Type::Seek
            | Type::GetLastMessageId
            | Type::WatchTopicListClose
            | Type::ScalableTopicClose
            | Type::ScalableTopicUnsubscribe
            | Type::WatchScalableTopicsClose
            | Type::WatchTcAssignmentsClose
            | Type::Connected
            | Type::SendReceipt
            | Type::SendError
            | Type::Message
            | Type::Success
            | Type::Error
            | Type::ProducerSuccess
            | Type::PartitionedMetadataResponse
            | Type::LookupResponse
            | Type::ConsumerStatsResponse
            | Type::ReachedEndOfTopic
            | Type::GetLastMessageIdResponse
            | Type::ActiveConsumerChange
            | Type::GetTopicsOfNamespaceResponse
            | Type::GetSchemaResponse
            | Type::AuthChallenge
            | Type::AckResponse
            | Type::GetOrCreateSchemaResponse
            | Type::NewTxnResponse
            | Type::AddPartitionToTxnResponse
            | Type::AddSubscriptionToTxnResponse
            | Type::EndTxnResponse
            | Type::EndTxnOnPartitionResponse
            | Type::EndTxnOnSubscriptionResponse
            | Type::TcClientConnectResponse
            | Type::WatchTopicListSuccess
            | Type::WatchTopicUpdate
            | Type::TopicMigrated
            | Type::ScalableTopicUpdate
            | Type::ScalableTopicSubscribeResponse
            | Type::ScalableTopicAssignmentUpdate
            | Type::WatchScalableTopicsUpdate
            | Type::WatchTcAssignmentsUpdate => {
                assert_eq!(self.subscribe(name).await, Err(Failure::Forbidden));
                self.send(with_defaults(*kind));
                // Some of them have no response, so a PING follows. The others may close the connection.
                let _ = self.call(api::CommandPing {}).await;
                return;
            }
        };
        assert_ne!(self.call(request).await, Err(Failure::Closed), "{kind:?}");
    }
}
