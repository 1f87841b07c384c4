//! Splits a byte stream into frames, and writes frames.
//!
//! A frame is `type u8 | channel u16 | size u32 | payload | 0xce`. The methods that accompany every message are coded by
//! hand, because the general codec allocates for each flag.

use amq_protocol::protocol::{gen_class, parse_class};
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{Malformed, Method, ShortString, basic};

/// The first bytes of a connection.
pub const PROTOCOL_HEADER: [u8; 8] = *b"AMQP\x00\x00\x09\x01";
pub const HEARTBEAT: [u8; 8] = [TYPE_HEARTBEAT, 0, 0, 0, 0, 0, 0, END];
/// The last byte of every frame.
pub const END: u8 = 0xce;
/// Number of bytes of a frame that are not payload.
pub const OVERHEAD_BYTES: usize = HEAD_BYTES + 1;

const HEAD_BYTES: usize = 7;
const TYPE_METHOD: u8 = 1;
const TYPE_HEADER: u8 = 2;
const TYPE_BODY: u8 = 3;
const TYPE_HEARTBEAT: u8 = 8;
const BASIC: u16 = 60;

/// The numbers of a class and of a method in it. An error names the method that caused it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MethodId {
    pub class: u16,
    pub method: u16,
}

impl MethodId {
    pub const PUBLISH: MethodId = MethodId { class: BASIC, method: 40 };
    const QOS: MethodId = MethodId { class: BASIC, method: 10 };
    const DELIVER: MethodId = MethodId { class: BASIC, method: 60 };
    const ACK: MethodId = MethodId { class: BASIC, method: 80 };
    const NACK: MethodId = MethodId { class: BASIC, method: 120 };
}

#[derive(Clone, Debug, PartialEq)]
pub enum Frame {
    Method(MethodId, Method),
    /// The header of a message. `properties` starts with the property flags.
    Header {
        body_bytes: u64,
        properties: Bytes,
    },
    Body(Bytes),
    Heartbeat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("a frame of {bytes} bytes exceeds the limit of {bytes_max} bytes")]
    TooLarge { bytes: usize, bytes_max: usize },
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The general codec would drop this field of `basic.qos`.
    #[error("prefetch_size!=0 ({0})")]
    PrefetchSize(u32),
}

/// Takes the next frame and its channel number from the buffer, or returns `None` if the frame is incomplete.
/// `payload_bytes_max` is checked before the payload has arrived.
pub fn split(buffer: &mut BytesMut, payload_bytes_max: usize) -> Result<Option<(u16, Frame)>, FrameError> {
    let Some(mut head) = buffer.get(..HEAD_BYTES) else { return Ok(None) };
    let kind = head.get_u8();
    let channel = head.get_u16();
    let bytes = head.get_u32() as usize;
    if bytes > payload_bytes_max {
        return Err(FrameError::TooLarge { bytes, bytes_max: payload_bytes_max });
    }
    match buffer.get(HEAD_BYTES + bytes) {
        None => return Ok(None),
        Some(&END) => {}
        Some(_) => return Err(Malformed("the end of a frame").into()),
    }
    let mut payload = buffer.split_to(OVERHEAD_BYTES + bytes).freeze();
    payload.advance(HEAD_BYTES);
    payload.truncate(bytes);
    let frame = match kind {
        TYPE_METHOD => method(&payload)?,
        TYPE_HEADER if bytes >= 14 && payload.get_u16() == BASIC => {
            // The weight is unused.
            payload.advance(2);
            Frame::Header { body_bytes: payload.get_u64(), properties: payload }
        }
        TYPE_HEADER => return Err(Malformed("a content header").into()),
        TYPE_BODY => Frame::Body(payload),
        TYPE_HEARTBEAT => Frame::Heartbeat,
        _ => return Err(Malformed("the type of a frame").into()),
    };
    Ok(Some((channel, frame)))
}

fn method(payload: &[u8]) -> Result<Frame, FrameError> {
    const MALFORMED: Malformed = Malformed("a method");
    let (mut id, mut fields) = payload.split_at_checked(4).ok_or(MALFORMED)?;
    let id = MethodId { class: id.get_u16(), method: id.get_u16() };
    let method = match (id, fields) {
        (MethodId::PUBLISH, _) => publish(fields).ok_or(MALFORMED)?,
        (MethodId::ACK, [_, _, _, _, _, _, _, _, flags]) => {
            let ack = basic::Ack { multiple: flags & 1 != 0, delivery_tag: fields.get_u64() };
            Method::Basic(basic::AMQPMethod::Ack(ack))
        }
        (MethodId::QOS, [a, b, c, d, ..]) if a | b | c | d != 0 => {
            return Err(FrameError::PrefetchSize(fields.get_u32()));
        }
        _ => parse_class(payload).map_err(|_| MALFORMED)?.1,
    };
    Ok(Frame::Method(id, method))
}

