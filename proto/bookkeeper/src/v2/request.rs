//! Encodes and decodes the requests of BookKeeper's protocol version 2.
//!
//! ```text
//! ADD         header | masterKey[20] | entry body (begins with ledgerId i64, entryId i64)
//! READ        header | ledgerId i64 | entryId i64 [| masterKey[20] when fencing]
//! BATCH_READ  header | ledgerId i64 | firstEntryId i64 | requestId i64 | maxCount i32 | maxSize i64 [| masterKey[20]]
//! AUTH        header | AuthMessage
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{
    ADD, AUTH, BATCH_READ, Flags, HEADER_BYTES, IDS_BYTES, MasterKey, PacketError, READ, header, prefix,
    take_entry, take_entry_or_newest, take_header, take_i32, take_i64, take_ledger,
};
use crate::entry::{BodyHeader, MASTER_KEY_BYTES};
use magnetar_proto_base::ids::{EntryId, LedgerId};

const BATCH_LIMITS_BYTES: usize = 8 + 4 + 8;

/// A request to a bookie in protocol version 2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// A request to store an entry.
    Add {
        /// The ledger's master key, which authorizes the write.
        master_key: MasterKey,
        /// The entry body, which the bookie stores unchanged; see [`crate::entry`]. It contains at least a
        /// complete header.
        body: Bytes,
        /// The ledger id, copied from the body's header.
        ledger_id: LedgerId,
        /// The entry id, copied from the body's header.
        entry_id: EntryId,
        /// The recovery and priority flags.
        flags: Flags,
    },
    /// A request to read one entry.
    Read {
        /// The ledger to read from.
        ledger_id: LedgerId,
        /// The entry to read, or `None` for the newest entry on the bookie.
        entry_id: Option<EntryId>,
        /// The fencing and priority flags.
        flags: Flags,
        /// The master key, which is sent only with a fencing read. The decoder accepts a fencing read without
        /// a key, and the bookie must reject it.
        master_key: Option<MasterKey>,
    },
    /// A request to read consecutive entries.
    BatchRead {
        /// The ledger to read from.
        ledger_id: LedgerId,
        /// The first entry to read.
        first_entry: EntryId,
        /// An id that the bookie repeats in its response.
        request_id: i64,
        /// Maximum number of entries to return. Zero or a negative value means no limit.
        max_count: i32,
        /// Maximum size of the whole response in bytes.
        max_size: i64,
        /// The fencing and priority flags.
        flags: Flags,
        /// The master key, which is sent only with a fencing read.
        master_key: Option<MasterKey>,
    },
    /// One step of the authentication exchange, as an encoded version 3 `AuthMessage`.
    Auth(Bytes),
}

/// Decodes a request from a frame without its length prefix. An add's entry body shares the frame's memory.
pub fn decode_request(mut packet: Bytes) -> Result<Request, PacketError> {
    let (opcode, flags) = take_header(&mut packet)?;
    match opcode {
        ADD => decode_add(packet, flags),
        READ => Ok(Request::Read {
            ledger_id: take_ledger(&mut packet)?,
            entry_id: take_entry_or_newest(&mut packet)?,
            flags,
            master_key: take_fencing_key(&mut packet, flags)?,
        }),
        BATCH_READ => Ok(Request::BatchRead {
            ledger_id: take_ledger(&mut packet)?,
            first_entry: take_entry(&mut packet)?,
            request_id: take_i64(&mut packet, "request id missing")?,
            max_count: take_i32(&mut packet, "maximum entry count missing")?,
            max_size: take_i64(&mut packet, "maximum size missing")?,
            flags,
            master_key: take_fencing_key(&mut packet, flags)?,
        }),
        AUTH => Ok(Request::Auth(packet)),
        other => Err(PacketError::UnknownOpcode(other)),
    }
}

/// Appends the request to `out` as a complete frame, including the length prefix.
pub fn encode_request(request: &Request, out: &mut BytesMut) {
    match request {
        Request::Add { master_key, body, flags, .. } => {
            encode_add_header(master_key, *flags, body, 0, out);
        }
        Request::Read { ledger_id, entry_id, flags, master_key } => {
            let key = fencing_key(master_key, *flags);
            out.put_u32(prefix(HEADER_BYTES + IDS_BYTES + key.len()));
            out.put_u32(header(READ, *flags));
            out.put_i64(ledger_id.to_wire());
            out.put_i64(EntryId::option_to_wire(*entry_id));
            out.put_slice(key);
        }
        Request::BatchRead { ledger_id, first_entry, request_id, max_count, max_size, flags, master_key } => {
            let key = fencing_key(master_key, *flags);
            out.put_u32(prefix(HEADER_BYTES + IDS_BYTES + BATCH_LIMITS_BYTES + key.len()));
            out.put_u32(header(BATCH_READ, *flags));
            out.put_i64(ledger_id.to_wire());
            out.put_i64(first_entry.to_wire());
            out.put_i64(*request_id);
            out.put_i32(*max_count);
            out.put_i64(*max_size);
            out.put_slice(key);
        }
        Request::Auth(message) => {
            out.put_u32(prefix(HEADER_BYTES + message.len()));
            out.put_u32(header(AUTH, Flags::NONE));
            out.put_slice(message);
        }
    }
}

/// Appends the part of an add request that precedes the payload. The caller must send `payload_len` bytes of
/// payload after it. `body_head` is the entry's header and digest (see `Digest::seal`), which contain the
/// ledger id and the entry id.
pub fn encode_add_header(
    master_key: &MasterKey,
    flags: Flags,
    body_head: &[u8],
    payload_len: usize,
    out: &mut BytesMut,
) {
    let len = HEADER_BYTES + MASTER_KEY_BYTES + body_head.len();
    out.reserve(size_of::<u32>() + len);
    out.put_u32(prefix(len + payload_len));
    out.put_u32(header(ADD, flags));
    out.put_slice(master_key);
    out.put_slice(body_head);
}

fn decode_add(mut packet: Bytes, flags: Flags) -> Result<Request, PacketError> {
    let master_key = take_key(&mut packet)?;
    let BodyHeader { ledger_id, entry_id, .. } =
        BodyHeader::decode(&packet).map_err(|_| PacketError::Malformed("entry header missing or invalid"))?;
    Ok(Request::Add { master_key, body: packet, ledger_id, entry_id, flags })
}

/// Returns the master key bytes to send. They are empty unless the fencing flag is set.
fn fencing_key(key: &Option<MasterKey>, flags: Flags) -> &[u8] {
    match key {
        Some(key) if flags.fencing => key,
        _ => &[],
    }
}

fn take_fencing_key(packet: &mut Bytes, flags: Flags) -> Result<Option<MasterKey>, PacketError> {
    if flags.fencing && packet.has_remaining() { take_key(packet).map(Some) } else { Ok(None) }
}

fn take_key(packet: &mut Bytes) -> Result<MasterKey, PacketError> {
    let mut key = [0; MASTER_KEY_BYTES];
    packet.try_copy_to_slice(&mut key).map_err(|_| PacketError::Malformed("master key truncated"))?;
    Ok(key)
}
