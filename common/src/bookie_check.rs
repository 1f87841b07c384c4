//! Checks that the server at an address is the expected bookie. Another one may have taken the address over, and would
//! report the expected bookie's entries as never written.
//!
//! The check is a GetBookieInfo request that asks for nothing, and has a hash of the id in the bits that BookKeeper does not
//! use. Apache's bookies ignore those bits, so they pass for any id.
//!
//! With another of those bits, the same request asks a bookie whether the metadata store lists other brokers than the asker.

use std::io;

use magnetar_proto_base::checksum::crc32c;
use magnetar_proto_bookkeeper::v3::{self, GetBookieInfoRequest, OperationType, Request, Response};
use magnetar_proto_bookkeeper::{BookieId, Code};

use crate::bookie_request::exchange;
use crate::net::Stream;

/// The response of a bookie with another id.
pub const MISMATCH: Code = Code::Unauthorized;

/// The bit that marks a request as a check. The hash lies just below it.
const IS_CHECK: i64 = 1 << 48;
/// The bit that marks a request as a [`Question`].
const IS_QUESTION: i64 = 1 << 49;
const RESPONSE_BYTES_MAX: usize = 4 << 10;

fn requested_for(bookie: &BookieId) -> i64 {
    IS_CHECK | hash_bits(bookie.as_str())
}

fn hash_bits(id: &str) -> i64 {
    i64::from(crc32c(id.as_bytes())) << 16
}

/// Returns whether a GetBookieInfo request is meant for this bookie, or `None` if it is no check.
pub fn is_meant_for(requested: i64, bookie: &BookieId) -> Option<bool> {
    (requested >> 48 == 1).then(|| requested == requested_for(bookie))
}

/// Returns false if the server of a new connection says that it is another bookie. The caller must apply a timeout.
pub async fn may_be(stream: &mut Stream, bookie: &BookieId) -> io::Result<bool> {
    Ok(Code::from_v3(request_info(stream, requested_for(bookie)).await?.status) != MISMATCH)
}

async fn request_info(stream: &mut Stream, requested: i64) -> io::Result<Response> {
    let request = Request {
        header: v3::request_header(OperationType::GetBookieInfo, 0),
        get_bookie_info_request: Some(GetBookieInfoRequest { requested: Some(requested) }),
        ..Request::default()
    };
    exchange(stream, &request, RESPONSE_BYTES_MAX).await
}

/// A broker's question whether the metadata store lists another broker.
#[derive(Clone, Copy, Debug)]
pub struct Question(i64);

impl Question {
    /// Returns `None` if a GetBookieInfo request is no such question.
    pub fn of(requested: i64) -> Option<Question> {
        (requested >> 48 == IS_QUESTION >> 48).then_some(Question(requested))
    }

    pub fn is_from(self, broker: &str) -> bool {
        self.0 == IS_QUESTION | hash_bits(broker)
    }
}

/// A bookie's answer to a [`Question`]. Its number takes the place of the disks' capacity in the response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckReply {
    /// The store lists no other broker, or the bookie cannot read it. A bookie that does not know the question says this too.
    NoOtherBroker = 0,
    AnotherBroker = 1,
    /// The bookie is reading the store, and must be asked again.
    Pending = 2,
}

/// Sends a broker's [`Question`]. The caller must apply a timeout.
pub async fn ask_about_brokers(stream: &mut Stream, broker: &str) -> io::Result<CheckReply> {
    let response = request_info(stream, IS_QUESTION | hash_bits(broker)).await?;
    let number = response.get_bookie_info_response.and_then(|info| info.total_disk_capacity);
    let mut known = [CheckReply::AnotherBroker, CheckReply::Pending].into_iter();
    Ok(known.find(|check_reply| number == Some(*check_reply as i64)).unwrap_or(CheckReply::NoOtherBroker))
}
