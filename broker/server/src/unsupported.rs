//! Recognizes the clients of protocols that RabbitMQ serves and Magnetar does not, and encodes each protocol's refusal.

use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::service::protocol::Greeting;

pub(super) struct Unsupported {
    name: &'static str,
    matches: fn(&[u8]) -> bool,
    refuse: fn(first_bytes: &[u8], reason: &str) -> Vec<u8>,
}

pub(super) static PROTOCOLS: [Unsupported; 3] = [
    Unsupported {
        name: "AMQP 1.0",
        // The fifth byte selects a layer: none, TLS or SASL.
        matches: |first_bytes| matches!(first_bytes, [b'A', b'M', b'Q', b'P', _, 1, 0, 0, ..]),
        // A server refuses a version with the header of one that it supports.
        refuse: |_, _| b"AMQP\x00\x00\x09\x01".to_vec(),
    },
    Unsupported {
        name: "MQTT",
        matches: |first_bytes| mqtt_level(first_bytes).is_some(),
        refuse: refuse_mqtt,
    },
    Unsupported { name: "STOMP", matches: is_stomp, refuse: refuse_stomp },
];

impl Greeting for Unsupported {
    fn matches(&self, first_bytes: &[u8]) -> bool {
        (self.matches)(first_bytes)
    }

    fn clients(&self, _is_tls: bool) -> &'static str {
        self.name
    }

    fn right_port(&self, _broker: &Owner, is_tls: bool) -> String {
        let flag = if is_tls { "--amqp-tls-port" } else { "--amqp-port" };
        format!("Magnetar does not support {}; use an AMQP 0-9-1 client on the port set by {flag}", self.name)
    }

    fn encode_error(&self, first_bytes: &[u8], reason: String) -> Vec<u8> {
        (self.refuse)(first_bytes, &reason)
    }
}

/// Returns the protocol level if the bytes start an MQTT CONNECT: `0x10 | length of 1 to 4 bytes | name | level`.
fn mqtt_level(first_bytes: &[u8]) -> Option<u8> {
    let rest = first_bytes.strip_prefix(&[0x10])?;
    let length_end = rest.iter().take(4).position(|byte| byte & 0x80 == 0)?;
    let rest = &rest[length_end + 1..];
    let rest = rest.strip_prefix(b"\0\x04MQTT").or_else(|| rest.strip_prefix(b"\0\x06MQIsdp"))?;
    // A bridge sets the highest bit.
    Some(rest.first()? & 0x7f)
}

/// Encodes a CONNACK that refuses the protocol version. Only that of MQTT 5 can carry the reason.
fn refuse_mqtt(first_bytes: &[u8], reason: &str) -> Vec<u8> {
    const CONNACK: u8 = 0x20;
    const UNACCEPTABLE_VERSION: u8 = 0x01;
    const UNSUPPORTED_VERSION: u8 = 0x84;
    const REASON_STRING: u8 = 0x1f;
    if mqtt_level(first_bytes) != Some(5) {
        return vec![CONNACK, 2, 0, UNACCEPTABLE_VERSION];
    }
    let properties = [&[REASON_STRING][..], &(reason.len() as u16).to_be_bytes(), reason.as_bytes()].concat();
    let fields = [vec![0, UNSUPPORTED_VERSION], with_mqtt_length(&properties)].concat();
    [vec![CONNACK], with_mqtt_length(&fields)].concat()
}

/// Returns the bytes after their length, which has seven bits in each byte, the lowest first.
fn with_mqtt_length(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut length = bytes.len();
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
    out.extend_from_slice(bytes);
    out
}

fn is_stomp(first_bytes: &[u8]) -> bool {
    let rest = first_bytes.strip_prefix(b"CONNECT").or_else(|| first_bytes.strip_prefix(b"STOMP"));
    matches!(rest, Some([b'\n', ..] | [b'\r', b'\n', ..]))
}

/// Encodes an ERROR frame. The reason is its body, because the versions of STOMP escape a header's colons differently.
fn refuse_stomp(_first_bytes: &[u8], reason: &str) -> Vec<u8> {
    let head = "ERROR\nmessage:Magnetar does not support STOMP\ncontent-type:text/plain";
    format!("{head}\ncontent-length:{}\n\n{reason}\0", reason.len()).into()
}
