//! Decodes the headers of the requests about transactions, and encodes their response frames. These requests
//! are not variants of [`crate::Api`], because that enum is released and cannot grow.

use std::ops::RangeInclusive;

use bytes::{Buf, BufMut, Bytes, BytesMut};
pub use kacrab_protocol::generated::{
    add_offsets_to_txn_request, add_offsets_to_txn_response, add_partitions_to_txn_request,
    add_partitions_to_txn_response, describe_producers_request, describe_producers_response,
    describe_transactions_request, describe_transactions_response, end_txn_request, end_txn_response,
    list_transactions_request, list_transactions_response, txn_offset_commit_request,
    txn_offset_commit_response, write_txn_markers_request, write_txn_markers_response,
};
use kacrab_protocol::read_nullable_string;
use kacrab_protocol::version::{request_header_version, response_header_version};

use crate::ProtocolError;
use crate::frame::{LENGTH_BYTES, RequestError, set_length, skip_tagged_fields};

/// A request type about transactions. The discriminant is the API key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    AddPartitionsToTxn = 24,
    AddOffsetsToTxn = 25,
    EndTxn = 26,
    WriteTxnMarkers = 27,
    TxnOffsetCommit = 28,
    DescribeProducers = 61,
    DescribeTransactions = 65,
    ListTransactions = 66,
}

impl Api {
    /// Every request type, with its range of supported versions.
    pub const ALL: &[(Api, RangeInclusive<i16>)] = &[
        // Later versions are only for requests between Kafka's brokers.
        (Api::AddPartitionsToTxn, 0..=3),
        (Api::AddOffsetsToTxn, 0..=4),
        (Api::EndTxn, 0..=5),
        (Api::WriteTxnMarkers, 1..=1),
        (Api::TxnOffsetCommit, 0..=5),
        (Api::DescribeProducers, 0..=0),
        (Api::DescribeTransactions, 0..=0),
        (Api::ListTransactions, 0..=1),
    ];

    /// Returns the (key, minimum version, maximum version) entries for an ApiVersions response.
    pub fn announced() -> impl Iterator<Item = (i16, i16, i16)> {
        Self::ALL.iter().map(|(api, versions)| (*api as i16, *versions.start(), *versions.end()))
    }
}

/// The header of a request about transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub api: Api,
    pub version: i16,
    correlation_id: i32,
}

impl Header {
    /// Decodes the header from a frame without its length prefix, and advances `frame` to the request body.
    /// Returns `None`, and leaves the frame unchanged, for any other request.
    pub fn read(frame: &mut Bytes) -> Result<Option<Header>, RequestError> {
        let Some(mut numbers) = frame.get(..8) else { return Ok(None) };
        let key = numbers.get_i16();
        let version = numbers.get_i16();
        let correlation_id = numbers.get_i32();
        let found = Api::ALL.iter().find(|(api, versions)| *api as i16 == key && versions.contains(&version));
        let Some(&(api, _)) = found else { return Ok(None) };
        frame.advance(8);
        let _client_id = read_nullable_string(frame).map_err(ProtocolError::from)?;
        if request_header_version(key, version) >= 2 {
            skip_tagged_fields(frame)?;
        }
        Ok(Some(Header { api, version, correlation_id }))
    }

    /// Appends a complete response frame to `out`, like [`crate::frame::Header::answer`].
    pub fn answer(
        &self,
        out: &mut BytesMut,
        write: impl FnOnce(&mut BytesMut, i16) -> Result<(), ProtocolError>,
    ) -> Result<(), ProtocolError> {
        let start = out.len();
        out.put_u32(0);
        out.put_i32(self.correlation_id);
        if response_header_version(self.api as i16, self.version) >= 1 {
            out.put_u8(0);
        }
        write(out, self.version)?;
        let length = out.len() - start - LENGTH_BYTES;
        set_length(&mut out[start..], length);
        Ok(())
    }
}
