//! Sends entries to the bookies of an ensemble on behalf of a writer or a recovery.

use crate::connection::{Add, AddDone, AddReply, Connection, ENTRY_OVERHEAD, Load};
use crate::fence_check::Sockets;
use crate::pool::Pool;
use crate::protocol::quorum::Slots;
use crate::protocol::writer::{AddOutcome, PendingEntry, WriterMachine};
use crate::repeated_payload::SentPayload;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::channel::mpsc;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::{BodyHeader, Digest};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;
use magnetar_proto_bookkeeper::v2::{self, Flags, MasterKey};
use magnetar_proto_bookkeeper::{BookieId, master_key};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::task::coop;

/// Maximum number of add outcomes that are applied in one call.
const OUTCOMES_MAX: usize = 1024;
/// Size of the first buffer for encoded add headers. Headers share a buffer to avoid one allocation per
/// entry. The first buffer is small because most ledgers are written rarely, and each later buffer doubles in
/// size. An idle ledger keeps its last one.
const HEADS_BYTES_MIN: usize = 512;
const HEADS_BYTES_MAX: usize = 4 * 1024;

/// The connections to a ledger's current ensemble, and the channel on which the outcomes of adds arrive.
pub(crate) struct EnsembleSender {
    ledger: LedgerId,
    flags: Flags,
    digest: Digest,
    master_key: MasterKey,
    pool: Pool,
    slots: Vec<Slot>,
    heads: BytesMut,
    /// Size of the most recently allocated header buffer.
    heads_bytes: usize,
    /// The most recently encoded add header, which is reused for all bookies of the entry's write set.
    last_head: Option<(EntryId, Bytes)>,
    /// The newest entry's payload while it is unconfirmed, if it is large.
    sent_payload: Option<Arc<SentPayload>>,
    done_sender: mpsc::UnboundedSender<AddDone>,
    /// The receiver of add outcomes. Its length is bounded by the adds that are outstanding on the bookie
    /// connections. Tokio's channel would keep two blocks of 32 outcomes for every idle ledger.
    done: mpsc::UnboundedReceiver<AddDone>,
    /// The outcome that [`Self::outcomes`] has waited for.
    received: Option<AddDone>,
    load: Arc<Load>,
    /// Number of bytes that this writer currently contributes to its lane's in-flight total.
    counted: usize,
}

/// One position in the ensemble. `generation` is incremented when the bookie is replaced, so that responses
/// from the previous bookie are ignored.
struct Slot {
    bookie: BookieId,
    connection: Connection,
    generation: u64,
    /// Payload bytes that were sent to this bookie and have no response yet.
    unanswered: usize,
    /// The number of the connection's newest socket whose acknowledgements count; see [`crate::fence_check`].
    checked_socket: u64,
    /// The entries that a newer socket has acknowledged. They are unconfirmed, so the writer's limit bounds them.
    unchecked: VecDeque<EntryId>,
    /// Whether a newer socket has acknowledged an entry since the last check started.
    needs_check: bool,
}

impl Slot {
    /// Creates the slot of a bookie that was just stored in the ledger's metadata.
    fn new(pool: &Pool, bookie: &BookieId, ledger: LedgerId, generation: u64) -> Slot {
        let connection = pool.get(bookie, ledger);
        Slot {
            bookie: bookie.clone(),
            checked_socket: connection.sockets(),
            connection,
            generation,
            unanswered: 0,
            unchecked: VecDeque::new(),
            needs_check: false,
        }
    }
}

impl EnsembleSender {
    /// Creates a sender for the ensemble of the last segment in `record`.
    pub(crate) fn new(pool: Pool, ledger: LedgerId, record: &LedgerMetadata, flags: Flags) -> Self {
        let (done_sender, done) = mpsc::unbounded();
        Self {
            ledger,
            flags,
            digest: Digest::new(record.digest, &record.password),
            master_key: master_key(&record.password),
            slots: record.last_segment().1.iter().map(|bookie| Slot::new(&pool, bookie, ledger, 0)).collect(),
            load: pool.load(ledger),
            counted: 0,
            pool,
            heads: BytesMut::new(),
            heads_bytes: 0,
            last_head: None,
            sent_payload: None,
            done_sender,
            done,
            received: None,
        }
    }

