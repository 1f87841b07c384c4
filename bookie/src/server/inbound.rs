//! Decodes a connection's bytes into requests. Connections, property tests and the fuzz target all use this
//! code. The decoder must never allocate much more memory than the bytes that have actually arrived; see
//! [`Inbound::space`].

use bytes::{Bytes, BytesMut};
use magnetar_proto_bookkeeper::frame::{Decoder, FrameError, Next, Protocol};
use magnetar_proto_bookkeeper::v2::PacketError;

use super::batch::Request;
use super::{v2, v3};

/// Buffer size for one socket read on a busy connection. It is small compared with the write cache, because a
/// cached entry keeps its whole buffer in memory.
const READ_BYTES: usize = 128 << 10;

/// Size of a connection's first read buffer. The size doubles with each new buffer, so that an idle
/// connection uses little memory.
const READ_BYTES_FIRST: usize = 4 << 10;

/// Minimum free buffer space for a socket read. With less space, the buffer is grown first.
const READ_BYTES_MIN: usize = 4 << 10;

/// The reason why a connection's bytes cannot be decoded. The connection must be closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadRequest {
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("not a BookKeeper request (first byte {first:#04x})")]
    Protocol { first: u8 },
    #[error("received an empty frame")]
    Empty,
    #[error("{0}")]
    V2(#[from] PacketError),
    #[error("malformed V3 request: {0}")]
    V3(#[from] prost::DecodeError),
}

/// The read buffer and the request decoder of one connection.
pub(crate) struct Inbound {
    decoder: Decoder,
    buffer: BytesMut,
    /// Number of bytes still missing from the partial frame in `buffer`.
    missing: usize,
    /// Size of the next buffer allocation.
    read_bytes: usize,
    /// Whether the connection has sent a V2 request, after which all its requests are decoded as V2.
    v2_only: bool,
}

impl Inbound {
    pub(crate) fn new(frame_bytes_max: usize) -> Self {
        Inbound {
            decoder: Decoder::new(frame_bytes_max),
            buffer: BytesMut::new(),
            missing: 0,
            read_bytes: READ_BYTES_FIRST,
            v2_only: false,
        }
    }

    /// Returns the buffer, with free space at its end for the next read. The buffer never exceeds
    /// [`READ_BYTES`] plus twice the received part of the current frame, so announcing a large frame does not
    /// allocate memory for it.
    pub(crate) fn space(&mut self) -> &mut BytesMut {
        let spare = self.buffer.capacity() - self.buffer.len();
        // A frame must be contiguous, so reserving space for its remainder early avoids a copy.
        let needed = if (1..=READ_BYTES).contains(&self.missing) { self.missing } else { READ_BYTES_MIN };
        if spare < needed {
            let growth_max = self.buffer.len().max(READ_BYTES);
            self.buffer.reserve(self.missing.min(growth_max).max(self.read_bytes));
            self.read_bytes = READ_BYTES.min(self.read_bytes * 2);
        }
        &mut self.buffer
    }

    /// Replaces the empty buffer with one that holds the next bytes of the connection.
    pub(super) fn continue_with(&mut self, buffer: BytesMut) {
        assert!(self.is_empty(), "undecoded bytes must not be discarded");
        self.buffer = buffer;
        // A cached entry keeps its whole buffer in memory, so the reads between two such buffers start small again.
        self.read_bytes = READ_BYTES_FIRST;
    }

    /// Returns whether the buffer holds no undecoded bytes.
    pub(super) fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// Returns the total size of the frame being received, if its remainder is larger than one ordinary read.
    pub(super) fn large_frame(&self) -> Option<usize> {
        (self.missing > READ_BYTES).then_some(self.buffer.len() + self.missing)
    }

    /// Decodes the next request. Returns `None` if no complete frame has arrived.
    pub(crate) fn next(&mut self) -> Result<Option<Request>, BadRequest> {
        self.missing = 0;
        match self.decoder.split(&mut self.buffer)? {
            Next::Frame(frame) => self.parse(frame).map(Some),
            Next::Missing(bytes) => {
                self.missing = bytes;
                Ok(None)
            }
        }
    }

    fn parse(&mut self, frame: Bytes) -> Result<Request, BadRequest> {
        let first = *frame.first().ok_or(BadRequest::Empty)?;
        match Protocol::of(&frame) {
            _ if self.v2_only => Ok(v2::parse(frame)?),
            Some(Protocol::V2) => {
                self.v2_only = true;
                Ok(v2::parse(frame)?)
            }
            Some(Protocol::V3) => Ok(v3::parse(frame)?),
            None => Err(BadRequest::Protocol { first }),
        }
    }
}
