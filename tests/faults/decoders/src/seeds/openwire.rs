//! Builds valid inputs for OpenWire's decoders.

use bytes::{Bytes, BytesMut};
use magnetar_proto_openwire::commands::*;
use magnetar_proto_openwire::frame::{self, Frame, LENGTH_BYTES, Offer};
use magnetar_proto_openwire::ids::*;
use magnetar_proto_openwire::message::{Advisory, MessageFields, content_of_text};
use magnetar_proto_openwire::{
    Command, Map, Message, MessageKind, Throwable, VERSION_MAX, VERSION_MIN, Value,
};

use crate::openwire::{MAP, OLD_FRAME, STREAM};

fn map() -> Map {
    let numbers = [
        Value::Byte(1),
        Value::Short(2),
        Value::Int(3),
        Value::Long(4),
        Value::Float(5.0),
        Value::Double(6.0),
    ];
    let others = [
        Value::Null,
        Value::Boolean(true),
        Value::Char(7),
        Value::Text("a\0😀".into()),
        Value::Bytes("b".into()),
    ];
    let inner = Map(vec![("list".into(), Value::List(numbers.into_iter().chain(others).collect()))]);
    Map(vec![("map".into(), Value::Map(inner)), ("text".into(), Value::Text("x".into()))])
}

fn commands() -> Vec<Command> {
    let text = || Some("ID:a".to_owned());
    let destination = || Some(Destination { kind: DestinationKind::Queue, name: "orders".into() });
    let consumer = || Some(ConsumerId { connection: text(), session: 1, value: 2 });
    let producer = || Some(ProducerId { connection: text(), session: 1, value: 2 });
    let id = || Some(MessageId { producer: producer(), producer_sequence: 3, ..Default::default() });
    let connection = || Some(ConnectionId { value: text() });
    let local = || Some(TransactionId::Local(LocalTransactionId { value: 1, connection: connection() }));
    let xa = Some(TransactionId::Xa(XaTransactionId { format: 1, global: Some("g".into()), branch: None }));
    let info = DestinationInfo { destination: destination(), ..Default::default() };
    let fields = MessageFields {
        producer: producer(),
        destination: destination(),
        transaction: local(),
        id: id(),
        group: text(),
        reply_to: destination(),
        content: Some(content_of_text("a\0ä😀")),
        properties: Some(map().encode()),
        advisory: Some(Box::new(Advisory { head: Head::default(), info: info.clone() })),
        broker_path: Some(vec![BrokerId { value: text() }]),
        ..Default::default()
    };
    let message = |kind| Box::new(Message { kind, fields: fields.clone() });
    let mut large = message(MessageKind::Bytes);
    large.fields.content = Some(Bytes::from(vec![7; 10_000]));
    let poison_cause = Some(Throwable { class: text(), message: text() });
    vec![
        Command::KeepAlive,
        Command::Message(message(MessageKind::Text)),
        Command::Message(message(MessageKind::Blob(Box::default()))),
        Command::Message(large),
        Command::MessageDispatch(MessageDispatch {
            message: Some(message(MessageKind::Map)),
            ..Default::default()
        }),
        Command::ConnectionInfo(ConnectionInfo { id: connection(), user: text(), ..Default::default() }),
        Command::ConsumerInfo(ConsumerInfo {
            id: consumer(),
            destination: destination(),
            ..Default::default()
        }),
        Command::ConsumerInfo(ConsumerInfo {
            network_path: Some(vec![ConsumerId::default(); 500]),
            ..Default::default()
        }),
        Command::ProducerInfo(ProducerInfo {
            broker_path: Some(vec![BrokerId::default(); 2_000]),
            ..Default::default()
        }),
        Command::TransactionInfo(TransactionInfo { id: xa, ..Default::default() }),
        Command::DestinationInfo(info),
        Command::RemoveInfo(RemoveInfo { id: consumer().map(ObjectId::Consumer), last_delivered: -1 }),
        Command::MessagePull(MessagePull { consumer: consumer(), ..Default::default() }),
        Command::MessageAck(MessageAck {
            transaction: local(),
            first: id(),
            last: id(),
            poison_cause,
            ..Default::default()
        }),
    ]
}

pub(crate) fn all() -> Vec<Vec<u8>> {
    let dense = Map(vec![("nulls".into(), Value::List(vec![Value::Null; 4_100]))]);
    let mut seeds = Vec::from_iter([map(), dense].map(|map| [&[MAP], &map.encode()[..]].concat()));
    let offer = Frame::Offer(Offer { version: VERSION_MAX, options: map() });
    for frame in commands().into_iter().map(|command| Frame::Command(Head::default(), command)).chain([offer])
    {
        let encoded = |version| {
            let mut out = BytesMut::new();
            frame::put(&mut out, version, &frame);
            out
        };
        seeds.push([&[STREAM, 6], &encoded(VERSION_MAX)[..]].concat());
        seeds.push([&[OLD_FRAME], &encoded(VERSION_MIN)[LENGTH_BYTES..]].concat());
    }
    seeds
}
