//! Decodes Kafka request headers and encodes response frames. A frame is `length i32 | header | body`.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kacrab_protocol::primitives::read_unsigned_varint;
use kacrab_protocol::version::{request_header_version, response_header_version};
use kacrab_protocol::{read_i16, read_i32, read_nullable_string};

use super::{Api, ProtocolError, Text};

/// Size of a frame's length prefix in bytes.
pub const LENGTH_BYTES: usize = 4;

/// The header of a Kafka request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The type of the request.
    pub api: Api,
    /// The API version of the request body and of its response.
    pub version: i16,
    /// The id that the response repeats, so that the client can match it to the request.
    pub correlation_id: i32,
    /// The name that the client chose for itself, which may be empty.
    pub client_id: Text,
}

/// The error for a Kafka request that is malformed or unsupported.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// An ApiVersions request has a newer version than the broker supports. The broker responds in version 0,
    /// and the client retries with a supported version.
    #[error("the version of the ApiVersions request is not supported")]
    LaterApiVersions(Header),
    /// The API key or its version is not supported. Clients that send ApiVersions first never cause this
    /// error.
    #[error("API key {key} is not supported in version {version}")]
    Unsupported {
        /// The API key of the request.
        key: i16,
        /// The API version of the request.
        version: i16,
    },
    /// The request lists more partitions, topics or groups than the given limit.
    #[error("a request may list at most {0} partitions, topics or groups")]
    TooMany(usize),
    /// A field extends past the end of the frame.
    #[error("malformed request: a field extends past the end of the frame")]
    Truncated,
    /// The request does not match its schema.
    #[error("malformed request: {0}")]
    Malformed(#[from] ProtocolError),
}

impl Header {
    /// Decodes the header from a frame without its length prefix, and advances `frame` to the request body.
    pub fn read(frame: &mut Bytes) -> Result<Header, RequestError> {
        let numbers = |frame: &mut Bytes| -> Result<_, ProtocolError> {
            Ok((read_i16(frame)?, read_i16(frame)?, read_i32(frame)?))
        };
        let (key, version, correlation_id) = numbers(frame)?;
        let unadvertised = ((key, version) == (Api::ListOffsets as i16, 0)).then_some(Api::ListOffsets);
        let Some(api) = Api::served(key, version).or(unadvertised) else {
            let first =
                Header { api: Api::ApiVersions, version: 0, correlation_id, client_id: Text::default() };
            return Err(if key == Api::ApiVersions as i16 {
                RequestError::LaterApiVersions(first)
            } else {
                RequestError::Unsupported { key, version }
            });
        };
        let client_id = read_nullable_string(frame).map_err(ProtocolError::from)?.unwrap_or_default();
        if request_header_version(key, version) >= 2 {
            skip_tagged_fields(frame)?;
        }
        Ok(Header { api, version, correlation_id, client_id })
    }

    /// Appends a complete response frame for this request to `out`. `write` must append the response body in
    /// the API version that it is passed.
    pub fn answer(
        &self,
        out: &mut BytesMut,
        write: impl FnOnce(&mut BytesMut, i16) -> Result<(), ProtocolError>,
    ) -> Result<(), ProtocolError> {
        let start = out.len();
        self.begin_response(out);
        write(out, self.version)?;
        let length = out.len() - start - LENGTH_BYTES;
        set_length(&mut out[start..], length);
        Ok(())
    }

    /// Appends a placeholder for the length prefix, followed by the response header.
    pub(super) fn begin_response(&self, out: &mut BytesMut) {
        out.put_u32(0);
        out.put_i32(self.correlation_id);
        if response_header_version(self.api as i16, self.version) >= 1 {
            out.put_u8(0);
        }
    }
}

pub(super) fn set_length(frame: &mut [u8], length: usize) {
    let length = i32::try_from(length).expect("size limits keep responses far below 2 GiB");
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// Skips the tagged fields without allocating. The `kacrab_protocol` reader would reserve memory based on the
/// count that the client sent.
pub(super) fn skip_tagged_fields(rest: &mut Bytes) -> Result<(), RequestError> {
    let varint = |rest: &mut Bytes| read_unsigned_varint(rest).map_err(ProtocolError::from);
    for _ in 0..varint(rest)? {
        let _tag = varint(rest)?;
        let size = varint(rest)? as usize;
        if size > rest.len() {
            return Err(RequestError::Truncated);
        }
        rest.advance(size);
    }
    Ok(())
}
