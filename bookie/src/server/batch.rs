//! Applies the requests from one socket read in a single turn of each engine, and decides when each response is
//! sent. A successful add, and any response to a fencing read, is sent only after the journal is durable.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::Code;
use magnetar_proto_bookkeeper::v2::encode_response;
use magnetar_proto_bookkeeper::v3::{self, BkPacketHeader, Response};
use tokio::sync::OwnedSemaphorePermit;

use super::admission::Admission;
use super::durable::Durable;
use super::long_poll::{LongPoll, WaitingPoll};
use super::read_queue::QueuedRead;
use super::reply::{ReadOp, Reply};
use super::tally::Tally;
use super::v3::{availability, response};
use super::{Peer, Shared, v2};
use crate::engine::{Add, ENTRY_OVERHEAD_BYTES, Turn, WriteRejected};
use crate::metrics::RequestKind;

/// Maximum bytes of adds per engine turn, so that no batch holds the engine lock for long.
const TURN_BYTES: usize = 1 << 20;

/// Maximum number of requests per engine turn. This limits the time under the engine lock, and also memory,
/// because a decoded small request is much larger than its wire size.
const TURN_REQUESTS: usize = 1024;

/// A decoded request of either protocol version.
pub(crate) enum Request {
    Add {
        add: Add,
        wire: Wire,
    },
    Read {
        read: ReadOp,
        ledger: LedgerId,
        fence: Fence,
    },
    LongPoll(LongPoll),
    WriteLac {
        header: BkPacketHeader,
        ledger: LedgerId,
        master_key: [u8; 20],
        last_add_confirmed: Option<EntryId>,
        body: Bytes,
    },
    Entries {
        header: BkPacketHeader,
        ledger: LedgerId,
    },
    /// A request for the bookie's total and free disk space.
    Info {
        header: BkPacketHeader,
        /// A bit mask that selects the fields of the response.
        requested: i64,
    },
    /// A request to upgrade the connection to TLS.
    StartTls {
        header: BkPacketHeader,
    },
    /// A request whose response is sent once all earlier writes to the ledger are durable.
    Force {
        ledger: LedgerId,
        reply: Response,
    },
    Ready(Reply),
}

impl Request {
    fn ledger(&self) -> Option<LedgerId> {
        match self {
            Request::Add { add, .. } => Some(add.ledger),
            Request::LongPoll(poll) => Some(poll.ledger),
            Request::Read { ledger, .. }
            | Request::WriteLac { ledger, .. }
            | Request::Entries { ledger, .. }
            | Request::Force { ledger, .. } => Some(*ledger),
            Request::Info { .. } | Request::StartTls { .. } | Request::Ready(_) => None,
        }
    }
}

/// The protocol version in which the response to an add is encoded.
pub(crate) enum Wire {
    V2,
    V3(BkPacketHeader),
}

/// Whether a read fences its ledger first.
pub(crate) enum Fence {
    No,
    With([u8; 20]),
    /// Fencing was requested without a master key, so the request is rejected as unauthorised.
    WithoutKey,
    /// The read fences nothing, and is rejected if the ledger is fenced already.
    Check,
}

pub(super) struct Batch {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    /// The requests for each shard.
    parts: Vec<Part>,
    is_full: bool,
}

#[derive(Default)]
struct Part {
    requests: Vec<Request>,
    /// The write cache capacity that the adds in `requests` need, in bytes.
    add_bytes: usize,
}

impl Batch {
    pub(super) fn new(shared: Arc<Shared>, peer: Arc<Peer>) -> Self {
        let parts = shared.shards.all().iter().map(|_| Part::default()).collect();
        Batch { shared, peer, parts, is_full: false }
    }

    pub(super) fn push(&mut self, request: Request) {
        let request = match request {
            // This request queries the file system, so it is handled here, outside the engine lock.
            Request::Info { header, requested } => {
                Request::Ready(super::v3::info(&self.shared, &header, requested))
            }
            // A TLS upgrade gets here only if it is not the first request or TLS is not configured, so reject
            // it.
            Request::StartTls { header } => Request::Ready(response::no_tls(&header)),
            request => request,
        };
        let part = &mut self.parts[request.ledger().map_or(0, |ledger| self.shared.shards.number_of(ledger))];
        if let Request::Add { add, .. } = &request {
            part.add_bytes += add.body.len() + ENTRY_OVERHEAD_BYTES;
        }
        part.requests.push(request);
        self.is_full |= part.add_bytes >= TURN_BYTES || part.requests.len() >= TURN_REQUESTS;
    }

