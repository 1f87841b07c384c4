//! Every command of the binary protocol with every role. A command without its row does not compile.

use anyhow::Result;
use magnetar_proto::pulsar::api::base_command::Type;
use magnetar_proto::pulsar::{Command, api};
use magnetar_tests::raw::Connection;
use magnetar_tests::secured::{Secured, TOPIC};

use super::cells;

/// What comes of a command once CONNECT has succeeded. Before it, each ends the connection.
enum Row {
    /// It is served for these roles; the others get AuthorizationError.
    For(&'static str, Command),
    /// It names a producer, consumer or watcher of its own connection, where there is none, or is refused to all. The answer says so.
    Answered(&'static str),
    /// The same without an answer.
    Ignored,
    Closes,
}

fn row(kind: Type) -> Row {
    use Type::*;
    let (topic, namespace) = (TOPIC.to_owned(), "acme/shop".to_owned());
    let (subscription, consumer_name, topics_pattern) =
        ("billing".to_owned(), "one".to_owned(), ".*".to_owned());
    let sub_type = api::command_subscribe::SubType::Shared as i32;
    macro_rules! of {
        ($who:literal, $command:ident: $($field:ident),*) => {
            Row::For($who, api::$command { $($field,)* ..Default::default() }.into())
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
        NewTxn
        | AddPartitionToTxn
        | AddSubscriptionToTxn
        | EndTxn
        | EndTxnOnPartition
        | EndTxnOnSubscription
        | TcClientConnectRequest => Row::Answered("NotAllowedError"),
        Ack
        | Flow
        | RedeliverUnacknowledgedMessages
        | Pong
        | AuthResponse
        | ScalableTopicClose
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
        | WatchScalableTopicsUpdate => Row::Closes,
    }
}

/// A command with an empty body, whose field has the number of its type. The tag takes two bytes, whether it needs them or not.
fn empty(kind: Type) -> [u8; 13] {
    let tag = (kind as u16) << 3 | 2;
    [0, 0, 0, 9, 0, 0, 0, 5, 8, kind as u8, tag as u8 | 0x80, (tag >> 7) as u8, 0]
}

#[test]
fn every_command_serves_the_roles_of_its_row_and_no_other() -> Result<()> {
    let broker = Secured::start()?;
    // With the ids that the others name.
    let mut bystander = broker.connect("namespace")?;
    bystander.create_producer(0, TOPIC)?;
    bystander.subscribe(0, TOPIC, "bystander", api::command_subscribe::SubType::Exclusive)?;
    for kind in (0..128).filter_map(|number| Type::try_from(number).ok()) {
        let row = row(kind);
        for (role, is_allowed) in cells(if let Row::For(who, _) = row { who } else { "-opcntms" }) {
            let mut connection =
                role.map_or_else(|| Connection::open(broker.address("broker")), |role| broker.connect(role))?;
            match &row {
                Row::For(_, command) => connection.send(command.clone())?,
                _ if kind == Type::Send => connection.publish(0, 0, b"of a stranger")?,
                Row::Ignored => connection.send_bytes(&[empty(kind), empty(Type::Ping)].concat())?,
                _ => connection.send_bytes(&empty(kind))?,
            }
            let answer =
                connection.receive().map_or_else(|error| format!("{error:#}"), |frame| format!("{frame:?}"));
            let is_closed = answer.contains("closed by the broker");
            let is_right = match (&row, role) {
                (_, None) if kind == Type::Connect => {
                    answer.contains("AuthenticationError") && connection.is_closed_by_broker()
                }
                (_, None) | (Row::Closes, _) => is_closed,
                (Row::For(..), _) => {
                    answer.starts_with("Frame") && answer.contains("AuthorizationError") != is_allowed
                }
                (Row::Answered(part), _) => answer.contains(part),
                (Row::Ignored, _) => answer.contains("Pong"),
            };
            assert!(is_right, "{kind:?} as {role:?}: {answer}");
        }
    }
    bystander.publish(0, 0, b"the only one")?;
    bystander.flow(0, 1)?;
    assert!(bystander.expect(|frame| frame.payload)?.ends_with(b"the only one"));
    Ok(())
}

#[test]
fn a_stranger_that_is_told_connected_for_its_librarys_sake_is_served_nothing() -> Result<()> {
    let broker = Secured::start()?;
    let mut strangers = Vec::new();
    for kind in (0..128).filter_map(|number| Type::try_from(number).ok()) {
        let Row::For(_, command) = row(kind) else { continue };
        let connect = api::CommandConnect { client_version: "Pulsar-CPP".into(), ..Default::default() };
        let mut stranger = Connection::connect_with(broker.address("broker"), connect)?;
        stranger.send(command.clone())?;
        assert!(format!("{:?}", stranger.receive()?).contains("AuthenticationError"), "{kind:?}");
        stranger.send(command)?;
        strangers.push(stranger);
    }
    assert!(strangers.iter_mut().all(|stranger| stranger.receive().is_err()));
    Ok(())
}
