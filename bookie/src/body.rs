//! Defines an entry body whose end may be shared with other entries, as when a broker publishes one message to many
//! queues. The write cache finds these tails, and the journal and the entry logs store each of them once in a file.
//! Stored data must never refer to another file, so that a tail needs no lifetime of its own.

use std::sync::Arc;

use bytes::Bytes;

/// The bytes of an entry, which are `head` followed by `tail`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Body {
    /// The entry's own bytes, which start with the ledger id, the entry id and the LAC.
    pub(crate) head: Bytes,
    pub(crate) tail: Option<Arc<Tail>>,
}

/// The bytes with which several entries end.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Tail {
    pub(crate) id: TailId,
    pub(crate) bytes: Bytes,
}

/// The origin of a tail. Within one engine, tails with the same id have the same bytes. An id is never stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum TailId {
    Received { number: u64 },
    InJournal { sequence: u64 },
    InLog { log: u64, offset: u64 },
}

impl Body {
    /// Returns the length of the whole entry.
    pub(crate) fn len(&self) -> usize {
        self.head.len() + self.tail_len()
    }

    pub(crate) fn tail_len(&self) -> usize {
        self.tail.as_ref().map_or(0, |tail| tail.bytes.len())
    }

    /// Returns the whole entry, which is copied if it has a tail.
    pub(crate) fn into_bytes(self) -> Bytes {
        match self.tail {
            None => self.head,
            Some(tail) => Bytes::from([&self.head[..], &tail.bytes[..]].concat()),
        }
    }
}

impl From<Bytes> for Body {
    fn from(head: Bytes) -> Self {
        Body { head, tail: None }
    }
}
