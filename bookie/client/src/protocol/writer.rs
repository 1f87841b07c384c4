//! Implements the writer of an open ledger as a state machine, which assigns entry ids, confirms entries in
//! order and requests ensemble changes.
//!
//! ```text
//! last add confirmed <= last add pushed;   pending = retained entries + (last add confirmed, last add pushed]
//!
//!   Open ──bookie fails, replacement needed──▶ Changing ──metadata changed──▶ Open
//!     │                                           │
//!     └──fenced, or Qa unreachable───▶ Failed ◀───┘ (another client closed or recovers the ledger)
//! ```
//!
//! An entry may be confirmed only if a reader that opens the ledger at that moment would find it. During an
//! ensemble change, that reader may see the old or the new ensemble, so an entry is confirmed only by an ack
//! quorum (Qa) of bookies that are in both. Such entries are retained until the change ends, because they
//! belong to the new segment and its new bookies must receive them too.

use super::quorum::{Quorum, Slots};
use bytes::Bytes;
use magnetar_common::collections::release_spare;
use magnetar_proto_base::ids::EntryId;
use std::collections::VecDeque;

/// The outcome of one add on one bookie.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AddOutcome {
    /// The bookie stored the entry durably.
    Stored,
    /// The bookie rejected the add because the ledger is fenced.
    Fenced,
    /// The bookie rejected the add because it has a different master key for the ledger.
    Unauthorized,
    /// The bookie did not respond or returned an error. The entry may or may not be stored.
    Failed,
}

/// An I/O action that the caller must perform for the writer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send the entry to the bookie in `slot`.
    Send {
        /// The bookie's position in the current ensemble.
        slot: usize,
        /// The entry to send.
        entry: PendingEntry,
    },
    /// Replace the bookies in the `failed` slots from `first_entry` on, store the new ensemble in the
    /// metadata, and report the result to the machine.
    ChangeEnsemble {
        /// The first entry of the new segment, which is the entry after the last add confirmed.
        first_entry: EntryId,
        /// The slots whose bookies should be replaced.
        failed: Slots,
        /// Whether an entry cannot reach its ack quorum without the change. If so, even a recently failed
        /// bookie may be chosen.
        required: bool,
    },
}

/// An appended entry that is being written to its bookies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PendingEntry {
    /// The id of the entry.
    pub id: EntryId,
    /// Optional bytes that are stored in front of `payload` as part of the same entry.
    pub prefix: Option<Bytes>,
    /// The payload of the entry.
    pub payload: Bytes,
    /// Total payload bytes of the ledger up to and including this entry.
    pub length: u64,
    /// The writer's last add confirmed at the time the entry was first sent.
    pub last_add_confirmed: Option<EntryId>,
}

/// The reason why a writer has failed permanently. Unconfirmed entries may or may not be in the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WriterFailure {
    /// A newer owner has fenced, recovered or closed the ledger.
    Fenced,
    /// A bookie rejected the writer's master key.
    Unauthorized,
    /// An entry cannot reach its ack quorum because too many bookies failed, and no replacement is available.
    OutOfReach,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Pending {
    entry: PendingEntry,
    acked: Slots,
    failed: Slots,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum State {
    Open,
    Changing {
        failed: Slots,
        required: bool,
        /// Whether the set of available bookies changed after this ensemble change was requested. If so, a
        /// "no replacement" result may be stale, and the change is retried.
        bookies_changed: bool,
    },
    Failed(WriterFailure),
}

/// The state machine of a ledger's writer. It assigns entry ids, confirms entries in order once they reach
/// the ack quorum, and requests ensemble changes.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriterMachine {
    quorum: Quorum,
    state: State,
    next: EntryId,
    confirmed: Option<EntryId>,
    /// The last add confirmed at which a recovery started, or `None` for a normal writer. A recovery sends
    /// this fixed value with every entry, because the entries that it confirms may be on an ensemble that is
    /// stored only when the ledger is closed. If the recovery fails before that, the next recovery must not
    /// treat those entries as durable.
    recovered_from: Option<Option<EntryId>>,
    /// Total payload bytes up to the last add confirmed. `length` is the total up to the last add pushed.
    confirmed_length: u64,
    length: u64,
    /// The entries held in memory, in id order: first the retained entries, then the unconfirmed ones.
    pending: VecDeque<Pending>,
    /// Number of entries at the front of `pending` that were confirmed during the current ensemble change,
    /// and are retained for the new bookies.
    retained: usize,
    /// Total payload bytes of the entries before the first one in `pending`.
    settled_length: u64,
    actions: VecDeque<Action>,
    /// The slots whose bookie failed or is slow. They are replaced once no other change is in progress and a
    /// replacement is available.
    suspects: Slots,
    /// Whether the last ensemble change found no replacement. Optional changes are not requested again until
    /// the set of bookies changes.
    no_replacement: bool,
    /// Whether a pending entry has failed on too many bookies to reach the ack quorum in the current
    /// ensemble.
    out_of_reach: bool,
}

