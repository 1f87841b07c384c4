//! Decodes requests of BookKeeper protocol version 2.

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::BodyHeader;
use magnetar_proto_bookkeeper::v2::{
    Flags, MasterKey, PacketError, Request as Packet, Response, decode_request,
};
use magnetar_proto_bookkeeper::{Code, v3};
use prost::Message;

use super::batch::{Fence, Request, Wire};
use super::reply::{ReadOp, Reply};
use crate::engine::Add;

/// Maximum number of entries in a batch read if the client sets no count limit. The client's byte limit still
/// applies.
const BATCH_COUNT_MAX: usize = 1 << 16;

/// Decodes one V2 frame into a request.
pub(super) fn parse(frame: Bytes) -> Result<Request, PacketError> {
    Ok(match decode_request(frame)? {
        Packet::Add { master_key, body, ledger_id, entry_id, flags } => {
            let last_add_confirmed =
                BodyHeader::decode(&body).map_or(None, |header| header.last_add_confirmed);
            let add = Add {
                ledger: ledger_id,
                entry: entry_id,
                last_add_confirmed,
                master_key,
                recovery: flags.recovery_add,
                high_priority: flags.high_priority,
                body,
            };
            Request::Add { add, wire: Wire::V2 }
        }
        Packet::Read { ledger_id, entry_id, flags, master_key } => {
            let read = ReadOp::V2One { ledger: ledger_id, entry: entry_id };
            Request::Read { read, ledger: ledger_id, fence: fence(flags, master_key) }
        }
        Packet::BatchRead { ledger_id, first_entry, request_id, max_count, max_size, flags, master_key } => {
            let read = ReadOp::V2Batch {
                ledger: ledger_id,
                first: first_entry,
                request_id,
                count_max: usize::try_from(max_count).ok().filter(|max| *max > 0).unwrap_or(BATCH_COUNT_MAX),
                bytes_max: usize::try_from(max_size).unwrap_or(0),
            };
            Request::Read { read, ledger: ledger_id, fence: fence(flags, master_key) }
        }
        Packet::Auth(_) => {
            Request::Ready(Reply::V2(Response::Auth(no_authentication().encode_to_vec().into())))
        }
    })
}

fn fence(flags: Flags, master_key: Option<MasterKey>) -> Fence {
    match (flags.fencing, master_key) {
        (false, _) if flags == Flags::UNLESS_FENCED => Fence::Check,
        (false, _) => Fence::No,
        (true, Some(key)) => Fence::With(key),
        (true, None) => Fence::WithoutKey,
    }
}

/// Returns the authentication response that BookKeeper sends when it has no authentication plugin. Clients
/// treat it as success.
pub(super) fn no_authentication() -> v3::AuthMessage {
    v3::AuthMessage { auth_plugin_name: "AuthDisabledPlugin".into(), payload: Bytes::new() }
}

/// Builds the V2 response to an add.
pub(super) fn added(ledger_id: LedgerId, entry_id: EntryId, code: Code) -> Response {
    Response::Add { code, ledger_id, entry_id }
}