    /// Returns whether the batch has reached its size limit and must be applied.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Applies the requests of each ledger in order and empties the batch. Waits for write cache capacity first.
    /// Returns false if the batch was empty.
    pub(super) async fn apply(&mut self) -> bool {
        let mut has_applied = false;
        for shard in 0..self.parts.len() {
            if self.parts[shard].requests.is_empty() {
                continue;
            }
            let received = self.shared.shards.metrics().now();
            let permit = self.reserve_cache(shard).await;
            self.take_turn(shard, permit, received);
            has_applied = true;
        }
        self.is_full = false;
        has_applied
    }

    /// Applies the batch like [`apply`](Self::apply), but rejects the adds instead of waiting if the write
    /// cache is full.
    pub(super) fn apply_at_once(&mut self) {
        for shard in 0..self.parts.len() {
            let permit = self.reserve_cache(shard).now_or_never().flatten();
            self.take_turn(shard, permit, self.shared.shards.metrics().now());
        }
        self.is_full = false;
    }

    /// Waits for write cache capacity for a shard's adds. Returns `None` if there are no adds or the disks
    /// are full.
    async fn reserve_cache(&self, shard: usize) -> Option<OwnedSemaphorePermit> {
        match self.parts[shard].add_bytes {
            0 => None,
            bytes => self.shared.shards.all()[shard].reserve_cache(bytes).await,
        }
    }

    fn take_turn(&mut self, shard: usize, permit: Option<OwnedSemaphorePermit>, received: Duration) {
        let Part { requests, add_bytes } = std::mem::take(&mut self.parts[shard]);
        let adds = add_bytes > 0;
        let metrics = self.shared.shards.metrics();
        let mut output = TurnOutput::new(&self.shared, &self.peer, Tally::new(received, metrics.now()));
        let mut turn = self.shared.shards.all()[shard].turn();
        if adds && permit.is_none() {
            turn.reject_adds();
        }
        for request in requests {
            output.handle(&mut turn, request);
        }
        let TurnOutput {
            now,
            admission,
            on_disk,
            frames,
            fenced_reads,
            long_polls,
            pending_bytes,
            tally,
            ..
        } = output;
        tally.record_immediate(metrics);
        let token = (!frames.is_empty() || !fenced_reads.is_empty()).then(|| {
            self.peer.outbound.add_pending(pending_bytes);
            Durable { peer: self.peer.clone(), frames, reads: fenced_reads, pending_bytes, tally }
        });
        turn.finish(permit, token);
        if !long_polls.is_empty() {
            self.peer.long_polls.wait(&self.shared, &self.peer, long_polls);
        }
        if !on_disk.is_empty() {
            self.peer.reads.push(on_disk);
        }
        if !now.is_empty() {
            self.peer.outbound.push(now, admission.ticket());
            self.peer.outbound.wake();
        }
    }
}

/// The responses produced by one engine turn, grouped by the event that each is waiting for.
struct TurnOutput<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    /// Responses that can be sent immediately.
    now: Vec<Reply>,
    admission: Admission<'a>,
    /// Reads that need the disk, or that must wait until earlier responses have been sent.
    on_disk: Vec<QueuedRead>,
    /// Encoded responses to send once the turn is durable.
    frames: BytesMut,
    fenced_reads: Vec<QueuedRead>,
    /// Long polls that are waiting for their ledger to change.
    long_polls: Vec<WaitingPoll>,
    /// Total bytes of the writes that are waiting for the journal.
    pending_bytes: usize,
    tally: Tally,
}

impl<'a> TurnOutput<'a> {
    fn new(shared: &'a Shared, peer: &'a Peer, tally: Tally) -> Self {
        TurnOutput {
            shared,
            peer,
            now: Vec::new(),
            admission: Admission::new(&shared.reply_bytes, &peer.outbound),
            on_disk: Vec::new(),
            frames: BytesMut::new(),
            fenced_reads: Vec::new(),
            long_polls: Vec::new(),
            pending_bytes: 0,
            tally,
        }
    }

    /// Counts a response in the metrics and queues it for immediate sending.
    fn reply(&mut self, kind: RequestKind, reply: Reply) {
        self.tally.now(kind, &reply);
        self.now.push(reply);
    }