impl WriterMachine {
    /// Creates the writer of a new, empty ledger.
    pub fn new(quorum: Quorum) -> Self {
        Self::after(quorum, None, 0)
    }

    /// Creates the writer of a ledger whose entries up to `confirmed` are acknowledged, and take `length` bytes.
    pub fn after(quorum: Quorum, confirmed: Option<EntryId>, length: u64) -> Self {
        Self { recovered_from: None, ..Self::resume(quorum, confirmed, length) }
    }

    /// Creates the writer that a recovery uses. It continues after the entry `confirmed`, at which the ledger
    /// has `length` bytes.
    pub fn resume(quorum: Quorum, confirmed: Option<EntryId>, length: u64) -> Self {
        Self {
            quorum,
            state: State::Open,
            next: confirmed.map_or(EntryId::ZERO, EntryId::next),
            confirmed,
            recovered_from: Some(confirmed),
            confirmed_length: length,
            length,
            pending: VecDeque::new(),
            retained: 0,
            settled_length: length,
            actions: VecDeque::new(),
            suspects: Slots::NONE,
            no_replacement: false,
            out_of_reach: false,
        }
    }

    /// Returns the ledger's ensemble size, write quorum and ack quorum.
    pub fn quorum(&self) -> Quorum {
        self.quorum
    }

    /// Appends an entry and returns its id. Returns an error if the writer has failed.
    pub fn append(&mut self, payload: Bytes) -> Result<EntryId, WriterFailure> {
        self.append_parts(None, payload)
    }

    /// Appends an entry that consists of `prefix` followed by `payload`, like [`append`](Self::append).
    pub fn append_parts(&mut self, prefix: Option<Bytes>, payload: Bytes) -> Result<EntryId, WriterFailure> {
        let length = self.length + (prefix.as_ref().map_or(0, Bytes::len) + payload.len()) as u64;
        self.push(prefix, payload, length)
    }

    /// Appends a recovered entry, like [`append`](Self::append). `length` is the ledger length up to and
    /// including the entry, from the entry's original header.
    pub(crate) fn append_at(&mut self, payload: Bytes, length: u64) -> Result<EntryId, WriterFailure> {
        self.push(None, payload, length)
    }

    fn push(&mut self, prefix: Option<Bytes>, payload: Bytes, length: u64) -> Result<EntryId, WriterFailure> {
        if let State::Failed(failure) = self.state {
            return Err(failure);
        }
        let id = self.next;
        self.next = id.next();
        self.length = length;
        let last_add_confirmed = self.recovered_from.unwrap_or(self.confirmed);
        assert!(
            last_add_confirmed < Some(id),
            "an entry must not carry a last add confirmed that includes itself"
        );
        assert_eq!(
            id.0 - self.first_unconfirmed().0,
            (self.pending.len() - self.retained) as u64,
            "every entry after the last add confirmed must stay pending"
        );
        let entry = PendingEntry { id, prefix, payload, length, last_add_confirmed };
        for slot in self.quorum.write_set(id) {
            self.actions.push_back(Action::Send { slot, entry: entry.clone() });
        }
        self.pending.push_back(Pending { entry, acked: Slots::NONE, failed: Slots::NONE });
        Ok(id)
    }

