//! Simulates the users of ledgers. Each actor drives the state machines of `magnetar_ledger::protocol` as
//! that crate's async shells do, with messages instead of sockets. Only the shells' own logic is replicated
//! here.

mod reader;
mod reading;
mod recoverer;
mod writer;

pub(super) use reader::Reader;
pub(super) use recoverer::Recoverer;
pub(super) use writer::Writer;

use super::messages::{Reply, Tag};
use super::outside::Outside;
use bytes::{BufMut, Bytes, BytesMut};
use magnetar_ledger::protocol::fencing::{Answer, FoundEntry};
use magnetar_ledger::protocol::writer::{AddOutcome, PendingEntry};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::{BodyHeader, Digest, DigestType};
use magnetar_proto_bookkeeper::v2::{Flags, MasterKey, Request, Response};
use magnetar_proto_bookkeeper::{Code, master_key};

/// A simulated ledger client that sends requests and reacts to responses.
pub(super) trait Actor {
    fn start(&mut self, outside: &mut Outside);
    /// Handles the result of a request. Results of requests from an earlier epoch are not delivered.
    fn on_reply(&mut self, outside: &mut Outside, tag: Tag, reply: Reply);
    fn on_timer(&mut self, outside: &mut Outside);
    /// Simulates a crash of the actor's process.
    fn die(&mut self, outside: &mut Outside);
    /// Notifies the actor that faults have stopped, so that it starts the work that must finish.
    fn on_healed(&mut self, outside: &mut Outside);
    /// Returns a counter that increases whenever the actor abandons its pending requests.
    fn epoch(&self) -> u64;
    /// Returns whether the actor has finished all work that the run must wait for.
    fn is_done(&self) -> bool;
    /// Returns the number of recovery attempts.
    fn attempts(&self) -> u64 {
        0
    }
    fn describe(&self) -> String;
}

/// The digest and master key with which a ledger's requests are built and its responses verified.
struct Wire {
    ledger: LedgerId,
    digest: Digest,
    key: MasterKey,
}

impl Wire {
    fn new(ledger: LedgerId) -> Self {
        Self { ledger, digest: Digest::new(DigestType::Crc32c, b""), key: master_key(b"") }
    }

    fn add(&self, entry: &PendingEntry, flags: Flags) -> Request {
        let header = BodyHeader {
            ledger_id: self.ledger,
            entry_id: entry.id,
            last_add_confirmed: entry.last_add_confirmed,
            length: entry.length,
        };
        let mut body = BytesMut::new();
        body.put_slice(self.digest.seal(&header, &entry.payload).as_ref());
        body.put_slice(&entry.payload);
        let ledger_id = self.ledger;
        let entry_id = entry.id;
        Request::Add { master_key: self.key, body: body.freeze(), ledger_id, entry_id, flags }
    }

    fn read(&self, entry_id: Option<EntryId>, flags: Flags) -> Request {
        let master_key = flags.fencing.then_some(self.key);
        Request::Read { ledger_id: self.ledger, entry_id, flags, master_key }
    }

    /// Classifies the response to a read.
    fn answer(&self, entry: Option<EntryId>, reply: Reply) -> Answer {
        match reply {
            Reply::Bookie(Some(Response::Read { code: Code::Ok, body: Some(body), .. })) => {
                match self.digest.open(body, self.ledger, entry) {
                    Ok((header, payload)) => Answer::Entry(FoundEntry {
                        id: header.entry_id,
                        last_add_confirmed: header.last_add_confirmed,
                        length: header.length,
                        payload,
                    }),
                    Err(_) => Answer::Unknown,
                }
            }
            Reply::Bookie(Some(Response::Read { code: Code::NoEntry | Code::NoLedger, .. })) => {
                Answer::Absent
            }
            _ => Answer::Unknown,
        }
    }
}

/// Classifies the response to an add.
fn outcome_of(reply: &Reply) -> AddOutcome {
    match reply {
        Reply::Bookie(Some(Response::Add { code: Code::Ok, .. })) => AddOutcome::Stored,
        Reply::Bookie(Some(Response::Add { code: Code::Fenced, .. })) => AddOutcome::Fenced,
        Reply::Bookie(Some(Response::Add { code: Code::Unauthorized, .. })) => AddOutcome::Unauthorized,
        _ => AddOutcome::Failed,
    }
}

/// Returns the payload of a stored entry body, or `None` if the body is not valid for that entry.
pub(super) fn payload_of(ledger: LedgerId, entry: EntryId, body: Bytes) -> Option<Bytes> {
    let opened = Digest::new(DigestType::Crc32c, b"").open(body, ledger, Some(entry));
    opened.ok().map(|(_, payload)| payload)
}
