//! Checks AMQP's frames, methods, properties and tables.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_amqp::frame::{self, Frame};
use magnetar_proto_amqp::properties::{Kind, NAMED, Properties};
use magnetar_proto_amqp::{Table, Value, table};

use crate::memory::Meter;
use crate::{assert_same, stream};

/// The input is a stream of frames.
pub(crate) const STREAM: u8 = 0;
/// The input is the payload of one method frame.
pub(crate) const METHOD: u8 = 1;
/// The input is the properties of a message.
pub(crate) const PROPERTIES: u8 = 2;
/// The input is a table without its length, as in the login mechanism AMQPLAIN.
pub(crate) const TABLE: u8 = 3;

/// The broker's limit for a frame.
const FRAME_BYTES_MAX: usize = 128 << 10;

pub(crate) fn check(input: &[u8], meter: &mut Meter) -> bool {
    match input {
        [STREAM, rest @ ..] => check_stream(rest, meter),
        [METHOD, payload @ ..] => check_stream(&[&[u8::MAX], &method_frame(payload)[..]].concat(), meter),
        [PROPERTIES, rest @ ..] => check_properties(&Bytes::copy_from_slice(rest), meter),
        [TABLE, fields @ ..] => {
            let Ok(decoded) = meter.measure(fields.len(), || table::decode_fields(fields)) else {
                return false;
            };
            check_table(&decoded, fields.len(), meter);
            true
        }
        _ => false,
    }
}

/// Returns a method frame on channel 1.
pub(crate) fn method_frame(payload: &[u8]) -> BytesMut {
    let mut out = BytesMut::from(&[1, 0, 1][..]);
    out.put_u32(payload.len() as u32);
    out.put_slice(payload);
    out.put_u8(frame::END);
    out
}

fn check_stream(input: &[u8], meter: &mut Meter) -> bool {
    let decoded = stream::decode(input, meter, |buffer| frame::split(buffer, FRAME_BYTES_MAX));
    let mut is_accepted = decoded.is_complete();
    for (channel, frame) in &decoded.frames {
        check_frame(*channel, frame);
        if let Frame::Header { properties, .. } = frame {
            is_accepted &= check_properties(properties, meter);
        }
    }
    is_accepted
}

fn check_frame(channel: u16, frame: &Frame) {
    let mut out = BytesMut::new();
    match frame {
        Frame::Method(_, method) => {
            // The decoder accepts a zero byte in a short string, and the encoder does not.
            if frame::put_method(&mut out, channel, method).is_err() {
                assert!(format!("{method:?}").contains("\\0"), "could not encode {method:?}");
                return;
            }
        }
        Frame::Header { body_bytes, properties } => {
            frame::put_header(&mut out, channel, *body_bytes as usize, properties);
        }
        Frame::Body(payload) => {
            frame::put_body_head(&mut out, channel, payload.len());
            out.put_slice(payload);
            out.put_u8(frame::END);
        }
        Frame::Heartbeat => return,
    }
    let again = frame::split(&mut out, usize::MAX);
    assert_same(&again, &Ok(Some((channel, frame.clone()))), "a round trip changed a frame");
}

fn check_properties(encoded: &Bytes, meter: &mut Meter) -> bool {
    let Ok(properties) = meter.measure(encoded.len(), || Properties::decode(encoded.clone())) else {
        return false;
    };
    assert_eq!(properties.encode(), encoded, "a round trip changed the properties");
    let mut edited = properties.clone();
    for (property, _) in NAMED {
        match property.kind() {
            Kind::ShortString => {
                if let Some(Ok(text)) = properties.string(property).map(str::from_utf8) {
                    edited.set_string(property, text).expect("a decoded string fits");
                }
            }
            Kind::Number(_) => {
                if let Some(number) = properties.number(property) {
                    edited.set_number(property, number);
                }
            }
            Kind::Table => {}
        }
    }
    assert_eq!(edited, properties, "setting a property to its own value changed it");
    let Ok(headers) = meter.measure(encoded.len(), || properties.headers()) else { return false };
    check_table(&headers, encoded.len(), meter);
    true
}

fn check_table(decoded: &Table, input_bytes: usize, meter: &mut Meter) {
    let json = meter.measure(input_bytes, || table::to_json(decoded));
    let converted = table::from_json(&json);
    assert_eq!(converted.inner().len(), decoded.inner().len(), "a conversion to JSON lost a field");
    let mut properties = Properties::default();
    let is_encoded = properties.set_headers(decoded).is_ok();
    assert_eq!(is_encoded, !has_zero_in_name(decoded), "only a zero byte in a name may stop the encoder");
    if is_encoded {
        assert_same(&properties.headers(), &Ok(decoded.clone()), "a round trip changed a table");
    }
}

fn has_zero_in_name(table: &Table) -> bool {
    table.into_iter().any(|(name, value)| name.as_str().contains('\0') || value_has_zero_in_name(value))
}

fn value_has_zero_in_name(value: &Value) -> bool {
    match value {
        Value::FieldTable(table) => has_zero_in_name(table),
        Value::FieldArray(items) => items.into_iter().any(value_has_zero_in_name),
        _ => false,
    }
}
