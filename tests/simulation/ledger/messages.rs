//! Defines the participants of the simulation and the messages and events between them.

use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::v2::{Request, Response};
use std::rc::Rc;

/// Index of an actor: a writer, a recovery or a reader.
pub(super) type ActorId = usize;
/// Index of a bookie.
pub(super) type HostId = usize;
/// The unique id of a request.
pub(super) type CallId = u64;

/// The recipient of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Peer {
    Bookie(HostId),
    Store,
}

/// The label by which an actor matches a response to its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tag {
    /// An add for the bookie in an ensemble slot. The generation increases when that bookie is replaced.
    Add { slot: usize, generation: u64, entry: EntryId },
    /// A read of an entry, or of the last entry if `entry` is `None`.
    Ask { slot: usize, entry: Option<EntryId> },
    /// A read of the ledger's metadata.
    Get,
    /// A write of the ledger's metadata.
    Put,
}

/// A ledger's metadata and its version.
#[derive(Clone, Debug)]
pub(super) struct Versioned {
    pub(super) record: LedgerMetadata,
    pub(super) version: u64,
}

/// A request to the metadata store.
#[derive(Clone, Debug)]
pub(super) enum StoreOp {
    Get(LedgerId),
    /// Writes the metadata if the version matches, or unconditionally if the version is `None`.
    Put(LedgerId, Box<LedgerMetadata>, Option<u64>),
}

/// A response of the metadata store.
#[derive(Clone, Debug)]
pub(super) enum StoreReply {
    Record(Box<Versioned>),
    Written(u64),
    Conflict,
}

/// The result of a request. `None` means that it timed out.
#[derive(Clone, Debug)]
pub(super) enum Reply {
    Bookie(Option<Response>),
    Store(Option<StoreReply>),
}

/// A scheduled event of the simulation.
pub(super) enum Event {
    AtBookie {
        host: HostId,
        call: CallId,
        request: Rc<Request>,
    },
    AtStore {
        call: CallId,
        op: StoreOp,
    },
    AtActor {
        call: CallId,
        reply: Reply,
    },
    /// The request times out.
    TimedOut {
        call: CallId,
    },
    Timer {
        actor: ActorId,
        epoch: u64,
    },
    /// A bookie syncs its journal. The event is ignored if the bookie has crashed since it was scheduled.
    Sync {
        host: HostId,
        life: u64,
    },
    Restart {
        host: HostId,
    },
    /// Clients learn whether the bookie is up.
    Register {
        host: HostId,
    },
    Fault,
    Heal,
    /// All network partitions end.
    Join,
}