    /// Records the outcome of an add on the bookie in `slot`. The caller must not report outcomes from a
    /// bookie that has been replaced.
    pub fn on_added(&mut self, slot: usize, id: EntryId, outcome: AddOutcome) {
        if matches!(self.state, State::Failed(_)) {
            return;
        }
        match outcome {
            AddOutcome::Fenced => return self.fail(WriterFailure::Fenced),
            AddOutcome::Unauthorized => return self.fail(WriterFailure::Unauthorized),
            AddOutcome::Stored | AddOutcome::Failed => {}
        }
        if outcome == AddOutcome::Stored {
            // The bookie is working again, so it does not need to be replaced.
            self.suspects.remove(slot);
        } else {
            self.suspects.insert(slot);
        }
        // If the entry is already confirmed, the outcome only affects whether the bookie is replaced.
        let unconfirmed = self.index_of(id).filter(|index| *index >= self.retained);
        if let Some(pending) = unconfirmed.and_then(|index| self.pending.get_mut(index)) {
            if outcome == AddOutcome::Stored {
                assert!(
                    self.quorum.keeps(id, slot),
                    "only a bookie in an entry's write set may acknowledge the entry"
                );
                pending.acked.insert(slot);
                pending.failed.remove(slot);
                return self.advance_confirmed();
            }
            if !pending.acked.contains(slot) {
                pending.failed.insert(slot);
                self.out_of_reach |= self.quorum.is_out_of_reach(pending.failed.len());
            }
        }
        self.consider_change();
    }

    /// Completes an ensemble change after the new bookies for the `changed` slots are stored in the metadata.
    /// Sends the pending entries to the new bookies.
    pub fn on_ensemble_changed(&mut self, changed: Slots) {
        let State::Changing { failed, bookies_changed, .. } = self.state else { return };
        assert_eq!(
            failed.union(changed),
            failed,
            "an ensemble change must replace only the requested slots, because the others may have \
             confirmed entries"
        );
        self.state = State::Open;
        for slot in changed.iter() {
            self.suspects.remove(slot);
        }
        for pending in &mut self.pending {
            for slot in changed.iter().filter(|slot| self.quorum.keeps(pending.entry.id, *slot)) {
                // The old bookie's acknowledgement is discarded, because readers will use the new bookie.
                pending.acked.remove(slot);
                pending.failed.remove(slot);
                self.actions.push_back(Action::Send { slot, entry: pending.entry.clone() });
            }
        }
        self.release_retained();
        self.out_of_reach = self.first_out_of_reach().is_some();
        self.no_replacement = !bookies_changed && failed.iter().any(|slot| !changed.contains(slot));
        self.advance_confirmed();
        self.consider_change();
    }

    /// Ends an ensemble change that replaced no bookie. The writer fails if the change was required, unless
    /// the set of bookies has changed in the meantime.
    pub fn on_no_replacement(&mut self) {
        if let State::Changing { required, bookies_changed, .. } = self.state {
            if required && !bookies_changed {
                return self.fail(WriterFailure::OutOfReach);
            }
            self.state = State::Open;
            self.release_retained();
            self.no_replacement = !bookies_changed;
            self.advance_confirmed();
            self.consider_change();
        }
    }

    /// Notifies the writer that the set of available bookies has changed, so a replacement may now exist.
    pub fn on_bookies_changed(&mut self) {
        self.no_replacement = false;
        if let State::Changing { bookies_changed, .. } = &mut self.state {
            *bookies_changed = true;
        }
        self.consider_change();
    }

    /// Reports that the bookie in `slot` is much slower than its peers. The writer replaces it if another
    /// bookie is available.
    pub(crate) fn on_slow(&mut self, slot: usize) {
        if self.failure().is_none() {
            self.suspects.insert(slot);
            self.consider_change();
        }
    }

    /// Fails the writer because the ledger's metadata shows that another client has taken over the ledger.
    pub fn on_taken_over(&mut self) {
        self.fail(WriterFailure::Fenced);
    }

    /// Returns the next action that the caller must perform, if any.
    pub fn poll_action(&mut self) -> Option<Action> {
        assert!(
            self.failure().is_none() || (self.actions.is_empty() && self.pending.is_empty()),
            "a fenced or failed writer must have no entry left to send or confirm"
        );
        self.actions.pop_front()
    }

    /// Returns the last add confirmed (LAC): every entry up to this one is acknowledged. The value never
    /// decreases.
    pub fn last_add_confirmed(&self) -> Option<EntryId> {
        self.confirmed
    }

    /// Returns the last add pushed (LAP): the id of the last appended entry, whether or not it is confirmed.
    pub fn last_add_pushed(&self) -> Option<EntryId> {
        self.next.prev()
    }

    /// Returns the total payload bytes of the confirmed entries.
    pub fn confirmed_length(&self) -> u64 {
        self.confirmed_length
    }

    /// Returns the total payload bytes of all appended entries.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the payload bytes held in memory: the unconfirmed entries, plus those retained during an
    /// ensemble change.
    pub fn in_flight_bytes(&self) -> u64 {
        self.length - self.settled_length
    }

