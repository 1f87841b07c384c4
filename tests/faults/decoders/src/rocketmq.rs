//! Checks RocketMQ's remoting frames, messages, batches, properties and gRPC requests.

use std::fmt::Debug;

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_rocketmq::frame::{self, Command};
use magnetar_proto_rocketmq::message::{self, Message, NO_HOST, Place};
use magnetar_proto_rocketmq::properties::{self, Properties};
use magnetar_proto_rocketmq::{grpc, grpc_send, signature};
use prost::Message as _;

use crate::memory::Meter;
use crate::{assert_same, stream};

/// The input is a stream of frames.
pub(crate) const STREAM: u8 = 0;
/// The input is the JSON header of one frame.
pub(crate) const JSON_HEADER: u8 = 1;
/// The input is the binary header of one frame.
pub(crate) const BINARY_HEADER: u8 = 2;
/// The input is the body of a batch send.
pub(crate) const BATCH: u8 = 3;
/// The input is a list of messages, as a pull returns them.
pub(crate) const MESSAGES: u8 = 4;
/// The input is the properties of a message.
pub(crate) const PROPERTIES: u8 = 5;
/// The input is the signature of a gRPC request.
pub(crate) const SIGNATURE: u8 = 6;
/// The input is an index into [`GRPC_REQUESTS`], followed by a request of that type.
pub(crate) const GRPC: u8 = 7;

/// The broker's limit for a batch.
const BATCH_MESSAGES_MAX: usize = 10_000;
const SECRET: &[u8] = b"secret";

pub(crate) const PLACE: Place<&str> =
    Place { topic: "orders", queue: 3, offset: 4, physical_offset: 5, host: NO_HOST };

/// The functions for one type of gRPC request.
pub(crate) struct GrpcRequest {
    pub(crate) is_valid: fn(&[u8]) -> bool,
    check: fn(Bytes, &mut Meter) -> bool,
}

impl GrpcRequest {
    const fn of<M: prost::Message + Debug + Default + PartialEq>() -> GrpcRequest {
        GrpcRequest { is_valid: |encoded| M::decode(encoded).is_ok(), check: check_grpc::<M> }
    }
}

/// Every type that the broker decodes from a gRPC client.
pub(crate) const GRPC_REQUESTS: [GrpcRequest; 11] = [
    GrpcRequest { check: check_send, ..GrpcRequest::of::<grpc::SendRequest>() },
    GrpcRequest::of::<grpc::Telemetry>(),
    GrpcRequest::of::<grpc::AckRequest>(),
    GrpcRequest::of::<grpc::AssignmentRequest>(),
    GrpcRequest::of::<grpc::DeadLetterRequest>(),
    GrpcRequest::of::<grpc::Empty>(),
    GrpcRequest::of::<grpc::EndTransactionRequest>(),
    GrpcRequest::of::<grpc::HideRequest>(),
    GrpcRequest::of::<grpc::RecallRequest>(),
    GrpcRequest::of::<grpc::ReceiveRequest>(),
    GrpcRequest::of::<grpc::RouteRequest>(),
];

pub(crate) fn check(input: &[u8], meter: &mut Meter) -> bool {
    match input {
        [STREAM, rest @ ..] => check_stream(rest, meter),
        [JSON_HEADER, header @ ..] => check_header(header, false, meter),
        [BINARY_HEADER, header @ ..] => check_header(header, true, meter),
        [BATCH, body @ ..] => check_batch(Bytes::copy_from_slice(body), meter),
        [MESSAGES, body @ ..] => check_messages(Bytes::copy_from_slice(body), meter),
        [PROPERTIES, text @ ..] => check_properties(&String::from_utf8_lossy(text), meter),
        [SIGNATURE, text @ ..] => {
            let text = String::from_utf8_lossy(text);
            meter.measure(text.len(), || signature::is_date_signed("20260101T000000Z", &text, SECRET))
        }
        [GRPC, index, encoded @ ..] => {
            let Some(request) = GRPC_REQUESTS.get(usize::from(*index)) else { return false };
            (request.check)(Bytes::copy_from_slice(encoded), meter)
        }
        _ => false,
    }
}

fn check_header(header: &[u8], is_binary: bool, meter: &mut Meter) -> bool {
    let mut input = vec![u8::MAX];
    input.put_u32(4 + header.len() as u32);
    input.put_u32(u32::from(is_binary) << 24 | header.len() as u32);
    input.put_slice(header);
    check_stream(&input, meter)
}

