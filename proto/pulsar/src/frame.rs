//! Encodes and decodes Pulsar frames. A frame contains a command; SEND and MESSAGE frames also contain a
//! message.
//!
//! ```text
//! simple   total | cmdLen | BaseCommand
//! payload  total | cmdLen | BaseCommand | 0x0e01 | crc32c | metaLen | MessageMetadata | payload
//! ```
//! `total` is a u32 that counts all bytes after itself, and `cmdLen` is a u32 that counts only the command.
//! All numbers are big-endian.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use super::api::BaseCommand;
use super::command::{Command, kind};
use magnetar_proto_base::read_buffer::{PREFIX_BYTES, take_frame};

pub use magnetar_proto_base::read_buffer::FrameTooLarge;

/// The default maximum size of a message, including its metadata. The broker announces its limit in
/// CONNECTED.
pub const MAX_MESSAGE_SIZE: usize = 5 * 1024 * 1024;

/// Number of bytes by which a frame may exceed the maximum message size, to fit the command.
pub const FRAME_PADDING: usize = 10 * 1024;

/// Maximum frame size for the default maximum message size.
pub const MAX_FRAME_SIZE: usize = MAX_MESSAGE_SIZE + FRAME_PADDING;

/// Size of the field that holds the command's length.
const COMMAND_LENGTH_BYTES: usize = 4;

/// A decoded Pulsar frame.
#[derive(Clone, Debug, PartialEq)]
pub struct Frame {
    /// The command that the peer sent.
    pub command: Command,
    /// The unchanged bytes after the command, or `None` if there are none. They share the read buffer's
    /// memory.
    pub payload: Option<Bytes>,
}

/// An error from decoding a Pulsar frame. After any of these errors, the connection must be closed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum FrameError {
    /// The frame or its command exceeds the decoder's size limit.
    #[error(transparent)]
    TooLarge(#[from] FrameTooLarge),
    /// The command's type number is not defined in the supported protocol version.
    #[error("unknown command type {0}")]
    UnknownCommand(i32),
    /// The frame's lengths are inconsistent, or the command's type does not match its body.
    #[error("malformed frame: {0}")]
    Malformed(&'static str),
    /// The command is not valid protobuf.
    #[error("malformed command: {0}")]
    Command(#[from] prost::DecodeError),
}

/// A decoder that splits a connection's bytes into frames. It buffers nothing; incomplete frames stay in the
/// caller's buffer.
#[derive(Clone, Debug)]
pub struct Decoder {
    max_frame: usize,
}

impl Decoder {
    /// Creates a decoder that accepts frames of up to `max_frame` bytes, excluding the length prefix; see
    /// [`MAX_FRAME_SIZE`]. A command may fill the whole frame.
    pub const fn new(max_frame: usize) -> Self {
        Self { max_frame }
    }

    /// Decodes the next frame from `buf`. Returns `Ok(None)` if more bytes are needed, after growing `buf` to
    /// fit the rest of the frame.
    ///
    /// After an error, the buffer's content is unspecified and the connection must be closed.
    pub fn decode(&mut self, buf: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        match take_frame(buf, self.max_frame)? {
            Some(frame) => decode_frame(frame).map(Some),
            None => Ok(None),
        }
    }
}

/// Appends a frame that contains only a command to `out`.
pub fn encode(command: Command, out: &mut BytesMut) {
    encode_with_payload(command, 0, out);
}

/// Appends the part of a frame that precedes the payload. The caller must send `payload_len` bytes after it.
pub fn encode_with_payload(command: Command, payload_len: usize, out: &mut BytesMut) {
    let command = BaseCommand { r#type: kind(&command) as i32, body: Some(command) };
    let command_len = command.encoded_len();
    let total = COMMAND_LENGTH_BYTES + command_len + payload_len;
    out.reserve(PREFIX_BYTES + COMMAND_LENGTH_BYTES + command_len);
    out.put_u32(u32::try_from(total).expect("the frame size limit keeps frames far below 4 GiB"));
    out.put_u32(command_len as u32);
    command.encode_raw(out);
}

fn decode_frame(mut frame: Bytes) -> Result<Frame, FrameError> {
    let command_len = frame
        .try_get_u32()
        .map_err(|_| FrameError::Malformed("the frame is too short to contain a command length"))?
        as usize;
    if command_len > frame.len() {
        return Err(FrameError::Malformed("the command is longer than its frame"));
    }
    let command = decode_command(frame.split_to(command_len))?;
    let payload = if frame.is_empty() { None } else { Some(frame) };
    Ok(Frame { command, payload })
}

fn decode_command(bytes: Bytes) -> Result<Command, FrameError> {
    let BaseCommand { r#type, body } = BaseCommand::decode(bytes)?;
    match body {
        Some(command) if kind(&command) as i32 == r#type => Ok(command),
        Some(_) => Err(FrameError::Malformed("the command's type does not match its body")),
        None if super::api::base_command::Type::try_from(r#type).is_err() => {
            Err(FrameError::UnknownCommand(r#type))
        }
        None => Err(FrameError::Malformed("the command has no body")),
    }
}
