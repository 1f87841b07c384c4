//! Checks OpenWire's frames, its stored messages and its typed maps.

use bytes::{BufMut, Bytes, BytesMut};
use magnetar_proto_openwire::frame::{self, Frame};
use magnetar_proto_openwire::message::{
    content_of_encoded_text, content_of_text, is_plain_utf8, text_of_content,
};
use magnetar_proto_openwire::{Command, Map, Message, VERSION_MAX, VERSION_MIN};

use crate::memory::Meter;
use crate::{assert_same, stream};

/// The input is a stream of frames in the highest version.
pub(crate) const STREAM: u8 = 0;
/// The input is one frame in the lowest version, without its length.
pub(crate) const OLD_FRAME: u8 = 1;
/// The input is the properties of a message.
pub(crate) const MAP: u8 = 2;

const FRAME_BYTES_MAX: usize = 1 << 20;

pub(crate) fn check(input: &[u8], meter: &mut Meter) -> bool {
    match input {
        [STREAM, rest @ ..] => check_stream(rest, VERSION_MAX, meter),
        [OLD_FRAME, fields @ ..] => {
            let mut stream = vec![u8::MAX];
            stream.put_u32(fields.len() as u32);
            stream.put_slice(fields);
            check_stream(&stream, VERSION_MIN, meter)
        }
        [MAP, encoded @ ..] => check_map(Bytes::copy_from_slice(encoded), meter),
        _ => false,
    }
}

fn check_stream(input: &[u8], version: i32, meter: &mut Meter) -> bool {
    frame::destination_of_first(input.get(1..).unwrap_or_default(), version);
    let decoded = stream::decode(input, meter, |buffer| frame::split(buffer, version, FRAME_BYTES_MAX));
    for frame in &decoded.frames {
        let mut out = BytesMut::new();
        if let Some((shared, rest)) = frame::put_sharing(&mut out, version, frame) {
            out.put_slice(&shared);
            out.put_slice(&rest);
        }
        let again = frame::split(&mut out, version, usize::MAX);
        assert_same(&again, &Ok(Some(frame.clone())), "a round trip changed a frame");
        if let Frame::Command(_, Command::Message(message)) = frame {
            check_message(message, meter);
        }
    }
    decoded.is_complete()
}

fn check_message(message: &Message, meter: &mut Meter) {
    assert_eq!(Message::decode(message.encode().freeze()).as_ref(), Ok(message), "storing changed a message");
    if let Some(properties) = &message.fields.properties {
        check_map(properties.clone(), meter);
    }
    if let Some(content) = &message.fields.content
        && let Some(text) = text_of_content(content)
    {
        let of_java = content_of_text(str::from_utf8(&text).expect("a text is UTF-8"));
        assert_eq!(text_of_content(&of_java).as_ref(), Some(&text), "a round trip changed a text");
        let again = if is_plain_utf8(content) { content_of_encoded_text(&text) } else { of_java };
        assert_eq!(&again, content, "a round trip changed the bytes of a text");
    }
}

fn check_map(encoded: Bytes, meter: &mut Meter) -> bool {
    let Ok(map) = meter.measure(encoded.len(), || Map::decode(encoded)) else { return false };
    assert_same(&Map::decode(map.encode()), &Ok(map), "a round trip changed a map");
    true
}