    /// Returns the number of entries held in memory: the unconfirmed entries, plus those retained during an
    /// ensemble change.
    pub(crate) fn in_flight_entries(&self) -> usize {
        self.pending.len()
    }

    /// Returns the reason why the writer has failed, or `None` if it is still usable.
    pub fn failure(&self) -> Option<WriterFailure> {
        match self.state {
            State::Failed(failure) => Some(failure),
            State::Open | State::Changing { .. } => None,
        }
    }

    /// Returns the id of the entry after the last add confirmed.
    fn first_unconfirmed(&self) -> EntryId {
        self.confirmed.map_or(EntryId::ZERO, EntryId::next)
    }

    fn index_of(&self, id: EntryId) -> Option<usize> {
        let first = self.pending.front()?.entry.id;
        let index = usize::try_from(id.0.checked_sub(first.0)?).ok()?;
        (index < self.pending.len()).then_some(index)
    }

    /// Advances the last add confirmed, strictly in order, over the pending entries that have reached the ack
    /// quorum.
    fn advance_confirmed(&mut self) {
        let leaving = match self.state {
            State::Open => Slots::NONE,
            State::Changing { failed, .. } => failed,
            State::Failed(_) => return,
        };
        while let Some(first) = self.pending.get(self.retained) {
            if !self.quorum.is_acknowledged(first.acked.without(leaving).len()) {
                break;
            }
            let id = first.entry.id;
            assert_eq!(id, self.first_unconfirmed(), "entries must be confirmed in order and without gaps");
            assert!(id < self.next, "the last add confirmed must not pass the last add pushed");
            debug_assert!(
                self.quorum.write_set(id).filter(|slot| first.acked.without(leaving).contains(*slot)).count()
                    >= self.quorum.ack(),
                "a confirmed entry must be stored on an ack quorum of bookies that stay in its write set"
            );
            self.confirmed = Some(id);
            self.confirmed_length = first.entry.length;
            self.retained += 1;
            if self.state == State::Open {
                self.release_retained();
            }
        }
    }

    /// Drops the confirmed entries that were retained for an ensemble change.
    fn release_retained(&mut self) {
        assert!(
            self.state == State::Open,
            "confirmed entries must be retained until the ensemble change ends"
        );
        for released in self.pending.drain(..std::mem::take(&mut self.retained)) {
            self.settled_length = released.entry.length;
        }
        release_spare(&mut self.pending);
    }

    fn first_out_of_reach(&self) -> Option<Slots> {
        let mut failed = self.pending.iter().skip(self.retained).map(|pending| pending.failed);
        failed.find(|failed| self.quorum.is_out_of_reach(failed.len()))
    }

    fn consider_change(&mut self) {
        if self.state != State::Open {
            return;
        }
        let stuck = if self.out_of_reach { self.first_out_of_reach() } else { None };
        let required = stuck.is_some();
        self.out_of_reach = required;
        let failed = self.suspects.union(stuck.unwrap_or_default());
        if failed.is_empty() || (self.no_replacement && !required) {
            return;
        }
        let first_entry = self.first_unconfirmed();
        assert_eq!(
            self.pending.front().map_or(self.next, |pending| pending.entry.id),
            first_entry,
            "a new segment must start at the first pending entry, so that its bookies receive every entry"
        );
        self.state = State::Changing { failed, required, bookies_changed: false };
        self.actions.push_back(Action::ChangeEnsemble { first_entry, failed, required });
    }

