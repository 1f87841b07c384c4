//! Implements BookKeeper's protocol version 2, the fixed binary layouts that Pulsar's brokers use on the data
//! path.
//!
//! A packet starts with one u32: `version << 24 | opcode << 16 | flags`. Adds and single reads have no
//! request id. A response repeats the opcode, ledger and entry, and completes any one request with the same
//! three values, so each request must get exactly one response. Versions 0 and 1, which no current client
//! sends, are rejected.

mod request;
mod response;

use bytes::{Buf, Bytes};

use super::entry::MASTER_KEY_BYTES;
use magnetar_proto_base::ids::{EntryId, LedgerId};

pub use request::{Request, decode_request, encode_add_header, encode_request};
pub use response::{
    Response, decode_response, encode_batch_read_header, encode_read_header, encode_response,
};

/// A ledger's master key, which is sent with adds and fencing reads; see [`super::master_key`].
pub type MasterKey = [u8; MASTER_KEY_BYTES];

const VERSION: u8 = 2;

const ADD: u8 = 1;
const READ: u8 = 2;
const AUTH: u8 = 3;
const BATCH_READ: u8 = 7;

const HEADER_BYTES: usize = 4;
const IDS_BYTES: usize = 16;
const CODE_BYTES: usize = 4;
const REQUEST_ID_BYTES: usize = 8;

/// The option flags in a request's header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// Whether the bookie must fence the ledger before reading. Fencing requires the master key.
    pub fencing: bool,
    /// Whether the add is a recovery write, which the bookie accepts even if the ledger is fenced.
    pub recovery_add: bool,
    /// Whether the request is served before others. A read-only bookie still accepts high-priority adds.
    pub high_priority: bool,
}

/// An error from decoding a version 2 packet. The connection must be closed, because that is how clients
/// detect an unsupported opcode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PacketError {
    /// The packet has a protocol version other than 2.
    #[error("protocol version {0} is not supported")]
    Version(u8),
    /// The packet has an opcode that version 2 does not define.
    #[error("unknown opcode {0}")]
    UnknownOpcode(u8),
    /// The packet is truncated, or contains a negative id where none is allowed.
    #[error("malformed packet: {0}")]
    Malformed(&'static str),
}

impl Flags {
    const FENCING: u16 = 0x0001;
    const RECOVERY_ADD: u16 = 0x0002;
    const HIGH_PRIORITY: u16 = 0x0004;

    /// The flags of an ordinary request, with no option set.
    pub const NONE: Self = Self { fencing: false, recovery_add: false, high_priority: false };

    /// The flags of a recovery read, which fences the ledger and has high priority.
    pub const RECOVERY_READ: Self = Self { fencing: true, recovery_add: false, high_priority: true };

    /// The flags of a recovery add, which bypasses the fence and has high priority.
    pub const RECOVERY_WRITE: Self = Self { fencing: false, recovery_add: true, high_priority: true };

    /// The flags of a read that Magnetar's bookies refuse if the ledger is fenced. The flag of recovery adds has no meaning
    /// for a read in Apache's bookies, which answer as usual.
    pub const UNLESS_FENCED: Self = Self { fencing: false, recovery_add: true, high_priority: false };

    /// Decodes the flags from the header's bits. Unknown bits are ignored.
    const fn from_bits(bits: u16) -> Self {
        Self {
            fencing: bits & Self::FENCING != 0,
            recovery_add: bits & Self::RECOVERY_ADD != 0,
            high_priority: bits & Self::HIGH_PRIORITY != 0,
        }
    }

    const fn bits(self) -> u16 {
        (if self.fencing { Self::FENCING } else { 0 })
            | (if self.recovery_add { Self::RECOVERY_ADD } else { 0 })
            | (if self.high_priority { Self::HIGH_PRIORITY } else { 0 })
    }
}

fn header(opcode: u8, flags: Flags) -> u32 {
    u32::from(VERSION) << 24 | u32::from(opcode) << 16 | u32::from(flags.bits())
}

fn take_header(packet: &mut Bytes) -> Result<(u8, Flags), PacketError> {
    let header = packet.try_get_u32().map_err(|_| PacketError::Malformed("header missing"))?;
    let [version, opcode, ..] = header.to_be_bytes();
    if version != VERSION {
        return Err(PacketError::Version(version));
    }
    Ok((opcode, Flags::from_bits(header as u16)))
}

fn take_i64(packet: &mut Bytes, what: &'static str) -> Result<i64, PacketError> {
    packet.try_get_i64().map_err(|_| PacketError::Malformed(what))
}

fn take_i32(packet: &mut Bytes, what: &'static str) -> Result<i32, PacketError> {
    packet.try_get_i32().map_err(|_| PacketError::Malformed(what))
}

fn take_ledger(packet: &mut Bytes) -> Result<LedgerId, PacketError> {
    let what = "ledger id missing or negative";
    LedgerId::from_wire(take_i64(packet, what)?).ok_or(PacketError::Malformed(what))
}

fn take_entry(packet: &mut Bytes) -> Result<EntryId, PacketError> {
    let what = "entry id missing or negative";
    EntryId::from_wire(take_i64(packet, what)?).ok_or(PacketError::Malformed(what))
}

/// Reads an entry id from the packet. Returns `None` for -1, which means the newest entry, and rejects other
/// negative values.
fn take_entry_or_newest(packet: &mut Bytes) -> Result<Option<EntryId>, PacketError> {
    let what = "entry id missing or negative";
    match take_i64(packet, what)? {
        EntryId::NONE_ON_WIRE => Ok(None),
        value => EntryId::from_wire(value).map(Some).ok_or(PacketError::Malformed(what)),
    }
}

/// Converts a packet's length to the `u32` of its length prefix.
fn prefix(len: usize) -> u32 {
    u32::try_from(len).expect("the frame size limit keeps packets far below 4 GiB")
}
