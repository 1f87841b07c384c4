//! Provides aligned buffers for direct IO.
//!
//! The buffer needs no unsafe code: it allocates slightly more than requested and starts at the first aligned
//! address. Its memory must never move while a write from it is in progress.

use std::ops::{Deref, DerefMut};

/// The alignment that direct IO requires of offsets, lengths and buffers. It is the largest logical block
/// size of common disks.
pub const ALIGNMENT: usize = 4096;

const _: () = assert!(ALIGNMENT.is_power_of_two());

/// Rounds `length` up to a multiple of [`ALIGNMENT`].
pub const fn align_up(length: u64) -> u64 {
    length.next_multiple_of(ALIGNMENT as u64)
}

/// A growable byte buffer that starts at a multiple of [`ALIGNMENT`]. The bytes keep their address until the
/// buffer grows beyond its capacity, even if the buffer value is moved.
#[derive(Debug, Default)]
pub struct AlignedBuffer {
    /// The backing allocation. It is never resized, so it never moves. Growing allocates a new one.
    memory: Vec<u8>,
    /// Offset of the first aligned byte in `memory`.
    start: usize,
    len: usize,
}

impl AlignedBuffer {
    /// Creates an empty buffer for `capacity` bytes, rounded up to [`ALIGNMENT`].
    pub fn with_capacity(capacity: usize) -> Self {
        let memory = vec![0; capacity.next_multiple_of(ALIGNMENT) + ALIGNMENT];
        let start = memory.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        AlignedBuffer { memory, start, len: 0 }
    }

    /// Returns the number of bytes that fit without growing, which is a multiple of [`ALIGNMENT`].
    pub fn capacity(&self) -> usize {
        self.memory.len().saturating_sub(ALIGNMENT)
    }

    /// Appends `bytes`, growing the buffer if needed.
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        let at = self.start + self.len;
        self.memory[at..at + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    /// Reserves capacity for at least `additional` more bytes.
    pub fn reserve(&mut self, additional: usize) {
        let needed = self.len + additional;
        if needed > self.capacity() {
            let mut grown = AlignedBuffer::with_capacity(needed.max(2 * self.capacity()));
            grown.memory[grown.start..grown.start + self.len].copy_from_slice(self);
            grown.len = self.len;
            *self = grown;
        }
    }

    /// Appends zeros up to the next multiple of [`ALIGNMENT`].
    pub fn pad(&mut self) {
        let padded = self.len.next_multiple_of(ALIGNMENT);
        // The capacity is also a multiple of the alignment, so padding never grows the buffer.
        self.memory[self.start + self.len..self.start + padded].fill(0);
        self.len = padded;
    }

    /// Empties the buffer and keeps its capacity.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Sets the length to `len` without zeroing, for use as a read target. The added bytes hold stale data.
    pub fn resize_stale(&mut self, len: usize) {
        self.reserve(len.saturating_sub(self.len));
        self.len = len;
    }

    /// Shortens the buffer to at most `len` bytes.
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..self.start + self.len]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..self.start + self.len]
    }
}

impl AsRef<[u8]> for AlignedBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_aligned_and_kept_while_the_buffer_grows() {
        let mut buffer = AlignedBuffer::default();
        let mut expected = Vec::new();
        for n in 1..200u8 {
            let piece = vec![n; usize::from(n) * 7];
            buffer.extend_from_slice(&piece);
            expected.extend_from_slice(&piece);
            assert_eq!(buffer.as_ptr().addr() % ALIGNMENT, 0);
        }
        assert_eq!(&buffer[..], &expected[..]);
    }

    #[test]
    fn a_buffer_to_be_read_into_has_the_length_asked_for_and_stays_aligned() {
        let mut buffer = AlignedBuffer::default();
        for len in [10, ALIGNMENT, 3 * ALIGNMENT, 5] {
            buffer.resize_stale(len);
            assert_eq!(buffer.len(), len);
            assert_eq!(buffer.as_ptr().addr() % ALIGNMENT, 0);
        }
    }

    #[test]
    fn padding_overwrites_what_was_there_with_zeros() {
        let mut buffer = AlignedBuffer::with_capacity(10);
        assert_eq!(buffer.capacity(), ALIGNMENT);
        buffer.extend_from_slice(&[9; ALIGNMENT]);
        buffer.clear();
        buffer.pad();
        assert!(buffer.is_empty());
        buffer.extend_from_slice(b"abc");
        buffer.pad();
        assert_eq!(buffer.len(), ALIGNMENT);
        assert_eq!(&buffer[..3], b"abc");
        assert!(buffer[3..].iter().all(|byte| *byte == 0));
    }
}
