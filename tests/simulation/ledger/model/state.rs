//! Defines a state of the model and its invariants.

use super::digest::{Lanes, Views, digest_of_word};
use super::{BOOKIES_MAX, CLIENTS_MAX, ENTRIES_MAX, Model};
use crate::defect::Defect;
use bytes::Bytes;
use magnetar_ledger::protocol::fencing::FoundEntry;
use magnetar_ledger::protocol::quorum::{Quorum, Slots};
use magnetar_ledger::protocol::recovery::RecoveryMachine;
use magnetar_ledger::protocol::writer::WriterMachine;
use magnetar_proto_base::ids::EntryId;
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::entry::DigestType;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

/// The names of the bookies, which also serve as the payloads of the entries.
pub(super) const NAMES: [&str; BOOKIES_MAX] = ["a", "b", "c", "d", "e", "f"];

/// One state of the model. Cloning is cheap, because the parts are shared and a step changes few of them.
#[derive(Clone)]
pub(super) struct State {
    pub(super) bookies: [Bookie; BOOKIES_MAX],
    pub(super) record: Part<LedgerMetadata>,
    pub(super) writer: Part<Writer>,
    pub(super) recoveries: Vec<Part<Recovery>>,
    pub(super) losses_left: u8,
    /// The requests in flight, in no particular order.
    pub(super) messages: Vec<Message>,
}

/// A copy-on-write part of a state, with its cached hash.
#[derive(Clone)]
pub(super) struct Part<T> {
    value: Arc<T>,
    /// The cached hash, or `None` if the value has changed since it was computed.
    views: Option<Views>,
}

impl<T: Clone + Hash> Part<T> {
    pub(super) fn new(value: T) -> Self {
        Self { views: Some(Views::of(&value)), value: Arc::new(value) }
    }

    /// Returns the value for modification and invalidates the cached hash.
    pub(super) fn change(&mut self) -> &mut T {
        self.views = None;
        Arc::make_mut(&mut self.value)
    }

    /// Recomputes the cached hash after a change.
    pub(super) fn settle(&mut self) {
        if self.views.is_none() {
            self.views = Some(Views::of(&*self.value));
        }
    }

    fn views(&self) -> &Views {
        self.views.as_ref().expect("a step settles what it changes")
    }
}

impl<T> Deref for Part<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

/// The stored state of one bookie.
#[derive(Clone, Copy, Default)]
pub(super) struct Bookie {
    /// The last add confirmed in each stored entry, by entry id. All other fields of an entry follow from its
    /// id.
    entries: [Option<Option<EntryId>>; ENTRIES_MAX],
    pub(super) fenced: bool,
}

impl Bookie {
    pub(super) fn entry(&self, id: EntryId) -> Option<FoundEntry> {
        let last_add_confirmed = self.stored_lac(id)?;
        Some(FoundEntry { id, last_add_confirmed, length: id.0 + 1, payload: payload(id) })
    }

    pub(super) fn newest(&self) -> Option<FoundEntry> {
        let newest = self.entries.iter().rposition(|entry| entry.is_some())?;
        self.entry(EntryId(newest as u64))
    }

    /// Returns the last add confirmed in this bookie's replica of an entry, or `None` if it does not have the
    /// entry.
    pub(super) fn stored_lac(&self, id: EntryId) -> Option<Option<EntryId>> {
        self.entries[id.0 as usize]
    }

    pub(super) fn store(&mut self, id: EntryId, last_add_confirmed: Option<EntryId>) {
        self.entries[id.0 as usize] = Some(last_add_confirmed);
    }

    /// Encodes the bookie's state as a word that is unique for each state.
    fn word(&self) -> u64 {
        let code = |entry: &Option<Option<EntryId>>| match entry {
            None => 0,
            Some(lac) => 1 + lac.map_or(0, |last| last.0 + 1),
        };
        self.entries.iter().fold(self.fenced.into(), |word, entry| word << 8 | code(entry))
    }
}

#[derive(Clone, Hash)]
pub(super) struct Writer {
    pub(super) machine: WriterMachine,
    /// The bookie and generation of each ensemble slot.
    pub(super) slots: Vec<(u8, u8)>,
    /// An ensemble change that is not yet in the metadata.
    pub(super) change: Option<Change>,
    pub(super) appended: u64,
}

