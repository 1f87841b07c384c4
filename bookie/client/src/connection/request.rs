//! Defines the requests to a bookie, each with the channel for its response.

use crate::protocol::writer::AddOutcome;
use bytes::{Bytes, BytesMut};
use futures::channel::mpsc;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::Code;
use magnetar_proto_bookkeeper::v2::{self, Flags, MasterKey, Request};
use tokio::sync::oneshot;

/// Estimated memory of a pending entry in addition to its payload: the encoded header, and its slots in
/// queues and maps.
pub(crate) const ENTRY_OVERHEAD: usize = 256;

/// The outcome of one add on one bookie, which is sent back to the ledger's writer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AddDone {
    /// The ensemble slot that the add was sent to. `generation` identifies which bookie was in the slot at
    /// that time.
    pub(crate) slot: usize,
    pub(crate) generation: u64,
    pub(crate) entry: EntryId,
    pub(crate) payload_bytes: usize,
    pub(crate) outcome: AddOutcome,
}

/// An outgoing request to store one entry on a bookie.
pub(crate) struct Add {
    pub(crate) ledger: LedgerId,
    pub(crate) entry: EntryId,
    /// The encoded bytes that precede the payload. All bookies of the write set share them.
    pub(crate) head: Bytes,
    pub(crate) payload: Bytes,
    pub(crate) reply: AddReply,
}

/// The reply channel of an add. It delivers exactly one outcome, and reports `Failed` if it is dropped
/// without a response.
pub(crate) struct AddReply {
    to: Option<mpsc::UnboundedSender<AddDone>>,
    /// The message to send. Its `outcome` is filled in when it is sent.
    done: AddDone,
}

impl AddReply {
    pub(crate) fn new(
        to: mpsc::UnboundedSender<AddDone>,
        slot: usize,
        generation: u64,
        entry: EntryId,
        payload_bytes: usize,
    ) -> Self {
        let done = AddDone { slot, generation, entry, payload_bytes, outcome: AddOutcome::Failed };
        Self { to: Some(to), done }
    }

    pub(super) fn answer(mut self, outcome: AddOutcome) {
        self.send(outcome);
    }

    fn send(&mut self, outcome: AddOutcome) {
        if let Some(to) = self.to.take() {
            // The send fails only if the writer has been dropped, in which case the outcome is not needed.
            let _ = to.unbounded_send(AddDone { outcome, ..self.done });
        }
    }
}

impl Drop for AddReply {
    fn drop(&mut self) {
        self.send(AddOutcome::Failed);
    }
}

/// The response to a read: the status code, with the entry body if the code is [`Code::Ok`]. `None` means
/// that the bookie did not respond.
pub(crate) type ReadResponse = Option<(Code, Option<Bytes>)>;

/// The response to a batch read: the status code, with consecutive entry bodies if the code is [`Code::Ok`].
/// `None` means that the bookie did not respond.
pub(crate) type BatchReadResponse = Option<(Code, Vec<Bytes>)>;

/// An outgoing read of one entry. If it is dropped before the response arrives, the caller receives `None`.
pub(super) struct Read {
    pub(super) ledger: LedgerId,
    pub(super) entry: Option<EntryId>,
    pub(super) flags: Flags,
    pub(super) key: Option<MasterKey>,
    pub(super) reply: oneshot::Sender<ReadResponse>,
}

/// An outgoing read of consecutive entries. If it is dropped before the response arrives, the caller receives
/// `None`.
pub(super) struct BatchRead {
    pub(super) ledger: LedgerId,
    pub(super) first: EntryId,
    pub(super) count: i32,
    pub(super) bytes: i64,
    /// The request id, which is unique within the connection.
    pub(super) id: i64,
    pub(super) reply: oneshot::Sender<BatchReadResponse>,
}

pub(super) enum OutgoingRequest {
    Add(Add),
    Read(Read),
    BatchRead(BatchRead),
}

/// The key that matches a response to its request. Protocol version 2 has request ids only for batch reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum RequestKey {
    Add(LedgerId, EntryId),
    Read(LedgerId, Option<EntryId>),
    BatchRead(i64),
}

impl OutgoingRequest {
    pub(super) fn key(&self) -> RequestKey {
        match self {
            OutgoingRequest::Add(add) => RequestKey::Add(add.ledger, add.entry),
            OutgoingRequest::Read(read) => RequestKey::Read(read.ledger, read.entry),
            OutgoingRequest::BatchRead(read) => RequestKey::BatchRead(read.id),
        }
    }

    /// Returns the bytes that this request counts toward the connection's outstanding total. Reads count as
    /// zero.
    pub(super) fn bytes(&self) -> usize {
        match self {
            OutgoingRequest::Add(add) => add.payload.len() + ENTRY_OVERHEAD,
            OutgoingRequest::Read(_) | OutgoingRequest::BatchRead(_) => 0,
        }
    }

    /// Appends the encoded request to `slices`. An add's header and payload are shared, not copied.
    pub(super) fn encode(&self, slices: &mut Vec<Bytes>) {
        let request = match self {
            OutgoingRequest::Add(add) => {
                slices.push(add.head.clone());
                if !add.payload.is_empty() {
                    slices.push(add.payload.clone());
                }
                return;
            }
            OutgoingRequest::Read(read) => Request::Read {
                ledger_id: read.ledger,
                entry_id: read.entry,
                flags: read.flags,
                master_key: read.key,
            },
            OutgoingRequest::BatchRead(read) => Request::BatchRead {
                ledger_id: read.ledger,
                first_entry: read.first,
                request_id: read.id,
                max_count: read.count,
                max_size: read.bytes,
                flags: Flags::NONE,
                master_key: None,
            },
        };
        let mut out = BytesMut::new();
        v2::encode_request(&request, &mut out);
        slices.push(out.freeze());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_payload_that_is_written_to_the_socket_is_the_callers_own_memory() {
        let payload = Bytes::from(vec![7; 100_000]);
        let (to, _done) = mpsc::unbounded();
        let mut slices = Vec::new();
        for slot in 0..3 {
            let add = Add {
                ledger: LedgerId(1),
                entry: EntryId(1),
                head: Bytes::from_static(b"head"),
                payload: payload.clone(),
                reply: AddReply::new(to.clone(), slot, 0, EntryId(1), payload.len()),
            };
            OutgoingRequest::Add(add).encode(&mut slices);
        }
        let written: Vec<_> = slices.iter().filter(|slice| slice.len() == payload.len()).collect();
        assert_eq!(written.len(), 3);
        assert!(written.iter().all(|slice| slice.as_ptr() == payload.as_ptr()));
    }
}