fn check_stream(input: &[u8], meter: &mut Meter) -> bool {
    let decoded = stream::decode(input, meter, Command::split);
    for command in &decoded.frames {
        meter.measure(input.len(), || signature::is_signed(command, SECRET));
        check_command(command);
        // A send has its properties in one of these fields.
        for name in ["properties", "i"] {
            if let Some(text) = command.field(name) {
                check_properties(text, meter);
            }
        }
    }
    decoded.is_complete()
}

fn check_command(command: &Command) {
    let mut out = BytesMut::new();
    command.put_head(&mut out);
    // A number can grow when it becomes text, and the header may then exceed its limit.
    if out.len() > frame::HEADER_BYTES_MAX {
        return;
    }
    out.put_slice(&command.body);
    // The encoder always states the broker's own version and language.
    let language = if command.is_binary { "" } else { "JAVA" };
    let expected = Command { version: frame::VERSION, language: language.into(), ..command.clone() };
    assert_eq!(Command::split(&mut out), Ok(Some(expected)), "a round trip changed a command");
}

fn check_batch(body: Bytes, meter: &mut Meter) -> bool {
    let Ok(messages) = meter.measure(body.len(), || Message::decode_batch(body, BATCH_MESSAGES_MAX)) else {
        return false;
    };
    for message in &messages {
        check_message(&PLACE, message);
    }
    true
}

fn check_messages(body: Bytes, meter: &mut Meter) -> bool {
    let Ok(messages) = meter.measure(body.len(), || Message::decode_all(body)) else { return false };
    for (place, message) in &messages {
        check_message(&borrowed(place), message);
    }
    true
}

fn check_message(place: &Place<&str>, message: &Message) {
    // The broker refuses such a message before it encodes it.
    if place.topic.len() > message::TOPIC_BYTES_MAX
        || message.properties.encoded_bytes() > properties::BYTES_MAX
    {
        return;
    }
    let mut out = BytesMut::new();
    message.put(place, &mut out);
    let decoded = Message::decode_all(out.freeze()).expect("an encoded message can be decoded");
    let again = Vec::from_iter(decoded.iter().map(|(place, message)| (borrowed(place), message)));
    assert_eq!(again, [(place.clone(), message)], "a round trip changed a message");
}

fn borrowed(place: &Place) -> Place<&str> {
    let Place { ref topic, queue, offset, physical_offset, host } = *place;
    Place { topic, queue, offset, physical_offset, host }
}

fn check_properties(text: &str, meter: &mut Meter) -> bool {
    let decoded = meter.measure(text.len(), || Properties::decode(text));
    let encoded = decoded.encode();
    assert_eq!(encoded.len(), decoded.encoded_bytes(), "the properties have another size than announced");
    assert_eq!(Properties::decode(&encoded), decoded, "a round trip changed the properties");
    true
}

/// Splits a send and decodes one message at a time, as the broker does. The result must be that of the derived decoder.
fn check_send(request: Bytes, meter: &mut Meter) -> bool {
    let first_topic = meter.measure(request.len(), || grpc_send::first_topic(request.clone()));
    for length in 0..request.len().min(64) {
        let early = grpc_send::first_topic(request.slice(..length));
        assert!(early.is_none() || early == first_topic, "the first topic depends on how much has arrived");
    }
    let Ok(parts) = meter.measure(request.len(), || grpc_send::split(request.clone())) else { return false };
    let mut is_accepted = true;
    for part in &parts {
        is_accepted &= check_grpc::<grpc::Message>(part.clone(), meter);
    }
    if let Ok(whole) = grpc::SendRequest::decode(request) {
        let messages: Result<Vec<_>, _> = parts.into_iter().map(grpc::Message::decode).collect();
        assert_eq!(messages, Ok(whole.messages), "splitting changed the messages of a send");
    }
    is_accepted
}

fn check_grpc<M: prost::Message + Debug + Default + PartialEq>(encoded: Bytes, meter: &mut Meter) -> bool {
    let Ok(request) = meter.measure(encoded.len(), || M::decode(encoded)) else { return false };
    let again = M::decode(&request.encode_to_vec()[..]);
    assert_same(&again, &Ok(request), "a round trip changed a gRPC request");
    true
}
