//! Applies the requests that one read of the socket brought, in one turn of the engine, and decides when each is
//! answered: yes to an add, and any answer to a fencing read, only once the journal is durable.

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
use super::answer::{Answer, ReadOp, absence};
use super::durable::Durable;
use super::long_poll::{LongPoll, WaitingPoll};
use super::read_queue::Waiting;
use super::tally::Tally;
use super::v3::{availability, response};
use super::{Peer, Shared, v2};
use crate::engine::{Add, ENTRY_OVERHEAD_BYTES, Turn, WriteRejected};
use crate::metrics::RequestKind;

/// Bytes of adds applied in one turn, so that no batch holds the engine's lock for long.
const TURN_BYTES: usize = 1 << 20;

/// Requests applied in one turn, for the same reason, and because small requests take far more memory than their bytes.
const TURN_REQUESTS: usize = 1024;

/// A request of either protocol version.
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
    /// About the bookie's disks.
    Info {
        header: BkPacketHeader,
        /// Bits that select the answer's fields.
        requested: i64,
    },
    /// The connection is to go on encrypted.
    StartTls {
        header: BkPacketHeader,
    },
    /// Answered once everything before it is durable.
    Force {
        answer: Response,
    },
    Ready(Answer),
}

/// How an add is answered.
pub(crate) enum Wire {
    V2,
    V3(BkPacketHeader),
}

/// Whether a read fences its ledger first.
pub(crate) enum Fence {
    No,
    With([u8; 20]),
    /// Requested without proof of knowing the ledger's password.
    WithoutKey,
}

pub(super) struct Batch {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    requests: Vec<Request>,
    /// Room that the adds among them need.
    add_bytes: usize,
}

impl Batch {
    pub(super) fn new(shared: Arc<Shared>, peer: Arc<Peer>) -> Self {
        Batch { shared, peer, requests: Vec::new(), add_bytes: 0 }
    }

    pub(super) fn push(&mut self, request: Request) {
        let request = match request {
            // Asks the file system, so not under the engine's lock.
            Request::Info { header, requested } => {
                Request::Ready(super::v3::info(&self.shared, &header, requested))
            }
            // Not the first request, or not configured.
            Request::StartTls { header } => Request::Ready(response::no_tls(&header)),
            request => request,
        };
        if let Request::Add { add, .. } = &request {
            self.add_bytes += add.body.len() + ENTRY_OVERHEAD_BYTES;
        }
        self.requests.push(request);
    }

    /// Whether it is time to apply the batch.
    pub(super) fn is_full(&self) -> bool {
        self.add_bytes >= TURN_BYTES || self.requests.len() >= TURN_REQUESTS
    }

    /// Applies the requests in order, and empties the batch; false when it was empty. Waits for room in the write cache.
    pub(super) async fn apply(&mut self) -> bool {
        if self.requests.is_empty() {
            return false;
        }
        let received = self.shared.engine.metrics().now();
        let room = self.room().await;
        self.take_turn(room, received);
        true
    }

    /// As [`apply`](Self::apply), but without waiting: adds for which there is no room are refused.
    pub(super) fn apply_at_once(&mut self) {
        let room = self.room().now_or_never().flatten();
        self.take_turn(room, self.shared.engine.metrics().now());
    }

    /// Room in the write cache for the adds.
    async fn room(&self) -> Option<OwnedSemaphorePermit> {
        match self.add_bytes {
            0 => None,
            bytes => self.shared.engine.room(bytes).await,
        }
    }

    fn take_turn(&mut self, room: Option<OwnedSemaphorePermit>, received: Duration) {
        let adds = std::mem::take(&mut self.add_bytes) > 0;
        let requests = std::mem::take(&mut self.requests);
        let metrics = self.shared.engine.metrics();
        let mut effects = Effects::new(&self.shared, &self.peer, Tally::new(received, metrics.now()));
        let mut turn = self.shared.engine.turn();
        if adds && room.is_none() {
            turn.reject_adds();
        }
        for request in requests {
            effects.handle(&mut turn, request);
        }
        let Effects { now, admission, on_disk, frames, fenced_reads, long_polls, owed, tally, .. } = effects;
        tally.answered(metrics);
        let token = (!frames.is_empty() || !fenced_reads.is_empty()).then(|| {
            self.peer.outbound.owe(owed);
            Durable { peer: self.peer.clone(), frames, reads: fenced_reads, owed, tally }
        });
        turn.finish(room, token);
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

/// The answers of a turn, by what they wait for.
struct Effects<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    /// Answers that wait for nothing.
    now: Vec<Answer>,
    admission: Admission<'a>,
    /// Reads that only the disk can answer, or that must wait until other answers are sent.
    on_disk: Vec<Waiting>,
    /// Answers for when the turn is durable.
    frames: BytesMut,
    fenced_reads: Vec<Waiting>,
    /// Long polls.
    long_polls: Vec<WaitingPoll>,
    /// Bytes of the adds that wait for the journal.
    owed: usize,
    tally: Tally,
}

impl<'a> Effects<'a> {
    fn new(shared: &'a Shared, peer: &'a Peer, tally: Tally) -> Self {
        Effects {
            shared,
            peer,
            now: Vec::new(),
            admission: Admission::new(&shared.answer_bytes, &peer.outbound),
            on_disk: Vec::new(),
            frames: BytesMut::new(),
            fenced_reads: Vec::new(),
            long_polls: Vec::new(),
            owed: 0,
            tally,
        }
    }

