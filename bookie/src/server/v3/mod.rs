//! Decodes requests of BookKeeper protocol version 3.

pub(super) mod availability;
pub(super) mod response;

use std::time::Duration;

use bytes::Bytes;
use magnetar_common::bookie_check;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::Code;
use magnetar_proto_bookkeeper::entry::BodyHeader;
use magnetar_proto_bookkeeper::v3::{
    AddRequest, BkPacketHeader, OperationType, ProtocolVersion, ReadRequest, Request as Packet,
    WriteLacRequest, add_request, decode_request, read_request, response_header,
};

use super::Shared;
use super::batch::{Fence, Request, Wire};
use super::long_poll::LongPoll;
use super::reply::{ReadOp, Reply};
use crate::engine::Add;
use crate::metrics::RequestKind;

/// Maximum size of an explicit LAC body, which holds only two numbers and a digest.
const LAC_BODY_BYTES_MAX: usize = 256;

/// Decodes one V3 frame into a request. A well-formed but invalid request becomes a `Request::Ready` with an
/// error response.
pub(super) fn parse(frame: Bytes) -> Result<Request, prost::DecodeError> {
    let packet = decode_request(frame)?;
    let header = response_header(&packet.header);
    if packet.header.version != ProtocolVersion::VersionThree as i32 {
        return Ok(Request::Ready(response::failed(&header, &packet, Code::BadVersion)));
    }
    let request = operation(&header, &packet);
    Ok(request.unwrap_or_else(|code| Request::Ready(response::failed(&header, &packet, code))))
}

fn operation(header: &BkPacketHeader, packet: &Packet) -> Result<Request, Code> {
    let operation = OperationType::try_from(packet.header.operation).map_err(|_| Code::BadRequest)?;
    match operation {
        OperationType::AddEntry => {
            let high_priority = packet.header.priority.is_some_and(|priority| priority > 0);
            add(header, high_priority, packet.add_request.as_ref().ok_or(Code::BadRequest)?)
        }
        OperationType::ReadEntry => read(header, packet.read_request.as_ref().ok_or(Code::BadRequest)?),
        OperationType::WriteLac => {
            write_lac(header, packet.write_lac_request.as_ref().ok_or(Code::BadRequest)?)
        }
        OperationType::ReadLac => {
            let ledger = ledger(packet.read_lac_request.as_ref().ok_or(Code::BadRequest)?.ledger_id)?;
            let read = ReadOp::V3ReadLac { header: *header, ledger };
            Ok(Request::Read { read, ledger, fence: Fence::No })
        }
        OperationType::ForceLedger => {
            let ledger = ledger(packet.force_ledger_request.as_ref().ok_or(Code::BadRequest)?.ledger_id)?;
            Ok(Request::Force { ledger, reply: response::forced(header, ledger) })
        }
        OperationType::GetListOfEntriesOfLedger => {
            let request = packet.get_list_of_entries_of_ledger_request.as_ref().ok_or(Code::BadRequest)?;
            Ok(Request::Entries { header: *header, ledger: ledger(request.ledger_id)? })
        }
        OperationType::GetBookieInfo => {
            let request = packet.get_bookie_info_request.as_ref().ok_or(Code::BadRequest)?;
            Ok(Request::Info { header: *header, requested: request.requested.unwrap_or(0) })
        }
        OperationType::Auth => Ok(Request::Ready(response::authenticated(header))),
        OperationType::StartTls => Ok(Request::StartTls { header: *header }),
        // BookKeeper does not implement these operations in V3 either.
        OperationType::RangeReadEntry | OperationType::RangeAddEntry | OperationType::BatchReadEntry => {
            Err(Code::BadRequest)
        }
    }
}

fn ledger(id: i64) -> Result<LedgerId, Code> {
    LedgerId::from_wire(id).ok_or(Code::BadRequest)
}

/// Converts a wire entry id. -1 means the last entry and becomes `None`, and other negative ids are invalid.
fn entry_or_last(id: i64) -> Result<Option<EntryId>, Code> {
    match id {
        EntryId::NONE_ON_WIRE => Ok(None),
        id => EntryId::from_wire(id).map(Some).ok_or(Code::BadRequest),
    }
}

fn master_key(key: &[u8]) -> Result<[u8; 20], Code> {
    key.try_into().map_err(|_| Code::Unauthorized)
}