#[derive(Clone, Hash)]
pub(super) struct Change {
    pub(super) first_entry: EntryId,
    pub(super) before: Vec<u8>,
    pub(super) ensemble: Vec<u8>,
    pub(super) slots: Slots,
}

#[derive(Clone, Hash)]
pub(super) struct Recovery {
    pub(super) attempts_left: u8,
    pub(super) running: Option<Running>,
    /// The closed state that the current attempt is about to write.
    pub(super) closing: Option<LedgerState>,
    pub(super) done: bool,
}

impl Recovery {
    /// Returns whether the recovery is finished and can take no further step.
    pub(super) fn is_over(&self) -> bool {
        self.done && self.attempts_left == 0 && self.running.is_none() && self.closing.is_none()
    }
}

#[derive(Clone, Hash)]
pub(super) struct Running {
    pub(super) machine: RecoveryMachine,
    pub(super) asked: Vec<u8>,
    pub(super) slots: Vec<(u8, u8)>,
    pub(super) segments: BTreeMap<EntryId, Vec<u8>>,
}

/// A request in flight to a bookie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) bookie: u8,
    /// The client that is still waiting for the response, if any. The writer is 0.
    pub(super) sender: Option<u8>,
    pub(super) slot: u8,
    pub(super) kind: RequestKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// An add request. The entry's other fields follow from its id.
    Add {
        generation: u8,
        id: EntryId,
        last_add_confirmed: Option<EntryId>,
        recovery: bool,
    },
    Ask {
        entry: Option<EntryId>,
        fencing: bool,
    },
}

impl Message {
    /// Encodes the message as a word that is unique among the messages from one client to one bookie.
    fn word(&self) -> u64 {
        let code = |id: Option<EntryId>| id.map_or(0, |id| id.0 + 1);
        let fields = match self.kind {
            RequestKind::Add { generation, id, last_add_confirmed, recovery } => {
                [1, generation.into(), id.0, code(last_add_confirmed), recovery.into()]
            }
            RequestKind::Ask { entry, fencing } => [2, 0, code(entry), 0, fencing.into()],
        };
        fields.into_iter().fold(self.slot.into(), |word, field| word << 8 | field)
    }
}

pub(super) fn quorum(model: &Model) -> Quorum {
    let (ensemble, write, ack) = model.sizes;
    Quorum::new(ensemble, write, ack).expect("the model's sizes are valid")
}

pub(super) fn payload(id: EntryId) -> Bytes {
    Bytes::from_static(NAMES[id.0 as usize].as_bytes())
}

pub(super) fn ids(ensemble: &[u8]) -> Vec<BookieId> {
    let id = |bookie: &u8| BookieId::new(NAMES[usize::from(*bookie)]).expect("a valid id");
    ensemble.iter().map(id).collect()
}

pub(super) fn bookies_of(ensemble: &[BookieId]) -> Vec<u8> {
    let bookie = |id: &BookieId| NAMES.iter().position(|name| *name == id.as_str());
    ensemble.iter().map(|id| bookie(id).expect("a known bookie") as u8).collect()
}

impl State {
    pub(super) fn new(model: &Model) -> Self {
        let (ensemble_size, write_quorum, ack_quorum) = model.sizes;
        let ensemble: Vec<u8> = (0..ensemble_size as u8).collect();
        let record = LedgerMetadata {
            ensemble_size,
            write_quorum,
            ack_quorum,
            state: LedgerState::Open,
            segments: BTreeMap::from([(EntryId::ZERO, ids(&ensemble))]),
            digest: DigestType::Crc32c,
            password: Bytes::new(),
            ctime_ms: None,
            custom: BTreeMap::new(),
            c_token: None,
        };
        let quorum = match model.defect {
            Some(Defect::AckBelowQuorum) => Quorum::new(ensemble_size, write_quorum, ack_quorum - 1),
            _ => Quorum::new(ensemble_size, write_quorum, ack_quorum),
        };
        let writer = Writer {
            machine: WriterMachine::new(quorum.expect("the model's sizes are valid")),
            slots: ensemble.iter().map(|bookie| (*bookie, 0)).collect(),
            change: None,
            appended: 0,
        };
        let recovery = Recovery { attempts_left: model.attempts, running: None, closing: None, done: false };
        Self {
            bookies: [Bookie::default(); BOOKIES_MAX],
            record: Part::new(record),
            writer: Part::new(writer),
            recoveries: vec![Part::new(recovery); model.recoveries],
            losses_left: model.losses,
            messages: Vec::new(),
        }
    }