    /// Marks all later adds as high-priority adds.
    pub(crate) fn set_high_priority(&mut self) {
        self.flags.high_priority = true;
    }

    /// Returns the digest that protects the ledger's entries.
    pub(crate) fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Returns the current bookies in slot order.
    pub(crate) fn ensemble(&self) -> Vec<BookieId> {
        self.slots.iter().map(|slot| slot.bookie.clone()).collect()
    }

    /// Returns the largest number of payload bytes that any one bookie has not yet responded to, including
    /// entries that an ack quorum has already acknowledged.
    pub(crate) fn unanswered_bytes(&self) -> usize {
        self.slots.iter().map(|slot| slot.unanswered).max().unwrap_or(0)
    }

    /// Returns the slots whose bookie is quarantined as slow and has outstanding adds.
    pub(crate) fn slow_slots(&self) -> Slots {
        let mut slots = Slots::NONE;
        let slow = self.pool.slow();
        for (number, slot) in self.slots.iter().enumerate() {
            if slot.unanswered > 0 && slow.is_quarantined(&slot.bookie) {
                slots.insert(number);
            }
        }
        slots
    }

    /// Switches each slot in `changed` to the bookie that `ensemble` has in that slot.
    pub(crate) fn replace(&mut self, changed: Slots, ensemble: &[BookieId]) {
        for slot in changed.iter() {
            self.slots[slot] =
                Slot::new(&self.pool, &ensemble[slot], self.ledger, self.slots[slot].generation + 1);
        }
    }

    /// Updates this writer's share of its lane's in-flight bytes. Must be called before entries are sent
    /// and after entries are acknowledged.
    pub(crate) fn count(&mut self, machine: &WriterMachine) {
        if machine.in_flight_entries() == 0 {
            self.sent_payload = None;
        }
        let overhead = machine.in_flight_entries().saturating_mul(ENTRY_OVERHEAD);
        let bytes = usize::try_from(machine.in_flight_bytes()).unwrap_or(usize::MAX);
        self.count_as(bytes.saturating_add(overhead));
    }

    /// Queues an entry for the bookie in `slot`. Never blocks.
    pub(crate) fn send(&mut self, slot: usize, entry: PendingEntry) {
        self.pool.note_activity();
        let head = self.head_of(&entry);
        let payload_bytes = entry.payload.len();
        let Slot { connection, generation, unanswered, .. } = &mut self.slots[slot];
        *unanswered += payload_bytes;
        let reply = AddReply::new(self.done_sender.clone(), slot, *generation, entry.id, payload_bytes);
        connection.add(Add { ledger: self.ledger, entry: entry.id, head, payload: entry.payload, reply });
    }

    /// Waits until [`apply_outcomes`](Self::apply_outcomes) has an outcome to apply. Cancel-safe.
    pub(crate) async fn outcomes(&mut self) {
        if self.received.is_none() {
            self.received = coop::cooperative(self.done.next()).await;
        }
    }

    /// Passes the received add outcomes to the writer state machine. Outcomes from bookies that have since
    /// been replaced are discarded.
    pub(crate) fn apply_outcomes(&mut self, machine: &mut WriterMachine) {
        let queued = std::iter::from_fn(|| self.done.try_recv().ok());
        for done in self.received.take().into_iter().chain(queued).take(OUTCOMES_MAX) {
            let slot = &mut self.slots[done.slot];
            if slot.generation != done.generation {
                continue;
            }
            slot.unanswered -= done.payload_bytes;
            if done.outcome == AddOutcome::Failed {
                self.pool.note_failure(&slot.bookie);
            }
            // A recovery needs no check, because it ends with a conditional write of the metadata.
            let is_unchecked = slot.connection.sockets() != slot.checked_socket && !self.flags.recovery_add;
            if done.outcome == AddOutcome::Stored && is_unchecked {
                slot.unchecked.push_back(done.entry);
                slot.needs_check = true;
            } else {
                machine.on_added(done.slot, done.entry, done.outcome);
            }
        }
        // The other bookies may confirm entries for as long as the metadata store is unavailable.
        for (number, slot) in self.slots.iter_mut().enumerate() {
            while let Some(entry) =
                slot.unchecked.pop_front_if(|entry| Some(*entry) <= machine.last_add_confirmed())
            {
                machine.on_added(number, entry, AddOutcome::Stored);
            }
        }
        self.count(machine);
    }