fn publish(fields: &[u8]) -> Option<Method> {
    // The first field is reserved.
    let mut rest = fields.get(2..)?;
    let mut short_string = || {
        let (length, after) = rest.split_first()?;
        let (text, after) = after.split_at_checked(usize::from(*length))?;
        rest = after;
        Some(ShortString::from(std::str::from_utf8(text).ok()?))
    };
    let exchange = short_string()?;
    let routing_key = short_string()?;
    let flags = rest.first()?;
    let publish =
        basic::Publish { exchange, routing_key, mandatory: flags & 1 != 0, immediate: flags & 2 != 0 };
    Some(Method::Basic(basic::AMQPMethod::Publish(publish)))
}

fn put_head(out: &mut impl BufMut, kind: u8, channel: u16, payload_bytes: usize) {
    out.put_u8(kind);
    out.put_u16(channel);
    out.put_u32(u32::try_from(payload_bytes).expect("a payload is far smaller than 4 GiB"));
}

fn put_method_head(out: &mut impl BufMut, channel: u16, id: MethodId, field_bytes: usize) {
    put_head(out, TYPE_METHOD, channel, 4 + field_bytes);
    out.put_u16(id.class);
    out.put_u16(id.method);
}

/// Writes a method frame. It fails, and writes nothing, if a short string contains a zero byte.
pub fn put_method(out: &mut impl BufMut, channel: u16, method: &Method) -> Result<(), Malformed> {
    let written = gen_class(method)(Vec::new().into());
    let payload = written.map_err(|_| Malformed("a string with a zero byte"))?.write;
    put_head(out, TYPE_METHOD, channel, payload.len());
    out.put_slice(&payload);
    out.put_u8(END);
    Ok(())
}

/// The fields of `basic.deliver`. Each string has at most 255 bytes.
pub struct Deliver<'a> {
    pub consumer_tag: &'a str,
    pub delivery_tag: u64,
    pub is_redelivered: bool,
    pub exchange: &'a str,
    pub routing_key: &'a str,
}

pub fn put_deliver(out: &mut impl BufMut, channel: u16, deliver: &Deliver<'_>) {
    let strings = deliver.consumer_tag.len() + deliver.exchange.len() + deliver.routing_key.len();
    put_method_head(out, channel, MethodId::DELIVER, strings + 12);
    put_short_string(out, deliver.consumer_tag);
    out.put_u64(deliver.delivery_tag);
    out.put_u8(deliver.is_redelivered.into());
    put_short_string(out, deliver.exchange);
    put_short_string(out, deliver.routing_key);
    out.put_u8(END);
}

fn put_short_string(out: &mut impl BufMut, text: &str) {
    out.put_u8(u8::try_from(text.len()).expect("a short string has at most 255 bytes"));
    out.put_slice(text.as_bytes());
}

/// Writes a publisher confirm: `basic.ack` if `is_stored`, and otherwise `basic.nack`.
pub fn put_confirm(out: &mut impl BufMut, channel: u16, number: u64, is_multiple: bool, is_stored: bool) {
    put_method_head(out, channel, if is_stored { MethodId::ACK } else { MethodId::NACK }, 9);
    out.put_u64(number);
    out.put_u8(is_multiple.into());
    out.put_u8(END);
}

pub fn put_header(out: &mut impl BufMut, channel: u16, body_bytes: usize, properties: &[u8]) {
    put_head(out, TYPE_HEADER, channel, 12 + properties.len());
    out.put_u16(BASIC);
    out.put_u16(0);
    out.put_u64(body_bytes as u64);
    out.put_slice(properties);
    out.put_u8(END);
}

/// Writes the start of a body frame. The caller follows it with the payload and [`END`], and so need not copy the payload.
pub fn put_body_head(out: &mut impl BufMut, channel: u16, payload_bytes: usize) {
    put_head(out, TYPE_BODY, channel, payload_bytes);
}
