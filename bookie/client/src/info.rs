//! Sends the requests that exist only in protocol version 3: listing a ledger's entries on a bookie, and
//! querying a bookie's free space.
//!
//! Placement and re-replication use these requests. They are rare, so each opens its own connection. A
//! missing or malformed response is an error, never an empty list.

use crate::connection::Context;
use bytes::Bytes;
use magnetar_common::bookie_request::exchange;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::v3::{self, OperationType, Request, Response};
use magnetar_proto_bookkeeper::{BookieId, Code};
use std::time::Duration;

/// Timeout for connecting to the bookie, sending one request and receiving its response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum response size. It fits the entry list of a ledger whose entries are maximally fragmented on the
/// bookie.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// The TOTAL_DISK_CAPACITY and FREE_DISK_SPACE bits of a GetBookieInfo request.
const CAPACITY_AND_FREE: i64 = 0x3;

/// The combined disk space of a bookie's ledger directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Free space in bytes.
    pub free_bytes: u64,
    /// Total capacity in bytes, or 0 if the bookie does not report it.
    pub total_bytes: u64,
}

/// An error from a request for a bookie's entry list or disk space.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InfoError {
    #[error("the connection to the bookie failed: {0}")]
    Io(#[from] std::io::Error),
    #[error("the bookie did not respond within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("the bookie rejected the request: {0:?}")]
    Rejected(Code),
    #[error("the bookie's response is malformed")]
    Malformed,
}

/// Fetches the encoded list of a ledger's entries on a bookie. Returns `None` if the bookie confirms that it
/// does not have the ledger.
pub(crate) async fn entries(
    context: &Context,
    bookie: &BookieId,
    address: &str,
    ledger: LedgerId,
) -> Result<Option<Bytes>, InfoError> {
    let request = Request {
        get_list_of_entries_of_ledger_request: Some(v3::GetListOfEntriesOfLedgerRequest {
            ledger_id: ledger.to_wire(),
        }),
        ..new_request(OperationType::GetListOfEntriesOfLedger)
    };
    let response = send_request(context, address, Some(bookie), &request).await?;
    match Code::from_v3(response.status) {
        Code::NoLedger => return Ok(None),
        Code::Ok => {}
        code => return Err(InfoError::Rejected(code)),
    }
    let list = response.get_list_of_entries_of_ledger_response.ok_or(InfoError::Malformed)?;
    if list.ledger_id != ledger.to_wire() || Code::from_v3(list.status) != Code::Ok {
        return Err(InfoError::Malformed);
    }
    list.availability_of_entries_of_ledger.map(Some).ok_or(InfoError::Malformed)
}

pub(crate) async fn disk_space(context: &Context, address: &str) -> Result<DiskSpace, InfoError> {
    let request = Request {
        get_bookie_info_request: Some(v3::GetBookieInfoRequest { requested: Some(CAPACITY_AND_FREE) }),
        ..new_request(OperationType::GetBookieInfo)
    };
    let response = send_request(context, address, None, &request).await?;
    if Code::from_v3(response.status) != Code::Ok {
        return Err(InfoError::Rejected(Code::from_v3(response.status)));
    }
    let info = response.get_bookie_info_response.ok_or(InfoError::Malformed)?;
    let bytes = |reported: Option<i64>| u64::try_from(reported?).ok();
    let free_bytes = bytes(info.free_disk_space).ok_or(InfoError::Malformed)?;
    Ok(DiskSpace { free_bytes, total_bytes: bytes(info.total_disk_capacity).unwrap_or(0) })
}

/// Builds an empty request for the operation. The transaction id is constant, because each connection carries
/// only one request.
fn new_request(operation: OperationType) -> Request {
    Request { header: v3::request_header(operation, 1), ..Request::default() }
}

async fn send_request(
    context: &Context,
    address: &str,
    expected: Option<&BookieId>,
    request: &Request,
) -> Result<Response, InfoError> {
    let ask = async {
        let (mut stream, _) = context.dial(address, expected).await?;
        Ok(exchange(&mut stream, request, FRAME_BYTES_MAX).await?)
    };
    tokio::select! {
        answer = ask => answer,
        () = context.env.clock.sleep(REQUEST_TIMEOUT) => Err(InfoError::Timeout),
    }
}
