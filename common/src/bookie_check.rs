//! Checks that the server at an address is the expected bookie. Another one may have taken the address over, and would
//! report the expected bookie's entries as never written.
//!
//! The check is a GetBookieInfo request that asks for nothing, and has a hash of the id in the bits that BookKeeper does not
//! use. Apache's bookies and release 6abd530 ignore those bits, so they pass for any id.

use std::io;

use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_bookkeeper::v3::{self, GetBookieInfoRequest, OperationType, Request};
use magnetar_proto_bookkeeper::{BookieId, Code};

use crate::bookie_request::exchange;
use crate::net::Stream;

/// The response of a bookie with another id.
pub const MISMATCH: Code = Code::Unauthorized;

/// The bit that marks a request as a check. The hash lies just below it.
const IS_CHECK: i64 = 1 << 48;
const RESPONSE_BYTES_MAX: usize = 4 << 10;

fn requested_for(bookie: &BookieId) -> i64 {
    IS_CHECK | i64::from(crc32c(bookie.as_str().as_bytes())) << 16
}

/// Returns whether a GetBookieInfo request is meant for this bookie, or `None` if it is no check.
pub fn is_meant_for(requested: i64, bookie: &BookieId) -> Option<bool> {
    (requested >> 48 == 1).then(|| requested == requested_for(bookie))
}

/// Returns false if the server of a new connection says that it is another bookie. The caller must apply a timeout.
pub async fn may_be(stream: &mut Stream, bookie: &BookieId) -> io::Result<bool> {
    let request = Request {
        header: v3::request_header(OperationType::GetBookieInfo, 0),
        get_bookie_info_request: Some(GetBookieInfoRequest { requested: Some(requested_for(bookie)) }),
        ..Request::default()
    };
    let response = exchange(stream, &request, RESPONSE_BYTES_MAX).await?;
    Ok(Code::from_v3(response.status) != MISMATCH)
}
