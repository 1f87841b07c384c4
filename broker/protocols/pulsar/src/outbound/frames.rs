//! Holds payload frames that are encoded once and written to any number of connections.
//!
//! A topic builds the frames, and the connections' writer tasks write them. This module must never depend on
//! the frames' contents.

use std::io::IoSlice;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magnetar_proto_pulsar::{Command, frame};

/// Maximum size of a payload that is copied after its header instead of being written as a separate slice. A
/// separate slice costs more than such a copy: twice the size of two slices plus a reference count in memory,
/// and a step in the kernel for each of header and payload. Those costs recur for every connection, while the
/// copy is made once.
pub(crate) const COPIED_MAX: usize = 2 * 1024;

/// A generous estimate of the size of a frame header: the length fields and the command with its ids.
pub(crate) const HEADER_BYTES: usize = 64;

/// Encodes a command as a frame without a payload.
pub(crate) fn encoded(command: impl Into<Command>) -> Vec<u8> {
    let mut bytes = BytesMut::new();
    frame::encode(command.into(), &mut bytes);
    bytes.into()
}

/// A sequence of encoded frames. Large payloads are referenced without a copy; everything else is in one
/// buffer.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    /// The frame headers, each followed by its payload if that was copied.
    bytes: BytesMut,
    /// The payloads that were not copied, in order, each with the offset in `bytes` at which it belongs.
    large: Vec<(usize, Bytes)>,
    /// The end position of each frame.
    ends: Vec<FrameEnd>,
}

#[derive(Clone, Copy, Debug, Default)]
struct FrameEnd {
    /// The offset in `bytes` at which the frame ends.
    at: usize,
    /// Number of elements of `large` up to the end of the frame.
    large: usize,
    /// Number of bytes on the wire up to the end of the frame.
    len: usize,
}

impl Frames {
    /// Creates an empty sequence with capacity for frames with these payload sizes.
    pub(crate) fn with_capacity(payloads: impl Iterator<Item = usize>) -> Frames {
        let mut frames = 0;
        let mut bytes = 0;
        for len in payloads {
            frames += 1;
            bytes += HEADER_BYTES + if len > COPIED_MAX { 0 } else { len };
        }
        Frames { bytes: BytesMut::with_capacity(bytes), large: Vec::new(), ends: Vec::with_capacity(frames) }
    }

    /// Appends a frame.
    pub(crate) fn push(&mut self, command: Command, payload: &Bytes) {
        let start = self.bytes.len();
        frame::encode_with_payload(command, payload.len(), &mut self.bytes);
        let len = self.len() + self.bytes.len() - start + payload.len();
        if payload.len() > COPIED_MAX {
            self.large.push((self.bytes.len(), payload.clone()));
        } else {
            self.bytes.extend_from_slice(payload);
        }
        self.ends.push(FrameEnd { at: self.bytes.len(), large: self.large.len(), len });
    }

    /// Returns the total size of the frames on the wire.
    pub(crate) fn len(&self) -> usize {
        self.end(self.ends.len()).len
    }

    /// Returns the position at which the first `n` frames end.
    fn end(&self, n: usize) -> FrameEnd {
        n.checked_sub(1).map_or(FrameEnd::default(), |last| self.ends[last])
    }
}

/// A contiguous range of the frames in a [`Frames`].
#[derive(Clone, Debug)]
pub(crate) struct Part {
    frames: Arc<Frames>,
    start: FrameEnd,
    end: FrameEnd,
}

impl Part {
    /// Wraps one frame that is already encoded.
    pub(crate) fn of_frame(frame: Bytes) -> Part {
        let ends = vec![FrameEnd { at: 0, large: 1, len: frame.len() }];
        Part::new(&Arc::new(Frames { bytes: BytesMut::new(), large: vec![(0, frame)], ends }), 0..1)
    }

    /// Encodes one frame whose payload is `head` followed by `rest`, without copying `rest`.
    pub(crate) fn of_pieces(command: Command, head: &[u8], rest: Bytes) -> Part {
        let mut bytes = BytesMut::new();
        frame::encode_with_payload(command, head.len() + rest.len(), &mut bytes);
        bytes.extend_from_slice(head);
        let at = bytes.len();
        let ends = vec![FrameEnd { at, large: 1, len: at + rest.len() }];
        Part::new(&Arc::new(Frames { bytes, large: vec![(at, rest)], ends }), 0..1)
    }

    /// Returns the frames in `range`. Panics if the range is out of bounds.
    pub(crate) fn new(frames: &Arc<Frames>, range: Range<usize>) -> Part {
        Part { start: frames.end(range.start), end: frames.end(range.end), frames: Arc::clone(frames) }
    }

    /// Returns the size of these frames on the wire.
    pub(crate) fn len(&self) -> usize {
        self.end.len - self.start.len
    }

    /// Returns an upper bound on the number of slices that [`Self::slices`] appends.
    pub(crate) fn slices_max(&self) -> usize {
        2 * (self.end.large - self.start.large) + 1
    }

    /// Appends the I/O slices that make up these frames.
    pub(crate) fn slices<'a>(&'a self, slices: &mut Vec<IoSlice<'a>>) {
        let mut at = self.start.at;
        for (place, payload) in &self.frames.large[self.start.large..self.end.large] {
            slices.push(IoSlice::new(&self.frames.bytes[at..*place]));
            slices.push(IoSlice::new(payload));
            at = *place;
        }
        if at < self.end.at {
            slices.push(IoSlice::new(&self.frames.bytes[at..self.end.at]));
        }
    }

    /// Returns the bytes of these frames in one buffer.
    #[cfg(test)]
    pub(crate) fn to_bytes(&self) -> BytesMut {
        let mut slices = Vec::new();
        self.slices(&mut slices);
        assert!(slices.len() <= self.slices_max());
        slices.iter().flat_map(|slice| slice.iter().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use magnetar_proto_pulsar::api;

    use super::*;

    #[test]
    fn any_range_equals_its_frames_encoded_individually() {
        let sizes = [10, COPIED_MAX, COPIED_MAX + 1, 100_000, 0, 1, 5_000];
        let mut frames = Frames::with_capacity(sizes.into_iter());
        let mut alone = Vec::new();
        for (n, size) in sizes.into_iter().enumerate() {
            let payload = Bytes::from(vec![n as u8; size]);
            let command = || api::CommandSend { sequence_id: n as u64, ..Default::default() }.into();
            frames.push(command(), &payload);
            let mut bytes = BytesMut::new();
            frame::encode_with_payload(command(), size, &mut bytes);
            bytes.extend_from_slice(&payload);
            alone.push(bytes);
        }
        let frames = Arc::new(frames);
        assert_eq!(frames.len(), alone.iter().map(|bytes| bytes.len()).sum::<usize>());
        for start in 0..sizes.len() {
            for end in start..=sizes.len() {
                let part = Part::new(&frames, start..end);
                let expected = alone[start..end].concat();
                assert_eq!(part.len(), expected.len(), "{start}..{end}");
                assert_eq!(&part.to_bytes()[..], expected, "{start}..{end}");
            }
        }
    }
}
