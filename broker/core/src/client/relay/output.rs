//! Buffers the frames that are waiting to be written to a relay connection.

use std::io::IoSlice;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use magnetar_common::budget::Ticket;
use magnetar_proto_pulsar::{Command, frame};

/// Maximum size of a payload that is copied behind its header. Copying a small payload costs less than a
/// separate slice in the vectored write.
const COPIED_BYTES_MAX: usize = 2 << 10;

/// Maximum buffer capacity that is kept for reuse. A larger buffer is freed after it has been written.
const RETAINED_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
pub(super) struct Output {
    /// Commands and small payloads.
    buffer: BytesMut,
    /// Large payloads, each with the offset in `buffer` at which it belongs.
    payloads: Vec<(usize, Bytes)>,
    /// The memory charges of the queued entries. Entries stay charged until they are written, even if their
    /// producer has been dropped.
    tickets: Vec<Arc<Ticket>>,
}

impl Output {
    pub(super) fn push(&mut self, command: Command) {
        frame::encode(command, &mut self.buffer);
    }

    pub(super) fn push_entry(&mut self, command: Command, entry: Bytes, ticket: Arc<Ticket>) {
        frame::encode_with_payload(command, entry.len(), &mut self.buffer);
        if entry.len() <= COPIED_BYTES_MAX {
            self.buffer.extend_from_slice(&entry);
        } else {
            self.payloads.push((self.buffer.len(), entry));
        }
        self.tickets.push(ticket);
    }

    /// Returns the size of the commands and the small payloads.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    pub(super) fn slices(&self) -> Vec<IoSlice<'_>> {
        let mut slices = Vec::with_capacity(2 * self.payloads.len() + 1);
        let mut start = 0;
        for (offset, payload) in &self.payloads {
            slices.push(IoSlice::new(&self.buffer[start..*offset]));
            slices.push(IoSlice::new(payload));
            start = *offset;
        }
        if start < self.buffer.len() {
            slices.push(IoSlice::new(&self.buffer[start..]));
        }
        slices
    }

    pub(super) fn clear(&mut self) {
        if self.buffer.capacity() > RETAINED_BYTES_MAX {
            self.buffer = BytesMut::new();
        }
        self.buffer.clear();
        self.payloads.clear();
        self.tickets.clear();
    }
}
