//! Encodes and decodes the packets of a tunnel. No IO.
//!
//! The first part of a packet is its value, and the other parts are its payloads. A binary value starts with the contract's
//! layout, and a JSON value with a brace.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Contract, Message};

/// The allocation for a binary value. Most values are smaller.
const VALUE_BYTES: usize = 128;

/// A packet. The number names a call or a link, and is chosen by the broker that has opened the tunnel.
#[derive(Serialize, Deserialize)]
#[serde(bound = "")]
pub enum Packet<C: Contract> {
    Request(u64, C::Request),
    Command(u64, C::Command),
    /// The caller has closed its link, or no longer waits for the answer.
    Close(u64),
    Event(u64, C::Event),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encoding {
    Binary,
    Json,
}

fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

impl<C: Contract> Packet<C> {
    pub fn encode(self, encoding: Encoding) -> Vec<Bytes> {
        let mut parts = match &self {
            Packet::Request(_, request) => request.payloads(),
            Packet::Command(_, command) => command.payloads(),
            Packet::Close(_) => Vec::new(),
            Packet::Event(_, event) => event.payloads(),
        };
        let value = match encoding {
            Encoding::Binary => {
                let mut value = Vec::with_capacity(VALUE_BYTES);
                value.push(C::LAYOUT);
                postcard::to_extend(&self, value).expect("the lengths in a packet are known")
            }
            Encoding::Json => {
                serde_json::to_vec(&C::to_json(self, &mut parts)).expect("a packet has only string keys")
            }
        };
        parts.insert(0, value.into());
        parts
    }

    pub fn decode(parts: &[Bytes]) -> io::Result<(Packet<C>, Encoding)> {
        let (value, payloads) = parts.split_first().ok_or_else(|| invalid("a packet is empty"))?;
        let (mut packet, encoding) = match value.split_first() {
            Some((b'{', _)) => {
                (C::from_json(serde_json::from_slice(value).map_err(invalid)?), Encoding::Json)
            }
            Some((layout, rest)) if *layout == C::LAYOUT => {
                (postcard::from_bytes(rest).map_err(invalid)?, Encoding::Binary)
            }
            _ => return Err(invalid("a packet has the layout of another release")),
        };
        let restored = match &mut packet {
            Packet::Request(_, request) => request.restore(payloads),
            Packet::Command(_, command) => command.restore(payloads),
            Packet::Close(_) => Some(()),
            Packet::Event(_, event) => event.restore(payloads),
        };
        restored.ok_or_else(|| invalid("a packet has the wrong payloads"))?;
        Ok((packet, encoding))
    }
}