    fn fail(&mut self, failure: WriterFailure) {
        if !matches!(self.state, State::Failed(_)) {
            self.state = State::Failed(failure);
            self.actions.clear();
            self.pending.clear();
            self.retained = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine() -> WriterMachine {
        WriterMachine::new(Quorum::new(3, 3, 2).expect("valid"))
    }

    fn append(machine: &mut WriterMachine) -> EntryId {
        machine.append(Bytes::from_static(b"x")).expect("open")
    }

    fn sends(machine: &mut WriterMachine) -> Vec<(usize, u64)> {
        let mut sends = Vec::new();
        while let Some(action) = machine.poll_action() {
            if let Action::Send { slot, entry } = action {
                sends.push((slot, entry.id.0));
            }
        }
        sends
    }

    #[test]
    fn entries_are_confirmed_in_order_whatever_the_order_of_the_answers() {
        let mut machine = machine();
        let first = append(&mut machine);
        let second = append(&mut machine);
        for slot in 0..2 {
            machine.on_added(slot, second, AddOutcome::Stored);
        }
        assert_eq!(machine.last_add_confirmed(), None);
        machine.on_added(2, first, AddOutcome::Stored);
        assert_eq!(machine.last_add_confirmed(), None);
        machine.on_added(0, first, AddOutcome::Stored);
        assert_eq!(machine.last_add_confirmed(), Some(second));
        assert_eq!((machine.confirmed_length(), machine.in_flight_bytes()), (2, 0));
    }

    #[test]
    fn the_same_bookie_twice_is_one_acknowledgement() {
        let mut machine = machine();
        let id = append(&mut machine);
        machine.on_added(0, id, AddOutcome::Stored);
        machine.on_added(0, id, AddOutcome::Stored);
        assert_eq!(machine.last_add_confirmed(), None);
    }

    #[test]
    fn with_no_replacement_two_of_three_bookies_go_on_and_one_does_not() {
        let mut machine = machine();
        let id = append(&mut machine);
        machine.on_added(0, id, AddOutcome::Failed);
        assert!(matches!(
            std::iter::from_fn(|| machine.poll_action()).last(),
            Some(Action::ChangeEnsemble { first_entry: EntryId(0), .. })
        ));
        for slot in 1..3 {
            machine.on_added(slot, id, AddOutcome::Stored);
        }
        machine.on_no_replacement();
        assert_eq!(machine.last_add_confirmed(), Some(id));
        let id = append(&mut machine);
        machine.on_added(0, id, AddOutcome::Failed);
        machine.on_added(1, id, AddOutcome::Failed);
        assert!(matches!(
            std::iter::from_fn(|| machine.poll_action()).last(),
            Some(Action::ChangeEnsemble { required: true, .. })
        ));
        machine.on_no_replacement();
        assert_eq!(machine.failure(), Some(WriterFailure::OutOfReach));
        assert_eq!(machine.append(Bytes::new()), Err(WriterFailure::OutOfReach));
    }

    /// Regression test: if a bookie registered during an ensemble change, the slot stayed unfilled or the
    /// writer failed, until the set of bookies changed again.
    #[test]
    fn a_bookie_that_registers_during_an_ensemble_change_triggers_another() {
        let asked = |machine: &mut WriterMachine| {
            let last = std::iter::from_fn(|| machine.poll_action()).last();
            matches!(last, Some(Action::ChangeEnsemble { .. }))
        };
        for failures in 1..=2 {
            let mut machine = machine();
            let id = append(&mut machine);
            for slot in 0..failures {
                machine.on_added(slot, id, AddOutcome::Failed);
            }
            assert!(asked(&mut machine));
            machine.on_bookies_changed();
            assert!(!asked(&mut machine), "only one ensemble change runs at a time");
            machine.on_no_replacement();
            assert_eq!(machine.failure(), None);
            assert!(asked(&mut machine));
        }
    }

    #[test]
    fn entries_confirmed_during_an_ensemble_change_are_sent_to_the_new_bookie() {
        let mut machine = machine();
        let first = append(&mut machine);
        machine.on_added(2, first, AddOutcome::Failed);
        sends(&mut machine);
        let second = append(&mut machine);
        sends(&mut machine);
        for id in [first, second] {
            machine.on_added(0, id, AddOutcome::Stored);
            machine.on_added(1, id, AddOutcome::Stored);
        }
        assert_eq!(machine.last_add_confirmed(), Some(second));
        assert_eq!(
            machine.in_flight_bytes(),
            2,
            "entries of the new segment are retained for its new bookie"
        );
        let mut changed = Slots::NONE;
        changed.insert(2);
        machine.on_ensemble_changed(changed);
        assert_eq!(sends(&mut machine), [(2, 0), (2, 1)]);
        assert_eq!((machine.in_flight_bytes(), machine.in_flight_entries()), (0, 0));
    }

    #[test]
    fn an_ack_from_a_bookie_that_is_being_replaced_does_not_count() {
        let mut machine = machine();
        let first = append(&mut machine);
        let second = append(&mut machine);
        machine.on_added(2, first, AddOutcome::Stored);
        machine.on_added(2, second, AddOutcome::Failed);
        machine.on_added(0, first, AddOutcome::Stored);
        // One of the two bookies that stored the entry is being replaced, so its acknowledgement does not
        // count.
        assert_eq!(machine.last_add_confirmed(), None);
        machine.on_no_replacement();
        assert_eq!(machine.last_add_confirmed(), Some(first));
    }

    #[test]
    fn a_replaced_bookies_acknowledgements_do_not_count_and_its_entries_are_sent_again() {
        let mut machine = machine();
        let id = append(&mut machine);
        machine.on_added(0, id, AddOutcome::Stored);
        machine.on_slow(0);
        sends(&mut machine);
        let mut changed = Slots::NONE;
        changed.insert(0);
        machine.on_ensemble_changed(changed);
        assert_eq!(sends(&mut machine), [(0, 0)]);
        machine.on_added(2, id, AddOutcome::Stored);
        assert_eq!(
            machine.last_add_confirmed(),
            None,
            "the bookie in slot 0 was replaced, so its acknowledgement does not count"
        );
        machine.on_added(0, id, AddOutcome::Stored);
        assert_eq!(machine.last_add_confirmed(), Some(id));
    }

    #[test]
    fn a_copy_that_fails_after_its_entry_was_confirmed_still_has_its_bookie_replaced() {
        let mut machine = machine();
        let id = append(&mut machine);
        for slot in 0..2 {
            machine.on_added(slot, id, AddOutcome::Stored);
        }
        sends(&mut machine);
        machine.on_added(2, id, AddOutcome::Failed);
        let action = machine.poll_action();
        assert!(
            matches!(action, Some(Action::ChangeEnsemble { first_entry: EntryId(1), failed, .. }) if failed.contains(2))
        );
    }

    #[test]
    fn a_slow_bookie_is_replaced_though_it_answers_and_kept_when_there_is_no_other() {
        let mut machine = machine();
        let id = append(&mut machine);
        sends(&mut machine);
        machine.on_slow(2);
        let Some(Action::ChangeEnsemble { failed, required: false, .. }) = machine.poll_action() else {
            panic!("expected an ensemble change")
        };
        assert_eq!(failed.iter().collect::<Vec<_>>(), [2]);
        machine.on_no_replacement();
        assert_eq!(machine.poll_action(), None);
        for slot in 0..2 {
            machine.on_added(slot, id, AddOutcome::Stored);
        }
        assert_eq!(machine.last_add_confirmed(), Some(id));
    }

    #[test]
    fn a_recovery_never_calls_confirmed_what_only_it_has_confirmed() {
        let mut machine = WriterMachine::resume(machine().quorum(), Some(EntryId(4)), 5);
        let first = append(&mut machine);
        for slot in 0..3 {
            machine.on_added(slot, first, AddOutcome::Stored);
        }
        assert_eq!(machine.last_add_confirmed(), Some(EntryId(5)));
        append(&mut machine);
        let last = std::iter::from_fn(|| machine.poll_action()).last();
        let Some(Action::Send { entry, .. }) = last else { panic!("{last:?}") };
        assert_eq!((entry.id, entry.last_add_confirmed), (EntryId(6), Some(EntryId(4))));
    }

    #[test]
    fn an_entry_that_went_out_of_reach_while_the_ensemble_changed_is_not_forgotten() {
        let mut machine = machine();
        let first = append(&mut machine);
        let second = append(&mut machine);
        machine.on_added(0, first, AddOutcome::Failed);
        machine.on_added(1, first, AddOutcome::Failed);
        // Both bookies work again, but the first entry is not resent to them.
        machine.on_added(0, second, AddOutcome::Stored);
        machine.on_added(1, second, AddOutcome::Stored);
        sends(&mut machine);
        machine.on_no_replacement();
        let Some(Action::ChangeEnsemble { failed, required: true, .. }) = machine.poll_action() else {
            panic!("expected an ensemble change")
        };
        machine.on_ensemble_changed(failed);
        assert_eq!(sends(&mut machine), [(0, 0), (1, 0), (0, 1), (1, 1)]);
    }

    #[test]
    fn a_fenced_answer_ends_the_writer_and_nothing_more_is_confirmed() {
        let mut machine = machine();
        let id = append(&mut machine);
        machine.on_added(0, id, AddOutcome::Fenced);
        machine.on_added(1, id, AddOutcome::Stored);
        machine.on_added(2, id, AddOutcome::Stored);
        assert_eq!((machine.failure(), machine.last_add_confirmed()), (Some(WriterFailure::Fenced), None));
    }
}