    /// An answer that waits for nothing.
    fn answer(&mut self, kind: RequestKind, answer: Answer) {
        self.tally.now(kind, &answer);
        self.now.push(answer);
    }

    fn handle(&mut self, turn: &mut Turn<'_, Durable>, request: Request) {
        match request {
            Request::Add { add, wire } => self.add(turn, add, wire),
            Request::Read { read, ledger, fence } => self.read(turn, read, ledger, fence),
            Request::LongPoll(poll) => {
                let ledger = poll.ledger;
                match self.peer.long_polls.enter(self.shared, turn, poll) {
                    Ok(long_polls) => self.long_polls.push(long_polls),
                    Err(read) => self.read(turn, read, ledger, Fence::No),
                }
            }
            Request::WriteLac { header, ledger, master_key, last_add_confirmed, body } => {
                self.owed += body.len();
                match turn.write_lac(ledger, &master_key, last_add_confirmed, body) {
                    Ok(()) => {
                        self.tally.when_durable(RequestKind::WriteLac);
                        v3::encode(&response::lac_written(&header, Code::Ok, ledger), &mut self.frames);
                    }
                    Err(refused) => {
                        let response = response::lac_written(&header, code(refused), ledger);
                        self.answer(RequestKind::WriteLac, Answer::V3(Box::new(response)));
                    }
                }
            }
            Request::Entries { header, ledger } => {
                let answer = match turn.entries(ledger) {
                    Ok(entries) => {
                        response::entries(&header, Code::Ok, ledger, Some(availability::encode(&entries)))
                    }
                    Err(absent) => response::entries(&header, absence(&absent), ledger, None),
                };
                self.answer(RequestKind::ListEntries, answer);
            }
            Request::Force { answer } => {
                self.tally.when_durable(RequestKind::Force);
                v3::encode(&answer, &mut self.frames);
            }
            Request::Info { .. } | Request::StartTls { .. } => unreachable!("made ready when it was pushed"),
            Request::Ready(answer) => self.now.push(answer),
        }
    }

    fn add(&mut self, turn: &mut Turn<'_, Durable>, add: Add, wire: Wire) {
        let (ledger, entry, bytes, recovery) = (add.ledger, add.entry, add.body.len(), add.recovery);
        let result = turn.add(add);
        let code = result.map_or_else(code, |()| Code::Ok);
        self.tally.add(code == Code::Ok, recovery, bytes);
        match (code, wire) {
            (Code::Ok, wire) => {
                self.owed += bytes;
                match wire {
                    Wire::V2 => encode_response(&v2::added(ledger, entry, code), &mut self.frames),
                    Wire::V3(header) => {
                        v3::encode(&response::added(&header, code, ledger, entry), &mut self.frames)
                    }
                }
            }
            (code, Wire::V2) => self.now.push(Answer::V2(v2::added(ledger, entry, code))),
            (code, Wire::V3(header)) => {
                self.now.push(Answer::V3(Box::new(response::added(&header, code, ledger, entry))));
            }
        }
    }

    fn read(&mut self, turn: &mut Turn<'_, Durable>, read: ReadOp, ledger: LedgerId, fence: Fence) {
        let durable = match &fence {
            Fence::No => Ok(true),
            Fence::WithoutKey => Err(Code::Unauthorized),
            Fence::With(key) => turn.fence(ledger, key).map_err(code),
        };
        let kind = match (&fence, &read) {
            (Fence::With(_) | Fence::WithoutKey, _) => RequestKind::Fence,
            (Fence::No, ReadOp::V3ReadLac { .. }) => RequestKind::ReadLac,
            (Fence::No, _) => RequestKind::Read,
        };
        match durable {
            Ok(true) => match read.answer(turn) {
                Ok(answer) if self.admission.admits(answer.body_bytes()) => self.answer(kind, answer),
                _ => self.on_disk.push(self.tally.waiting(read, kind)),
            },
            Ok(false) => self.fenced_reads.push(self.tally.waiting(read, kind)),
            Err(code) => {
                if let Some(answer) = read.refuse(code) {
                    self.answer(kind, answer);
                }
            }
        }
    }
}

fn code(refused: WriteRejected) -> Code {
    match refused {
        WriteRejected::Fenced => Code::Fenced,
        WriteRejected::WrongMasterKey => Code::Unauthorized,
        WriteRejected::ReadOnly => Code::ReadOnly,
        WriteRejected::NoSpace => Code::Io,
    }
}
