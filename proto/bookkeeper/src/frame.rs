//! Splits a BookKeeper connection's bytes into frames. In both protocol versions and directions, a frame is a
//! big-endian `u32` length followed by that many bytes.

use bytes::{Bytes, BytesMut};

use magnetar_proto_base::read_buffer::{split_frame, take_frame};

pub use magnetar_proto_base::read_buffer::{FrameTooLarge as FrameError, Next};

/// The default maximum frame size: 5 MiB for a message plus 10 KiB for headers, as Pulsar configures on
/// clients and bookies.
pub const MAX_FRAME_SIZE: usize = 5 * 1024 * 1024 + 10 * 1024;

/// A decoder that splits a connection's bytes into frames. It buffers nothing; incomplete frames stay in the
/// caller's buffer.
#[derive(Clone, Debug)]
pub struct Decoder {
    max_frame: usize,
}

impl Decoder {
    /// Creates a decoder that accepts frames of up to `max_frame` bytes, excluding the length prefix.
    pub const fn new(max_frame: usize) -> Self {
        Self { max_frame }
    }

    /// Splits the next frame off `buf` without copying, and strips its length prefix. Returns `Ok(None)` if
    /// more bytes are needed, after growing `buf` to fit the rest of the frame. After an error, the caller
    /// must close the connection.
    pub fn decode(&mut self, buf: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
        take_frame(buf, self.max_frame)
    }

    /// Splits off the next frame like [`Decoder::decode`], but never grows `buf`. A server can then allocate
    /// memory in proportion to the bytes that an untrusted peer has actually sent.
    pub fn split(&mut self, buf: &mut BytesMut) -> Result<Next, FrameError> {
        split_frame(buf, self.max_frame)
    }
}

/// The protocol version of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Version 2, which uses fixed binary layouts; see [`super::v2`].
    V2,
    /// Version 3, which uses protobuf; see [`super::v3`].
    V3,
}

impl Protocol {
    /// Detects a request's protocol version from its first byte, which is either a version number or the tag
    /// of protobuf field 1. Returns `None` if it is neither.
    pub fn of(frame: &[u8]) -> Option<Self> {
        match frame.first()? {
            0..=2 => Some(Self::V2),
            0x0a => Some(Self::V3),
            _ => None,
        }
    }
}
