//! Feeds bytes to a frame decoder as a connection does.

use std::fmt::Debug;

use bytes::BytesMut;

use crate::assert_same;
use crate::memory::Meter;

/// The frames of a stream, and the error that ended it.
#[derive(Debug, PartialEq)]
pub(crate) struct Decoded<F, E> {
    pub(crate) frames: Vec<F>,
    /// The number of bytes of an incomplete last frame, or the decoder's error.
    end: Result<usize, E>,
}

impl<F, E> Decoded<F, E> {
    /// Returns whether the stream consists of complete, valid frames.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.end, Ok(0))
    }
}

/// Decodes a stream both at once and in pieces, and asserts that the results agree. The first byte of `input`
/// selects the size of the pieces, and the other bytes are the stream.
pub(crate) fn decode<F: Debug + PartialEq, E: Debug + PartialEq>(
    input: &[u8],
    meter: &mut Meter,
    next_frame: impl Fn(&mut BytesMut) -> Result<Option<F>, E>,
) -> Decoded<F, E> {
    let (size, stream) = input.split_first().unwrap_or((&0, &[]));
    let at_once = decode_pieces(stream.chunks(usize::MAX), meter, &next_frame);
    let in_pieces = decode_pieces(stream.chunks(usize::from(*size) + 1), meter, &next_frame);
    assert_same(&at_once, &in_pieces, "the result depends on how the stream was split");
    at_once
}

fn decode_pieces<'a, F, E>(
    pieces: impl Iterator<Item = &'a [u8]>,
    meter: &mut Meter,
    next_frame: impl Fn(&mut BytesMut) -> Result<Option<F>, E>,
) -> Decoded<F, E> {
    let mut buffer = BytesMut::new();
    let mut frames = Vec::new();
    for piece in pieces {
        buffer.extend_from_slice(piece);
        loop {
            match meter.measure(buffer.len(), || next_frame(&mut buffer)) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return Decoded { frames, end: Err(error) },
            }
        }
    }
    Decoded { frames, end: Ok(buffer.len()) }
}