    fn handle(&mut self, turn: &mut Turn<'_, Durable>, request: Request) {
        match request {
            Request::Add { add, wire } => self.add(turn, add, wire),
            Request::Read { read, ledger, fence } => self.read(turn, read, ledger, fence),
            Request::LongPoll(poll) => {
                let ledger = poll.ledger;
                match self.peer.long_polls.register(self.shared, turn, poll) {
                    Ok(long_polls) => self.long_polls.push(long_polls),
                    Err(read) => self.read(turn, read, ledger, Fence::No),
                }
            }
            Request::WriteLac { header, ledger, master_key, last_add_confirmed, body } => {
                self.pending_bytes += body.len();
                match turn.write_lac(ledger, &master_key, last_add_confirmed, body) {
                    Ok(()) => {
                        self.tally.when_durable(RequestKind::WriteLac);
                        v3::encode(&response::lac_written(&header, Code::Ok, ledger), &mut self.frames);
                    }
                    Err(rejected) => {
                        let response = response::lac_written(&header, code(rejected), ledger);
                        self.reply(RequestKind::WriteLac, Reply::V3(Box::new(response)));
                    }
                }
            }
            Request::Entries { header, ledger } => {
                let reply = match turn.entries(ledger) {
                    Some(entries) => {
                        response::entries(&header, Code::Ok, ledger, Some(availability::encode(&entries)))
                    }
                    None => response::entries(&header, Code::NoLedger, ledger, None),
                };
                match reply {
                    // Re-replication counts a listed entry as a replica, so a power cut must not take it back.
                    Reply::V3(response) if turn.may_have_unsynced_entries(ledger) => {
                        self.tally.when_durable(RequestKind::ListEntries);
                        let before = self.frames.len();
                        v3::encode(&response, &mut self.frames);
                        self.pending_bytes += self.frames.len() - before;
                    }
                    reply => self.reply(RequestKind::ListEntries, reply),
                }
            }
            Request::Force { reply, .. } => {
                self.tally.when_durable(RequestKind::Force);
                v3::encode(&reply, &mut self.frames);
            }
            Request::Info { .. } | Request::StartTls { .. } => {
                unreachable!("`Batch::push` replaces these requests with their responses")
            }
            Request::Ready(reply) => self.now.push(reply),
        }
    }

    fn add(&mut self, turn: &mut Turn<'_, Durable>, add: Add, wire: Wire) {
        let ledger = add.ledger;
        let entry = add.entry;
        let bytes = add.body.len();
        let recovery = add.recovery;
        let result = turn.add(add);
        let code = result.map_or_else(code, |()| Code::Ok);
        self.tally.add(code == Code::Ok, recovery, bytes);
        match (code, wire) {
            (Code::Ok, wire) => {
                self.pending_bytes += bytes;
                match wire {
                    Wire::V2 => encode_response(&v2::added(ledger, entry, code), &mut self.frames),
                    Wire::V3(header) => {
                        v3::encode(&response::added(&header, code, ledger, entry), &mut self.frames)
                    }
                }
            }
            (code, Wire::V2) => self.now.push(Reply::V2(v2::added(ledger, entry, code))),
            (code, Wire::V3(header)) => {
                self.now.push(Reply::V3(Box::new(response::added(&header, code, ledger, entry))));
            }
        }
    }

    fn read(&mut self, turn: &mut Turn<'_, Durable>, read: ReadOp, ledger: LedgerId, fence: Fence) {
        let durable = match &fence {
            Fence::Check if turn.is_fenced(ledger) => Err(Code::Fenced),
            Fence::No | Fence::Check => Ok(true),
            Fence::WithoutKey => Err(Code::Unauthorized),
            Fence::With(key) => turn.fence(ledger, key).map_err(code),
        };
        let kind = match (&fence, &read) {
            (Fence::With(_) | Fence::WithoutKey, _) => RequestKind::Fence,
            (Fence::No, ReadOp::V3ReadLac { .. }) => RequestKind::ReadLac,
            (Fence::No | Fence::Check, _) => RequestKind::Read,
        };
        match durable {
            Ok(true) => match read.reply(turn) {
                Ok(reply) if self.admission.admits(reply.body_bytes()) => self.reply(kind, reply),
                _ => self.on_disk.push(self.tally.waiting(read, kind)),
            },
            Ok(false) => self.fenced_reads.push(self.tally.waiting(read, kind)),
            Err(code) => {
                if let Some(reply) = read.reject(code) {
                    self.reply(kind, reply);
                }
            }
        }
    }
}

fn code(rejected: WriteRejected) -> Code {
    match rejected {
        WriteRejected::Fenced => Code::Fenced,
        WriteRejected::WrongMasterKey => Code::Unauthorized,
        WriteRejected::ReadOnly => Code::ReadOnly,
        WriteRejected::NoSpace => Code::Io,
    }
}
