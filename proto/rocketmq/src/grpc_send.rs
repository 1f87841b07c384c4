//! Splits the request of a gRPC send into its messages without decoding them.
//!
//! An empty message or key takes 2 bytes when encoded, and up to 250 times as much when decoded. A send is therefore
//! decoded one message at a time, and only after the size of everything except its body has been checked.

use bytes::{Buf, Bytes};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::Malformed;
use crate::grpc::Resource;

/// Maximum number of messages in a send, as in a batch of the remoting protocol.
pub const MESSAGES_MAX: usize = 10_000;
/// Maximum size of a message without its body. It is twice the limit on the properties.
pub const HEAD_BYTES_MAX: usize = 64 << 10;

const MESSAGE_TAG: u32 = 1;
const TOPIC_TAG: u32 = 1;
const BODY_TAG: u32 = 4;

/// Advances to the content of the next field with this tag, and returns its length, which may exceed the input.
fn find(input: &mut Bytes, wanted: u32) -> Result<Option<usize>, Malformed> {
    let invalid = |_| Malformed("a send that is not valid protobuf");
    while input.has_remaining() {
        let (tag, wire_type) = decode_key(input).map_err(invalid)?;
        if tag == wanted && wire_type == WireType::LengthDelimited {
            return Ok(Some(usize::try_from(decode_varint(input).map_err(invalid)?).unwrap_or(usize::MAX)));
        }
        skip_field(wire_type, tag, input, DecodeContext::default()).map_err(invalid)?;
    }
    Ok(None)
}

/// Returns the content of the next field with this tag.
fn next_field(input: &mut Bytes, tag: u32) -> Result<Option<Bytes>, Malformed> {
    match find(input, tag)? {
        Some(length) if length > input.len() => Err(Malformed("a field that is longer than the input")),
        length => Ok(length.map(|length| input.split_to(length))),
    }
}

/// Returns the encoded messages of a send.
pub fn split(mut request: Bytes) -> Result<Vec<Bytes>, Malformed> {
    let mut messages = Vec::new();
    while let Some(message) = next_field(&mut request, MESSAGE_TAG)? {
        if messages.len() == MESSAGES_MAX {
            return Err(Malformed("a send with more than 10,000 messages"));
        }
        let body = next_field(&mut message.clone(), BODY_TAG)?.unwrap_or_default();
        if message.len() - body.len() > HEAD_BYTES_MAX {
            return Err(Malformed("a message whose properties and keys take more than 64 KiB"));
        }
        messages.push(message);
    }
    Ok(messages)
}

/// Returns the topic of the first message, if the start of a send has it.
pub fn first_topic(mut start: Bytes) -> Option<Resource> {
    find(&mut start, MESSAGE_TAG).ok()??;
    Resource::decode(next_field(&mut start, TOPIC_TAG).ok()??).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::{Message, SendRequest, SystemProperties};

    fn encode(messages: Vec<Message>) -> Bytes {
        SendRequest { messages }.encode_to_vec().into()
    }

    #[test]
    fn a_send_is_split_into_its_messages_and_its_start_names_its_topic() {
        let topic = Resource { name: "orders".into(), ..Resource::default() };
        let message =
            Message { topic: Some(topic.clone()), body: vec![0; 1 << 20].into(), ..Message::default() };
        let request = encode(vec![message.clone(), Message::default()]);
        let decoded = split(request.clone()).unwrap().into_iter().map(|part| Message::decode(part).unwrap());
        assert!(Vec::from_iter(decoded) == [message, Message::default()]);
        assert_eq!(first_topic(request.slice(..100)), Some(topic));
        assert!(split(request.slice(..100)).is_err());
    }

    #[test]
    fn a_send_that_would_grow_without_bounds_when_decoded_is_refused() {
        assert!(split(encode(vec![Message::default(); MESSAGES_MAX])).is_ok());
        assert!(split(encode(vec![Message::default(); MESSAGES_MAX + 1])).is_err());
        let system = SystemProperties { keys: vec![String::new(); HEAD_BYTES_MAX], ..Default::default() };
        assert!(
            split(encode(vec![Message { system_properties: Some(system), ..Message::default() }])).is_err()
        );
    }
}
