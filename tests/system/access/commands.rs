//! Tests every command of the binary protocol with every role. The match is exhaustive, so a new command does
//! not compile until it has a row.

use anyhow::Result;
use magnetar_proto_pulsar::api::base_command::Type;
use magnetar_proto_pulsar::{Command, api};
use magnetar_tests::raw::Connection;
use magnetar_tests::secured::{Secured, TOPIC};

use super::cells;

/// The expected reaction to a command after a successful CONNECT. Before CONNECT, every command closes the
/// connection.
enum Row {
    /// The command is served for these roles. Other roles receive AuthorizationError.
    For(&'static str, Command),
    /// Every role receives a response that contains this text. The command either refers to a producer,
    /// consumer or watcher that does not exist on the connection, or is rejected for everyone.
    Answered(&'static str),
    /// The broker ignores the command and sends no response.
    Ignored,
    Closes,
}

fn row(kind: Type) -> Row {
    use Type::*;
    let topic = TOPIC.to_owned();
    let namespace = "acme/shop".to_owned();
    let subscription = "billing".to_owned();
    let consumer_name = "one".to_owned();
    let topics_pattern = ".*".to_owned();
    let sub_type = api::command_subscribe::SubType::Shared as i32;
    macro_rules! of {
        ($roles:literal, $command:ident: $($field:ident),*) => {
            Row::For($roles, api::$command { $($field,)* ..Default::default() }.into())
        };
    }
    match kind {
        Producer => of!("--p-nt-s", CommandProducer: topic),
        GetOrCreateSchema => of!("--p-nt-s", CommandGetOrCreateSchema: topic),
        Subscribe => of!("---cnt-s", CommandSubscribe: topic, subscription, sub_type),
        ScalableTopicSubscribe => {
            of!("---cnt-s", CommandScalableTopicSubscribe: topic, subscription, consumer_name)
        }
        Lookup => of!("--pcnt-s", CommandLookupTopic: topic),
        PartitionedMetadata => of!("--pcnt-s", CommandPartitionedTopicMetadata: topic),
        GetSchema => of!("--pcnt-s", CommandGetSchema: topic),
        ScalableTopicLookup => of!("--pcnt-s", CommandScalableTopicLookup: topic),
        GetTopicsOfNamespace => of!("----nt-s", CommandGetTopicsOfNamespace: namespace),
        WatchTopicList => of!("----nt-s", CommandWatchTopicList: namespace, topics_pattern),
        WatchScalableTopics => of!("----nt-s", CommandWatchScalableTopics: namespace),
        Ping => Row::Answered("Pong"),
        CloseProducer | CloseConsumer | WatchTopicListClose | ScalableTopicUnsubscribe => {
            Row::Answered("Success")
        }
        Unsubscribe | ConsumerStats | GetLastMessageId => Row::Answered("Consumer not found"),
        Seek => Row::Answered("MetadataError"),
        AddPartitionToTxn => {
            let partitions = vec![topic];
            of!("--p-nt-s", CommandAddPartitionToTxn: partitions)
        }
        AddSubscriptionToTxn => {
            let subscription = vec![api::Subscription { topic, subscription }];
            of!("---cnt-s", CommandAddSubscriptionToTxn: subscription)
        }
        NewTxn => Row::Answered("NewTxnResponse"),
        WatchTcAssignments => Row::Answered("WatchTcAssignmentsUpdate"),
        TcClientConnectRequest => Row::Answered("TcClientConnectResponse"),
        EndTxn | EndTxnOnPartition | EndTxnOnSubscription => Row::Answered("NotAllowedError"),
        Ack
        | Flow
        | RedeliverUnacknowledgedMessages
        | Pong
        | AuthResponse
        | ScalableTopicClose
        | WatchTcAssignmentsClose
        | WatchScalableTopicsClose => Row::Ignored,
        Connect
        | Send
        | Connected
        | SendReceipt
        | SendError
        | Message
        | Success
        | Error
        | ProducerSuccess
        | PartitionedMetadataResponse
        | LookupResponse
        | ConsumerStatsResponse
        | ReachedEndOfTopic
        | GetLastMessageIdResponse
        | ActiveConsumerChange
        | GetTopicsOfNamespaceResponse
        | GetSchemaResponse
        | AuthChallenge
        | AckResponse
        | GetOrCreateSchemaResponse
        | NewTxnResponse
        | AddPartitionToTxnResponse
        | AddSubscriptionToTxnResponse
        | EndTxnResponse
        | EndTxnOnPartitionResponse
        | EndTxnOnSubscriptionResponse
        | TcClientConnectResponse
        | WatchTopicListSuccess
        | WatchTopicUpdate
        | TopicMigrated
        | ScalableTopicUpdate
        | ScalableTopicSubscribeResponse
        | ScalableTopicAssignmentUpdate
        | WatchTcAssignmentsUpdate
        | WatchScalableTopicsUpdate => Row::Closes,
    }
}

/// Encodes a command with an empty body. The body's field number equals the command type, and its tag is
/// always encoded in two bytes.
fn empty(kind: Type) -> [u8; 13] {
    let tag = (kind as u16) << 3 | 2;
    [0, 0, 0, 9, 0, 0, 0, 5, 8, kind as u8, tag as u8 | 0x80, (tag >> 7) as u8, 0]
}

#[test]
fn every_command_serves_the_roles_of_its_row_and_no_other() -> Result<()> {
    let broker = Secured::start()?;
    // The bystander uses id 0, which is also the id in the other connections' commands.
    let mut bystander = broker.connect("namespace")?;
    bystander.create_producer(0, TOPIC)?;
    bystander.subscribe(0, TOPIC, "bystander", api::command_subscribe::SubType::Exclusive)?;
    for kind in (0..128).filter_map(|number| Type::try_from(number).ok()) {
        let row = row(kind);
        for (role, is_allowed) in cells(if let Row::For(roles, _) = row { roles } else { "-opcntms" }) {
            let mut connection =
                role.map_or_else(|| Connection::open(broker.address("broker")), |role| broker.connect(role))?;
            match &row {
                Row::For(_, command) => connection.send(command.clone())?,
                _ if kind == Type::Send => connection.publish(0, 0, b"of a stranger")?,
                Row::Ignored => connection.send_bytes(&[empty(kind), empty(Type::Ping)].concat())?,
                _ => connection.send_bytes(&empty(kind))?,
            }
            let response =
                connection.receive().map_or_else(|error| format!("{error:#}"), |frame| format!("{frame:?}"));
            let is_closed = response.contains("closed by the broker");
            let is_right = match (&row, role) {
                (_, None) if kind == Type::Connect => {
                    response.contains("AuthenticationError") && connection.is_closed_by_broker()
                }
                (_, None) | (Row::Closes, _) => is_closed,
                (Row::For(..), _) => {
                    response.starts_with("Frame") && response.contains("AuthorizationError") != is_allowed
                }
                (Row::Answered(part), _) => response.contains(part),
                (Row::Ignored, _) => response.contains("Pong"),
            };
            assert!(is_right, "{kind:?} as {role:?}: {response}");
        }
    }
    bystander.publish(0, 0, b"the only one")?;
    bystander.flow(0, 1)?;
    assert!(bystander.expect(|frame| frame.payload)?.ends_with(b"the only one"));
    Ok(())
}

#[test]
fn an_unauthenticated_cpp_client_receives_connected_but_is_not_served() -> Result<()> {
    let broker = Secured::start()?;
    let mut connections = Vec::new();
    for kind in (0..128).filter_map(|number| Type::try_from(number).ok()) {
        let Row::For(_, command) = row(kind) else { continue };
        let connect = api::CommandConnect { client_version: "Pulsar-CPP".into(), ..Default::default() };
        let mut unauthenticated = Connection::connect_with(broker.address("broker"), connect)?;
        // A PING before the first request must not hide the reason.
        if connections.len() % 2 == 1 {
            unauthenticated.send(api::CommandPing {})?;
        }
        unauthenticated.send(command.clone())?;
        assert!(format!("{:?}", unauthenticated.receive()?).contains("AuthenticationError"), "{kind:?}");
        unauthenticated.send(command)?;
        connections.push(unauthenticated);
    }
    assert!(connections.iter_mut().all(|unauthenticated| unauthenticated.receive().is_err()));
    Ok(())
}