    /// Returns a digest that ignores the names of recoveries, and also those of bookies if they are
    /// [interchangeable](Model::bookies_are_interchangeable).
    pub(super) fn digest(&self, model: &Model) -> u128 {
        let mut messages = [[0_u128; 1 + CLIENTS_MAX]; BOOKIES_MAX];
        for message in &self.messages {
            let sender = message.sender.map_or(0, |sender| usize::from(sender) + 1);
            let slot = if model.bookies_are_interchangeable() { 0 } else { message.slot };
            let sum = &mut messages[usize::from(message.bookie)][sender];
            *sum = sum.wrapping_add(digest_of_word(Message { slot, ..*message }.word()));
        }
        let count = self.recoveries.len();
        let orders = (0..count).map(|first| (0..count).map(move |number| (first + number) % count));
        let digests = orders.map(|order| self.digest_in_order(model, &messages, order));
        digests.min().unwrap_or_else(|| self.digest_in_order(model, &messages, 0..0))
    }

    /// Returns the digest with the recoveries taken in `order`.
    fn digest_in_order(
        &self,
        model: &Model,
        messages: &[[u128; 1 + CLIENTS_MAX]; BOOKIES_MAX],
        order: impl Iterator<Item = usize> + Clone,
    ) -> u128 {
        let writer = self.writer.views();
        let recoveries = order.map(|number| (number, self.recoveries[number].views()));
        let mut bookies = [0; BOOKIES_MAX];
        // Each bookie is hashed with the slot of the same number. If that slot is not the bookie's, the model
        // never permutes them, so the pairing is harmless.
        for (number, digest) in bookies.iter_mut().enumerate().take(model.bookies) {
            let mut lanes = Lanes::new();
            lanes.write_u64(self.bookies[number].word());
            lanes.write_u64(writer.bits[number]);
            lanes.add(messages[number][0]);
            lanes.add(messages[number][1]);
            for (recovery, views) in recoveries.clone() {
                lanes.write_u64(views.bits[number]);
                lanes.add(messages[number][2 + recovery]);
            }
            *digest = lanes.digest();
        }
        if model.bookies_are_interchangeable() {
            bookies[..model.bookies].sort_unstable();
        }
        let mut lanes = Lanes::new();
        for digest in &bookies[..model.bookies] {
            lanes.add(*digest);
        }
        lanes.add(self.record.views().rest);
        lanes.add(writer.rest);
        for (_, views) in recoveries {
            lanes.add(views.rest);
        }
        lanes.write_u8(self.losses_left);
        lanes.digest()
    }

    /// Returns the invariant that this state violates, if any.
    pub(super) fn violation(&self, model: &Model) -> Option<String> {
        let confirmed = self.writer.machine.last_add_confirmed();
        let settled = match self.record.state {
            LedgerState::Closed { last_entry, .. } if confirmed > last_entry => {
                return Some(format!("closed at {last_entry:?} with {confirmed:?} acknowledged"));
            }
            LedgerState::Closed { last_entry, .. } => last_entry,
            LedgerState::Open | LedgerState::InRecovery => confirmed,
        };
        let quorum = quorum(model);
        for entry in (0..settled.map_or(0, |last| last.0 + 1)).map(EntryId) {
            // Only replicas that a new reader would find through the metadata count.
            let ensemble = bookies_of(self.record.ensemble_of(entry));
            let holds = |slot: &usize| self.bookies[usize::from(ensemble[*slot])].stored_lac(entry).is_some();
            let copies = quorum.write_set(entry).filter(holds).count();
            if !quorum.is_acknowledged(copies) {
                return Some(format!("entry {entry} has only {copies} replicas in its recorded ensemble"));
            }
        }
        None
    }
}
