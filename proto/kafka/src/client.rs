//! Encodes the requests that a mirror sends to another Kafka cluster, and decodes their responses.

use std::ops::RangeInclusive;

use bytes::{BufMut, Bytes, BytesMut};
pub use kacrab_protocol::generated::{
    api_versions_request::ApiVersionsRequestData,
    fetch_response::{AbortedTransaction, PartitionData},
    list_groups_request::ListGroupsRequestData,
};
use kacrab_protocol::generated::{
    api_versions_response, describe_configs_request, describe_configs_response, fetch_request,
    fetch_response, list_groups_response, list_offsets_request, list_offsets_response, metadata_request,
    metadata_response, offset_fetch_request, offset_fetch_response, sasl_authenticate_request,
    sasl_authenticate_response, sasl_handshake_request, sasl_handshake_response,
};
use kacrab_protocol::read_i32;
use kacrab_protocol::version::{request_header_version, response_header_version};

use super::frame::{LENGTH_BYTES, RequestError, set_length, skip_tagged_fields};
use super::{Api, ProtocolError};

const CLIENT_ID: &str = "magnetar-mirror";

/// A request with the type of its response.
pub trait Request {
    /// The type of the request.
    const API: Api;
    /// The versions that have every field which the mirror sets or reads.
    const VERSIONS: RangeInclusive<i16>;
    /// The body of the response.
    type Response;

    /// Appends the request without its header.
    fn write_body(&self, out: &mut BytesMut, version: i16) -> Result<(), ProtocolError>;

    /// Decodes a response without its header.
    fn read_response(body: &mut Bytes, version: i16) -> Result<Self::Response, ProtocolError>;
}

macro_rules! requests {
    ($($api:ident, $versions:expr, $request:ty => $response:ty;)*) => {$(
        impl Request for $request {
            const API: Api = Api::$api;
            const VERSIONS: RangeInclusive<i16> = $versions;
            type Response = $response;

            fn write_body(&self, out: &mut BytesMut, version: i16) -> Result<(), ProtocolError> {
                self.write(out, version)
            }

            fn read_response(body: &mut Bytes, version: i16) -> Result<$response, ProtocolError> {
                <$response>::read(body, version)
            }
        }
    )*};
}

requests! {
    ApiVersions, 0..=0, ApiVersionsRequestData => api_versions_response::ApiVersionsResponseData;
    SaslHandshake, 1..=1, sasl_handshake_request::SaslHandshakeRequestData
        => sasl_handshake_response::SaslHandshakeResponseData;
    SaslAuthenticate, 0..=2, sasl_authenticate_request::SaslAuthenticateRequestData
        => sasl_authenticate_response::SaslAuthenticateResponseData;
    Metadata, 4..=12, metadata_request::MetadataRequestData => metadata_response::MetadataResponseData;
    Fetch, 4..=12, fetch_request::FetchRequestData => fetch_response::FetchResponseData;
    ListOffsets, 2..=7, list_offsets_request::ListOffsetsRequestData => list_offsets_response::ListOffsetsResponseData;
    DescribeConfigs, 1..=4, describe_configs_request::DescribeConfigsRequestData
        => describe_configs_response::DescribeConfigsResponseData;
    ListGroups, 0..=4, ListGroupsRequestData => list_groups_response::ListGroupsResponseData;
    OffsetFetch, 2..=7, offset_fetch_request::OffsetFetchRequestData => offset_fetch_response::OffsetFetchResponseData;
}

/// Returns the frame of a request.
pub fn encode<R: Request>(request: &R, version: i16, correlation_id: i32) -> Result<Bytes, ProtocolError> {
    let mut out = BytesMut::new();
    out.put_u32(0);
    out.put_i16(R::API as i16);
    out.put_i16(version);
    out.put_i32(correlation_id);
    out.put_u16(CLIENT_ID.len() as u16);
    out.put_slice(CLIENT_ID.as_bytes());
    if request_header_version(R::API as i16, version) >= 2 {
        out.put_u8(0);
    }
    request.write_body(&mut out, version)?;
    let length = out.len() - LENGTH_BYTES;
    set_length(&mut out, length);
    Ok(out.freeze())
}

/// Decodes a frame without its length prefix. Returns the correlation id and the response.
pub fn decode<R: Request>(mut frame: Bytes, version: i16) -> Result<(i32, R::Response), RequestError> {
    let correlation_id = read_i32(&mut frame).map_err(ProtocolError::from)?;
    if response_header_version(R::API as i16, version) >= 1 {
        skip_tagged_fields(&mut frame)?;
    }
    Ok((correlation_id, R::read_response(&mut frame, version)?))
}
