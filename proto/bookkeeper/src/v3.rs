//! Provides the protobuf messages of BookKeeper's protocol version 3, generated from
//! `schema/bookkeeper.proto`, and helpers for their headers and framing.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;

pub use generated::*;

#[allow(
    clippy::all,
    clippy::pedantic,
    unreachable_pub,
    unused_qualifications,
    rustdoc::all,
    reason = "generated"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/magnetar.bookkeeper.rs"));
}

/// Builds the header of a request with the default priority.
pub fn request_header(operation: OperationType, txn_id: u64) -> BkPacketHeader {
    BkPacketHeader {
        version: ProtocolVersion::VersionThree as i32,
        operation: operation as i32,
        txn_id,
        priority: None,
    }
}

/// Builds the header of the response to a request. It repeats the operation and the transaction id, so that
/// the client can match the response.
pub fn response_header(request: &BkPacketHeader) -> BkPacketHeader {
    BkPacketHeader {
        version: ProtocolVersion::VersionThree as i32,
        operation: request.operation,
        txn_id: request.txn_id,
        priority: None,
    }
}

/// Decodes a request from a frame without its length prefix.
pub fn decode_request(frame: Bytes) -> Result<Request, prost::DecodeError> {
    Request::decode(frame)
}

/// Decodes a response from a frame without its length prefix.
pub fn decode_response(frame: Bytes) -> Result<Response, prost::DecodeError> {
    Response::decode(frame)
}

/// Appends the message to `out` as a complete frame, including the length prefix.
pub fn encode(message: &impl Message, out: &mut BytesMut) {
    let len = message.encoded_len();
    out.reserve(size_of::<u32>() + len);
    out.put_u32(u32::try_from(len).expect("the frame size limit keeps messages far below 4 GiB"));
    message.encode_raw(out);
}
