//! Builds valid inputs for the AMQP check.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_amqp::frame::{self, Frame, OVERHEAD_BYTES};
use magnetar_proto_amqp::properties::{Kind, NAMED, Properties};
use magnetar_proto_amqp::{Method, Table, basic, connection, queue, table};

use super::{DENSE_ITEMS, SMALL_PIECES, input};
use crate::amqp::{METHOD, PROPERTIES, STREAM, TABLE, method_frame};

/// The fields of a table with a value of every type.
const FIELDS: &[u8] = b"\x01at\x01\x01bb\xff\x01cB\x02\x01ds\xff\xfe\x01eu\0\x03\x01fI\0\0\0\x04\x01gi\0\0\0\x05\
    \x01hl\0\0\0\0\0\0\0\x06\x01if\x3f\xc0\0\0\x01jd\x3f\xf8\0\0\0\0\0\0\x01kD\x02\0\0\0\x07\x01lS\0\0\0\x04text\
    \x01mA\0\0\0\x03t\0V\x01nT\0\0\0\0\x65\0\0\0\x01oF\0\0\0\x04\x01at\x01\x01px\0\0\0\x02\xff\0\x01qV";

pub(crate) fn all() -> Vec<Vec<u8>> {
    let mut seeds = vec![
        input(&[STREAM, SMALL_PIECES], &session()),
        input(&[PROPERTIES], &properties()),
        input(&[TABLE], FIELDS),
        input(&[TABLE], &in_array(&b"V".repeat(2 * DENSE_ITEMS - 1))),
        input(&[TABLE], &in_array(&nested_tables().repeat(12))),
    ];
    for method in empty_methods().iter().chain(&filled_methods()) {
        let mut out = Vec::new();
        frame::put_method(&mut out, 1, method).expect("the method is valid");
        seeds.push(input(&[METHOD], &out[OVERHEAD_BYTES - 1..out.len() - 1]));
    }
    seeds
}

fn full_table() -> Table {
    table::decode_fields(FIELDS).expect("the fields are valid")
}

/// Returns the fields of a table that has one array.
fn in_array(items: &[u8]) -> Vec<u8> {
    [b"\0A", &(items.len() as u32).to_be_bytes()[..], items].concat()
}

/// Returns a value of sixty nested tables, each of which has one field.
fn nested_tables() -> Vec<u8> {
    let wrap =
        |inner: Vec<u8>, _| [b"F", &(1 + inner.len() as u32).to_be_bytes()[..], b"\0", &inner].concat();
    (0..60).fold(b"V".to_vec(), wrap)
}

/// Returns every method that the decoder knows, with empty fields.
fn empty_methods() -> Vec<Method> {
    let mut methods = Vec::new();
    for class in (10..=90).step_by(5) {
        for method in 0..=120 {
            let mut payload = [0; 32];
            payload[1] = class;
            payload[3] = method;
            let decoded = frame::split(&mut method_frame(&payload), payload.len());
            if let Ok(Some((_, Frame::Method(_, method)))) = decoded {
                methods.push(method);
            }
        }
    }
    methods
}

fn filled_methods() -> [Method; 4] {
    let login = connection::StartOk {
        client_properties: full_table(),
        mechanism: "AMQPLAIN".into(),
        response: FIELDS.to_vec().into(),
        locale: "en_US".into(),
    };
    let declare = queue::Declare {
        queue: "orders".into(),
        durable: true,
        arguments: full_table(),
        ..Default::default()
    };
    let consume = basic::Consume {
        queue: "orders".into(),
        consumer_tag: "reader".into(),
        arguments: full_table(),
        ..Default::default()
    };
    let publish = basic::Publish {
        exchange: "logs".into(),
        routing_key: "a.b".into(),
        mandatory: true,
        immediate: false,
    };
    [
        Method::Connection(connection::AMQPMethod::StartOk(login)),
        Method::Queue(queue::AMQPMethod::Declare(declare)),
        Method::Basic(basic::AMQPMethod::Consume(consume)),
        Method::Basic(basic::AMQPMethod::Publish(publish)),
    ]
}

fn properties() -> Bytes {
    let mut properties = Properties::default();
    for (property, name) in NAMED {
        match property.kind() {
            Kind::ShortString => properties.set_string(property, name).expect("the name is short"),
            Kind::Table => properties.set_headers(&full_table()).expect("the table is valid"),
            Kind::Number(_) => properties.set_number(property, 2),
        }
    }
    properties.encode()
}

/// Returns the frames of a client that logs in, declares a queue, consumes and publishes.
fn session() -> BytesMut {
    let mut out = BytesMut::new();
    for method in filled_methods() {
        frame::put_method(&mut out, 1, &method).expect("the method is valid");
    }
    frame::put_header(&mut out, 1, 5, &properties());
    frame::put_body_head(&mut out, 1, 5);
    out.put_slice(b"hello");
    out.put_u8(frame::END);
    frame::put_confirm(&mut out, 1, 7, true, true);
    out.put_slice(&frame::HEARTBEAT);
    out
}
