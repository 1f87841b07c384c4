//! Builds a protobuf message in which every field is set. It finds the fields by probing the message's decoder,
//! so a new field needs no change here.

use prost::encoding::{WireType, encode_key, encode_varint};

use super::DENSE_ITEMS;

/// The highest field number that is probed.
const TAG_MAX: u32 = 40;
/// Maximum nesting of messages. Pulsar's message id contains itself.
const DEPTH_MAX: usize = 4;

/// Encodes a length-delimited field.
pub(super) fn field(tag: u32, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_key(tag, WireType::LengthDelimited, &mut out);
    encode_varint(content.len() as u64, &mut out);
    out.extend_from_slice(content);
    out
}

/// Encodes a long list of empty items. `path` has the field numbers from the outermost message to the list.
pub(super) fn dense_list(path: &[u32]) -> Vec<u8> {
    let (list, outer) = path.split_last().expect("a path ends with its list");
    outer.iter().rfold(field(*list, &[]).repeat(DENSE_ITEMS), |inner, tag| field(*tag, &inner))
}

/// Encodes a message with every field that the decoder `is_valid` knows.
pub(super) fn filled(is_valid: &dyn Fn(&[u8]) -> bool) -> Vec<u8> {
    filled_to_depth(is_valid, DEPTH_MAX)
}

fn filled_to_depth(is_valid: &dyn Fn(&[u8]) -> bool, depth: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for tag in 1..=TAG_MAX {
        let candidates = [
            number(tag, WireType::Varint, &[1]),
            number(tag, WireType::ThirtyTwoBit, &1.5_f32.to_le_bytes()),
            number(tag, WireType::SixtyFourBit, &1.5_f64.to_le_bytes()),
            // These bytes are not a valid message.
            field(tag, b"text"),
        ];
        // A decoder skips an unknown field of any type.
        if candidates.iter().all(|candidate| is_valid(candidate)) {
            continue;
        }
        if let Some(scalar) = candidates.iter().find(|candidate| is_valid(candidate)) {
            out.extend_from_slice(scalar);
        } else if depth > 0 {
            let inner = filled_to_depth(&|inner| is_valid(&field(tag, inner)), depth - 1);
            out.extend(field(tag, &inner));
        }
    }
    out
}

fn number(tag: u32, wire_type: WireType, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    encode_key(tag, wire_type, &mut out);
    out.extend_from_slice(value);
    out
}