/// Converts a V3 add request. The deferred-sync flag is ignored, because every add is durable before its
/// response is sent.
fn add(header: &BkPacketHeader, high_priority: bool, request: &AddRequest) -> Result<Request, Code> {
    let body = BodyHeader::decode(&request.body).map_err(|_| Code::BadRequest)?;
    if body.ledger_id.to_wire() != request.ledger_id || body.entry_id.to_wire() != request.entry_id {
        return Err(Code::BadRequest);
    }
    let add = Add {
        ledger: body.ledger_id,
        entry: body.entry_id,
        last_add_confirmed: body.last_add_confirmed,
        master_key: master_key(&request.master_key)?,
        recovery: request.flag == Some(add_request::Flag::RecoveryAdd as i32),
        high_priority,
        body: request.body.clone(),
    };
    Ok(Request::Add { add, wire: Wire::V3(*header) })
}

fn read(header: &BkPacketHeader, request: &ReadRequest) -> Result<Request, Code> {
    let ledger = ledger(request.ledger_id)?;
    let entry = entry_or_last(request.entry_id)?;
    let header = *header;
    if request.flag == Some(read_request::Flag::FenceLedger as i32) {
        let key = request.master_key.as_deref().ok_or(Code::Unauthorized)?;
        let read = ReadOp::V3One { header, ledger, entry, with_lac: false };
        return Ok(Request::Read { read, ledger, fence: Fence::With(master_key(key)?) });
    }
    let after = request.previous_lac.and_then(EntryId::from_wire);
    let read = if request.flag == Some(read_request::Flag::EntryPiggyback as i32) {
        if entry.is_some() {
            return Err(Code::BadRequest);
        }
        ReadOp::V3Next { header, ledger, after, lac_moved_ms: None }
    } else {
        ReadOp::V3One { header, ledger, entry, with_lac: true }
    };
    let timeout_ms = request.time_out.and_then(|ms| u64::try_from(ms).ok()).unwrap_or(0);
    if request.previous_lac.is_some() && timeout_ms > 0 {
        let timeout = Duration::from_millis(timeout_ms);
        return Ok(Request::LongPoll(LongPoll { read, ledger, after, timeout }));
    }
    Ok(Request::Read { read, ledger, fence: Fence::No })
}

fn write_lac(header: &BkPacketHeader, request: &WriteLacRequest) -> Result<Request, Code> {
    // The size is limited because the body stays in memory for the lifetime of the ledger.
    if request.body.len() > LAC_BODY_BYTES_MAX {
        return Err(Code::BadRequest);
    }
    Ok(Request::WriteLac {
        header: *header,
        ledger: ledger(request.ledger_id)?,
        master_key: master_key(&request.master_key)?,
        last_add_confirmed: EntryId::from_wire(request.lac),
        body: request.body.clone(),
    })
}

/// Builds the response with the bookie's total and free disk space. Blocks while querying the file system.
pub(super) fn info(shared: &Shared, header: &BkPacketHeader, requested: i64) -> Reply {
    const TOTAL: i64 = 1;
    const FREE: i64 = 2;
    if let Some(is_own) = shared.bookie.as_ref().and_then(|own| bookie_check::is_meant_for(requested, own)) {
        return response::info(header, if is_own { Code::Ok } else { bookie_check::MISMATCH }, None, None);
    }
    if let Some((witness, question)) = shared.witness.as_ref().zip(bookie_check::Question::of(requested)) {
        return response::info(header, Code::Ok, Some(witness.answer(question) as i64), None);
    }
    let metrics = shared.shards.metrics();
    let begun = metrics.now();
    // All shards have their ledgers on the same disks.
    let space = shared.shards.all()[0].space();
    metrics.server.ended(RequestKind::Info, space.is_ok(), metrics.now() - begun);
    match space {
        Ok((free, total)) => {
            let wanted =
                |bit, bytes| (requested & bit != 0).then(|| i64::try_from(bytes).unwrap_or(i64::MAX));
            response::info(header, Code::Ok, wanted(TOTAL, total), wanted(FREE, free))
        }
        Err(error) => {
            tracing::error!(
                %error,
                "could not read the disk space of the ledger directories; returning an I/O error to the \
                 client"
            );
            response::info(header, Code::Io, None, None)
        }
    }
}