    /// Returns the current sockets if one of them must be checked. The caller must start that check.
    pub(crate) fn start_check(&mut self) -> Option<Sockets> {
        if !self.slots.iter().any(|slot| slot.needs_check) {
            return None;
        }
        let mut sockets = Sockets { slots: Vec::new(), has_reconnected: false };
        for slot in &mut self.slots {
            let socket = slot.connection.sockets();
            slot.needs_check = false;
            sockets.slots.push((slot.generation, socket));
            sockets.has_reconnected |= socket != slot.checked_socket && socket > 1;
        }
        Some(sockets)
    }

    /// Passes on the acknowledgements of the sockets that have passed a check.
    pub(crate) fn on_checked(&mut self, sockets: Sockets, machine: &mut WriterMachine) {
        for (number, (generation, socket)) in sockets.slots.into_iter().enumerate() {
            let slot = &mut self.slots[number];
            if slot.generation != generation {
                continue;
            }
            slot.checked_socket = socket;
            if slot.connection.sockets() != socket {
                slot.needs_check |= !slot.unchecked.is_empty();
                continue;
            }
            slot.needs_check = false;
            for entry in std::mem::take(&mut slot.unchecked) {
                machine.on_added(number, entry, AddOutcome::Stored);
            }
        }
        self.count(machine);
    }

    fn count_as(&mut self, bytes: usize) {
        self.load.change(self.counted, bytes);
        self.counted = bytes;
    }

    fn head_of(&mut self, entry: &PendingEntry) -> Bytes {
        if let Some((_, head)) = self.last_head.as_ref().filter(|(id, _)| *id == entry.id) {
            return head.clone();
        }
        let header = BodyHeader {
            ledger_id: self.ledger,
            entry_id: entry.id,
            last_add_confirmed: entry.last_add_confirmed,
            length: entry.length,
        };
        let prefix = entry.prefix.as_deref().unwrap_or_default();
        let checksum = self.pool.last_payload().note(&entry.payload, &mut self.sent_payload);
        let sealed = checksum
            .and_then(|checksum| self.digest.seal_checksummed(&header, prefix, checksum))
            .unwrap_or_else(|| self.digest.seal_parts(&header, prefix, &entry.payload));
        let sealed = sealed.as_ref();
        if self.heads.capacity() < sealed.len() * 4 + prefix.len() {
            self.heads_bytes = (self.heads_bytes * 2).clamp(HEADS_BYTES_MIN, HEADS_BYTES_MAX);
            self.heads.reserve(self.heads_bytes);
        }
        let carried_bytes = prefix.len() + entry.payload.len();
        v2::encode_add_header(&self.master_key, self.flags, sealed, carried_bytes, &mut self.heads);
        self.heads.extend_from_slice(prefix);
        let head = self.heads.split().freeze();
        self.last_head = Some((entry.id, head.clone()));
        head
    }
}

impl Drop for EnsembleSender {
    /// Keeps this writer's bytes counted as in flight until its outstanding adds complete. Otherwise the
    /// bookies would appear to lag as soon as the writer is dropped.
    fn drop(&mut self) {
        let load = self.load.clone();
        let counted = self.counted;
        let (_, closed) = mpsc::unbounded();
        let mut done = std::mem::replace(&mut self.done, closed);
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) if counted > 0 => drop(runtime.spawn(async move {
                // The loop ends after the last add's outcome. Every add has an outcome within the
                // connection's response timeout.
                while done.next().await.is_some() {}
                load.change(counted, 0);
            })),
            _ => load.change(counted, 0),
        }
    }
}
