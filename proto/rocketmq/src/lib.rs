//! Encodes and decodes RocketMQ's remoting protocol, and defines the messages of its gRPC API.
//!
//! The broker's RocketMQ handler calls this crate. Bodies stay slices of the input. This crate must never do IO or know
//! what a request does.

pub mod codes;
pub mod fields;
pub mod frame;
pub mod grpc;
pub mod grpc_send;
pub mod message;
pub mod properties;
pub mod signature;
#[cfg(test)]
mod tests;

use bytes::{Buf, Bytes};

/// The error for input that does not follow the protocol's grammar. It names the part that could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("could not decode {0}")]
pub struct Malformed(pub &'static str);

impl From<bytes::TryGetError> for Malformed {
    fn from(_: bytes::TryGetError) -> Self {
        Malformed("a number at the end of the input")
    }
}

fn take(input: &mut Bytes, length: usize) -> Result<Bytes, Malformed> {
    if input.remaining() < length {
        Err(Malformed("a field that is longer than the input"))
    } else {
        Ok(input.split_to(length))
    }
}

fn text(bytes: &[u8]) -> Result<&str, Malformed> {
    str::from_utf8(bytes).map_err(|_| Malformed("a text that is not UTF-8"))
}
