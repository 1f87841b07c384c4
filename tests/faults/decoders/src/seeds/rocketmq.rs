//! Builds valid inputs for the RocketMQ check.

use bytes::{BufMut, BytesMut};
use magnetar_proto_rocketmq::frame::{Command, PREFIX_BYTES};
use magnetar_proto_rocketmq::message::Message;
use magnetar_proto_rocketmq::properties::Properties;

use super::{DENSE_ITEMS, SMALL_PIECES, input, protobuf};
use crate::rocketmq::{
    BATCH, BINARY_HEADER, GRPC, GRPC_REQUESTS, JSON_HEADER, MESSAGES, PLACE, PROPERTIES, SIGNATURE, STREAM,
};

const PROPERTY_TEXT: &str = "TAGS\u{1}red\u{2}KEYS\u{1}a b\u{2}UNIQ_KEY\u{1}7F00\u{2}é\u{1}ü\u{2}";

/// A header with every kind of value that a field can have.
const HEADER: &str = r#"{"code":105,"extFields":{"topic":"T\u00e9","a":-2,"b":1.5e3,"c":true,"d":null},
    "flag":0,"language":"JAVA","opaque":1,"remark":"x","version":513,"unknown":[{"a":[]}]}"#;

pub(crate) fn all() -> Vec<Vec<u8>> {
    let json = send(false);
    let binary = send(true);
    let dense_header = format!(r#"{{"extFields":{{{}"":0}}}}"#, r#""":0,"#.repeat(DENSE_ITEMS - 1));
    let mut seeds = vec![
        input(&[STREAM, SMALL_PIECES], &[frame(&json), frame(&binary), frame(&Command::new(34))].concat()),
        input(&[JSON_HEADER], HEADER.as_bytes()),
        input(&[JSON_HEADER], &head(&json)[PREFIX_BYTES..]),
        input(&[JSON_HEADER], dense_header.as_bytes()),
        input(&[BINARY_HEADER], &head(&binary)[PREFIX_BYTES..]),
        input(&[BATCH], &batched("hello", PROPERTY_TEXT).repeat(2)),
        input(&[BATCH], &batched("", "").repeat(257)),
        input(&[MESSAGES], &pulled().repeat(2)),
        input(&[PROPERTIES], PROPERTY_TEXT.as_bytes()),
        input(&[PROPERTIES], &b"a\x01b\x02".repeat(DENSE_ITEMS)),
        input(&[SIGNATURE], b"F362C6EEE72C80EF5F7B762C1B09229C3C8E8747"),
        // These lists are a send's messages, a message's keys, and the entries of a subscription and of an
        // acknowledgment.
        input(&[GRPC, 0], &protobuf::dense_list(&[1])),
        input(&[GRPC, 0], &protobuf::dense_list(&[1, 3, 2])),
        input(&[GRPC, 1], &protobuf::dense_list(&[2, 6, 2])),
        input(&[GRPC, 2], &protobuf::dense_list(&[3])),
    ];
    for (index, request) in (0..).zip(&GRPC_REQUESTS) {
        seeds.push(input(&[GRPC, index], &protobuf::filled(&request.is_valid)));
    }
    seeds
}

fn send(is_binary: bool) -> Command {
    Command { is_binary, opaque: 7, remark: Some("remark".into()), ..Command::new(310) }
        .with("b", "orders")
        .with("e", 3)
        .with("i", PROPERTY_TEXT)
        .with("AccessKey", "ada")
        .with("Signature", "Fx4iiZ4767saYxjtsEKDzjwIAeo=")
        .with_body("hello")
}

fn head(command: &Command) -> BytesMut {
    let mut out = BytesMut::new();
    command.put_head(&mut out);
    out
}

fn frame(command: &Command) -> Vec<u8> {
    [&head(command)[..], &command.body].concat()
}

/// Encodes one message of a batch send.
fn batched(body: &str, properties: &str) -> Vec<u8> {
    // The decoder ignores the size, the magic number and the checksum. The flag follows them.
    let mut out = vec![0; 16];
    out.put_u32(body.len() as u32);
    out.put_slice(body.as_bytes());
    out.put_u16(properties.len() as u16);
    out.put_slice(properties.as_bytes());
    out
}

fn pulled() -> BytesMut {
    let properties = Properties::decode(PROPERTY_TEXT);
    let mut out = BytesMut::new();
    Message { flag: 1, retries: 2, properties, body: "hello".into(), ..Message::default() }
        .put(&PLACE, &mut out);
    out
}
