//! Frames: `length i32 | header | body`.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kacrab_protocol::primitives::read_unsigned_varint;
use kacrab_protocol::version::{request_header_version, response_header_version};
use kacrab_protocol::{read_i16, read_i32, read_nullable_string};

use super::{Api, ProtocolError, Text};

/// Width of the length in front of a frame.
pub const LENGTH_BYTES: usize = 4;

/// What a request begins with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// What is asked for.
    pub api: Api,
    /// Of the body, and of the answer.
    pub version: i16,
    /// Repeated in the answer.
    pub correlation_id: i32,
    /// The client's own name; may be empty.
    pub client_id: Text,
}

/// The bytes are no request that is served.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// An ApiVersions request of a later version. It is answered in version 0, and the client asks again.
    #[error("ApiVersions of an unknown version")]
    LaterApiVersions(Header),
    /// Clients that ask for the versions first never send it.
    #[error("request {key} is not served in version {version}")]
    Unsupported {
        /// The API key.
        key: i16,
        /// As sent.
        version: i16,
    },
    /// It names more than one request may.
    #[error("a request may name {0} partitions, topics or groups")]
    TooMany(usize),
    /// A tagged field ends behind the frame.
    #[error("malformed request: it ends inside a tagged field")]
    Truncated,
    /// It does not follow its schema.
    #[error("malformed request: {0}")]
    Malformed(#[from] ProtocolError),
}

impl Header {
    /// Takes the header off a frame that is without its length.
    pub fn read(frame: &mut Bytes) -> Result<Header, RequestError> {
        let numbers = |frame: &mut Bytes| -> Result<_, ProtocolError> {
            Ok((read_i16(frame)?, read_i16(frame)?, read_i32(frame)?))
        };
        let (key, version, correlation_id) = numbers(frame)?;
        let Some(api) = Api::served(key, version) else {
            let first =
                Header { api: Api::ApiVersions, version: 0, correlation_id, client_id: Text::default() };
            return Err(match key == Api::ApiVersions as i16 {
                true => RequestError::LaterApiVersions(first),
                false => RequestError::Unsupported { key, version },
            });
        };
        let client_id = read_nullable_string(frame).map_err(ProtocolError::from)?.unwrap_or_default();
        if request_header_version(key, version) >= 2 {
            skip_tagged_fields(frame)?;
        }
        Ok(Header { api, version, correlation_id, client_id })
    }

    /// Appends the answer's frame, whose body `write` appends in the version that it is given.
    pub fn answer(
        &self,
        out: &mut BytesMut,
        write: impl FnOnce(&mut BytesMut, i16) -> Result<(), ProtocolError>,
    ) -> Result<(), ProtocolError> {
        let start = out.len();
        self.begin_answer(out);
        write(out, self.version)?;
        let length = out.len() - start - LENGTH_BYTES;
        set_length(&mut out[start..], length);
        Ok(())
    }

    /// Appends room for the length, and the header.
    pub(super) fn begin_answer(&self, out: &mut BytesMut) {
        out.put_u32(0);
        out.put_i32(self.correlation_id);
        if response_header_version(self.api as i16, self.version) >= 1 {
            out.put_u8(0);
        }
    }
}

pub(super) fn set_length(frame: &mut [u8], length: usize) {
    let length = i32::try_from(length).expect("answers are bounded far below 2 GiB");
    frame[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());
}

/// The crate's reader would reserve memory by their number.
pub(super) fn skip_tagged_fields(rest: &mut Bytes) -> Result<(), RequestError> {
    let varint = |rest: &mut Bytes| read_unsigned_varint(rest).map_err(ProtocolError::from);
    for _ in 0..varint(rest)? {
        let (_tag, size) = (varint(rest)?, varint(rest)? as usize);
        if size > rest.len() {
            return Err(RequestError::Truncated);
        }
        rest.advance(size);
    }
    Ok(())
}
