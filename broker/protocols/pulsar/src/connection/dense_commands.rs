//! Detects a command that would take far more memory when decoded than it does on the wire. No IO.
//!
//! An empty nested message has 2 bytes, and up to 400 when decoded, so one frame could take a gigabyte.

use bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint};

/// Maximum number of nested messages and texts in a command. Clients send at most 1,000 ids in an acknowledgement by
/// default.
pub(super) const PARTS_MAX: usize = 100_000;
/// The deepest nesting of messages in a command.
const DEPTH_MAX: usize = 8;

/// Returns whether the buffer starts with a complete command that has too many parts.
#[inline]
pub(super) fn is_too_dense(buffer: &[u8]) -> bool {
    let Some((&[_, _, _, _, a, b, c, d], rest)) = buffer.split_first_chunk() else { return false };
    let bytes = u32::from_be_bytes([a, b, c, d]) as usize;
    bytes > 2 * PARTS_MAX
        && rest.get(..bytes).is_some_and(|command| count_parts(command, DEPTH_MAX) > PARTS_MAX)
}

/// Counts the fields with a length, up to the first error. A text is read as if it were a message, which soon fails.
fn count_parts(mut message: &[u8], depth: usize) -> usize {
    let mut parts = 0;
    while let Ok((_, wire_type)) = decode_key(&mut message) {
        let length = match wire_type {
            WireType::Varint => decode_varint(&mut message).map(|_| 0),
            WireType::LengthDelimited => decode_varint(&mut message),
            WireType::SixtyFourBit => Ok(8),
            WireType::ThirtyTwoBit => Ok(4),
            WireType::StartGroup | WireType::EndGroup => Ok(0),
        };
        let Some(content) = length.ok().and_then(|length| message.get(..usize::try_from(length).ok()?))
        else {
            break;
        };
        if wire_type == WireType::LengthDelimited {
            parts += 1 + depth.checked_sub(1).map_or(0, |depth| count_parts(content, depth));
        }
        message.advance(content.len());
    }
    parts
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use magnetar_proto_pulsar::{Command, api, frame};

    use super::*;

    fn is_refused(command: impl Into<Command>) -> bool {
        let mut buffer = BytesMut::new();
        frame::encode(command.into(), &mut buffer);
        is_too_dense(&buffer)
    }

    #[test]
    fn a_command_is_refused_for_its_number_of_parts_and_not_for_its_size() {
        let ack = |ids| api::CommandAck { message_id: vec![Default::default(); ids], ..Default::default() };
        assert!(!is_refused(ack(PARTS_MAX / 2)));
        assert!(is_refused(ack(PARTS_MAX + 1)));
        let fields = r#"{"name": "number", "type": "int"}, "#.repeat(100_000);
        let schema = api::Schema { schema_data: fields.into(), ..Default::default() };
        assert!(!is_refused(api::CommandGetOrCreateSchema { schema, ..Default::default() }));
    }
}
