//! Implements ledger recovery as a state machine, which decides what to read, what to rewrite and where the
//! ledger ends.
//!
//! ```text
//!   Fencing ──every write set fenced───▶ Copying ──first absent entry, all before it durable──▶ Ended
//!      └──────── stuck ────────▶ Ended ◀── next entry is undecidable or cannot be rewritten ──┘
//! ```
//!
//! A window of entries is probed concurrently, but the results are evaluated strictly in order. Responses
//! about entries after the first absent one are ignored, including errors. Recovery never ends a ledger
//! before an entry that may have been acknowledged.

use super::fencing;
use super::fencing::{Answer, Probe, Progress};
use super::quorum::{Quorum, Slots};
use super::writer::{self, PendingEntry, WriterFailure, WriterMachine};
use magnetar_proto_base::ids::EntryId;
use std::collections::VecDeque;

/// Number of entries that are probed at first. Most ledgers end right after their last add confirmed, so the window
/// grows only with each entry that is found.
const FIRST_WINDOW: u64 = 4;

/// An I/O action that the caller must perform for the recovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Send a fencing read to a bookie of the ensemble that was last in the metadata when the recovery
    /// started.
    Ask {
        /// The bookie's position in that ensemble.
        slot: usize,
        /// The entry to read, or `None` for the newest entry on the bookie.
        entry: Option<EntryId>,
    },
    /// Write a recovered entry to a bookie of the recovery's own ensemble, bypassing the fence. That ensemble
    /// starts as a copy of the ledger's last ensemble.
    Send {
        /// The bookie's position in the recovery's ensemble.
        slot: usize,
        /// The entry to write.
        entry: PendingEntry,
    },
    /// Replace bookies in the recovery's own ensemble from `first_entry` on, and report the result to the
    /// machine. The change is stored only when the ledger is closed, because concurrent recoveries must read
    /// from the ensemble that the writer used.
    Replace {
        /// The first entry of the new segment.
        first_entry: EntryId,
        /// The slots whose bookies should be replaced.
        failed: Slots,
        /// Whether an entry cannot reach its ack quorum without the replacement.
        required: bool,
    },
}

/// The end of a recovered ledger. Every entry up to it is durable on an ack quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Recovered {
    /// The ledger's last entry, or `None` if the ledger is empty.
    pub last_entry: Option<EntryId>,
    /// Total payload bytes up to and including the last entry. `None` if no entry was rewritten, in which
    /// case the caller must read the length from the last entry.
    pub length: Option<u64>,
}

/// The reason why a recovery attempt failed. The ledger stays in recovery, and a later attempt may succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RecoveryFailure {
    /// Too few bookies responded to guarantee that the writer is fenced.
    NotFenced,
    /// Too few bookies responded to determine whether this entry exists.
    Unknown(EntryId),
    /// A recovered entry could not be written to an ack quorum.
    NotCopied(WriterFailure),
}

/// The state machine for one recovery attempt. It fences the ledger, rewrites the entries after the last add
/// confirmed, and finds the last entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RecoveryMachine {
    quorum: Quorum,
    /// Maximum number of entries that are probed or rewritten concurrently, now and at most.
    /// `1 <= window <= window_max` always holds.
    window: u64,
    window_max: u64,
    /// The first entry that is expected to be absent; see [`Self::expect_end`].
    expected_end: Option<EntryId>,
    phase: Phase,
    actions: VecDeque<Action>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Fencing(fencing::FenceMachine),
    Copying(Copying),
    Ended(Result<Recovered, RecoveryFailure>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Copying {
    writer: WriterMachine,
    /// The probes for the entries after the last rewritten one, in entry order. The queue is empty once the
    /// end of the ledger is found.
    probes: VecDeque<fencing::ProbeMachine>,
    ended: bool,
    /// The ledger length from the header of the last recovered entry.
    length: Option<u64>,
}

impl RecoveryMachine {
    /// Starts a recovery. `last_segment_start` is the first entry of the last segment in the ledger's
    /// metadata.
    pub fn new(quorum: Quorum, last_segment_start: EntryId, window: u64) -> Self {
        let phase = Phase::Fencing(fencing::FenceMachine::new(quorum, last_segment_start));
        let actions = (0..quorum.ensemble()).map(|slot| Action::Ask { slot, entry: None }).collect();
        let window_max = window.max(1);
        let window = window_max.min(FIRST_WINDOW);
        Self { quorum, window, window_max, expected_end: None, phase, actions }
    }

    /// Postpones the probes behind `end` until that entry has been found. Of several calls, the highest entry counts.
    ///
    /// This only saves requests. The newest entry that a bookie reports does not prove that it has no later one, so the
    /// probes alone decide where the ledger ends.
    pub fn expect_end(&mut self, end: EntryId) {
        self.expected_end = self.expected_end.max(Some(end));
    }

    /// Records the response to an `Ask` action, or its failure. The caller must report each request exactly
    /// once.
    pub fn on_answer(&mut self, slot: usize, entry: Option<EntryId>, answer: Answer) {
        match (&mut self.phase, entry) {
            (Phase::Fencing(fence), None) => {
                fence.on_answer(slot, answer);
                match fence.progress() {
                    Progress::Waiting => {}
                    Progress::Done(start) => {
                        let writer = WriterMachine::resume(self.quorum, start, 0);
                        let probes = VecDeque::new();
                        let ended = false;
                        let length = None;
                        self.phase = Phase::Copying(Copying { writer, probes, ended, length });
                    }
                    Progress::Stuck => self.end(Err(RecoveryFailure::NotFenced)),
                }
            }
            (Phase::Copying(copying), Some(entry)) => copying.on_answer(entry, answer),
            // Late responses to the initial fencing reads, and responses that arrive after recovery has
            // ended, are ignored.
            _ => {}
        }
        self.advance();
    }

    /// Returns whether a response about `entry` can still affect the recovery. `None` stands for the initial
    /// read of the newest entry.
    pub fn awaits(&self, entry: Option<EntryId>) -> bool {
        match (&self.phase, entry) {
            (Phase::Fencing(_), entry) => entry.is_none(),
            (Phase::Copying(copying), Some(entry)) => copying.index_of(entry).is_some(),
            (Phase::Copying(_), None) | (Phase::Ended(_), _) => false,
        }
    }

    /// Runs a closure on the writer that rewrites the recovered entries, and then advances the recovery.
    /// Callers use this to report add outcomes (see [`WriterMachine::on_added`]) and bookie replacements.
    pub fn tell_writer(&mut self, update: impl FnOnce(&mut WriterMachine)) {
        if let Phase::Copying(copying) = &mut self.phase {
            update(&mut copying.writer);
        }
        self.advance();
    }

    /// Returns the next action that the caller must perform, if any.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the result of the recovery, or `None` while it is still running.
    pub fn outcome(&self) -> Option<Result<Recovered, RecoveryFailure>> {
        match &self.phase {
            Phase::Ended(outcome) => Some(*outcome),
            Phase::Fencing(_) | Phase::Copying(_) => None,
        }
    }

    /// Returns whether enough bookies of every write set are fenced to stop the old writer.
    pub fn is_fenced(&self) -> bool {
        !matches!(self.phase, Phase::Fencing(_) | Phase::Ended(Err(RecoveryFailure::NotFenced)))
    }

    fn end(&mut self, outcome: Result<Recovered, RecoveryFailure>) {
        self.phase = Phase::Ended(outcome);
        self.actions.clear();
    }

    fn advance(&mut self) {
        let Phase::Copying(copying) = &mut self.phase else { return };
        let before = copying.front();
        if let Err(failure) = copying.rewrite_found() {
            return self.end(Err(failure));
        }
        self.window = self.window_max.min(self.window + (copying.front().0 - before.0));
        if let Some(recovered) = copying.recovered() {
            return self.end(Ok(recovered));
        }
        copying.fill_probe_window(self.quorum, self.window, self.expected_end, &mut self.actions);
        while let Some(action) = copying.writer.poll_action() {
            self.actions.push_back(match action {
                writer::Action::Send { slot, entry } => Action::Send { slot, entry },
                writer::Action::ChangeEnsemble { first_entry, failed, required } => {
                    Action::Replace { first_entry, failed, required }
                }
            });
        }
    }
}

impl Copying {
    /// Returns the id of the next entry to recover, which the first probe refers to.
    fn front(&self) -> EntryId {
        self.writer.last_add_pushed().map_or(EntryId::ZERO, EntryId::next)
    }

    /// Returns the index of the entry's probe in `probes`, if the entry is being probed.
    fn index_of(&self, entry: EntryId) -> Option<usize> {
        let index = usize::try_from(entry.0.checked_sub(self.front().0)?).ok()?;
        (index < self.probes.len()).then_some(index)
    }

    fn on_answer(&mut self, entry: EntryId, answer: Answer) {
        if let Some(index) = self.index_of(entry) {
            self.probes[index].on_answer(answer);
        }
    }

    /// Rewrites, in order, the entries that the probes have found. Stops at the first entry that is undecided
    /// or absent.
    fn rewrite_found(&mut self) -> Result<(), RecoveryFailure> {
        while let Some(probe) = self.probes.front() {
            match probe.progress() {
                Progress::Waiting => break,
                Progress::Stuck => return Err(RecoveryFailure::Unknown(self.front())),
                Progress::Done(Probe::Absent) => {
                    self.ended = true;
                    self.probes.clear();
                }
                Progress::Done(Probe::Exists(found)) => {
                    self.probes.pop_front();
                    self.length = Some(found.length);
                    let written = self.writer.append_at(found.payload, found.length);
                    assert!(
                        written.is_err() || written == Ok(found.id),
                        "recovery must rewrite each entry under its original id"
                    );
                }
            }
        }
        self.writer.failure().map_or(Ok(()), |failure| Err(RecoveryFailure::NotCopied(failure)))
    }

    /// Returns the end of the ledger once it is known and all rewritten entries are confirmed.
    fn recovered(&self) -> Option<Recovered> {
        let last_entry = self.writer.last_add_confirmed();
        let done = self.ended && last_entry == self.writer.last_add_pushed();
        done.then_some(Recovered { last_entry, length: self.length })
    }

    /// Starts probes for the entries in the window that are not being probed yet.
    fn fill_probe_window(
        &mut self,
        quorum: Quorum,
        window: u64,
        expected_end: Option<EntryId>,
        actions: &mut VecDeque<Action>,
    ) {
        if self.ended {
            return;
        }
        let confirmed = self.writer.last_add_confirmed().map_or(0, |confirmed| confirmed.0 + 1);
        let from = self.front().0 + self.probes.len() as u64;
        let mut end = confirmed + window;
        if let Some(expected) = expected_end.filter(|expected| self.front() <= *expected) {
            end = end.min(expected.0 + 1);
        }
        for entry in (from..end).map(EntryId) {
            self.probes.push_back(fencing::ProbeMachine::new(quorum, entry));
            let asks = quorum.write_set(entry).map(|slot| Action::Ask { slot, entry: Some(entry) });
            actions.extend(asks);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fencing::FoundEntry;
    use super::super::writer::AddOutcome;
    use super::*;
    use bytes::Bytes;

    const WINDOW: u64 = 4;

    fn entry(id: u64, last_add_confirmed: Option<u64>) -> Answer {
        Answer::Entry(FoundEntry {
            id: EntryId(id),
            last_add_confirmed: last_add_confirmed.map(EntryId),
            length: id + 1,
            payload: Bytes::from_static(b"x"),
        })
    }

    fn actions(machine: &mut RecoveryMachine) -> Vec<Action> {
        std::iter::from_fn(|| machine.poll_action()).collect()
    }

    /// Returns a recovery that has fenced the ledger and found entry 4 as the last add confirmed.
    fn fenced() -> RecoveryMachine {
        let mut machine = RecoveryMachine::new(Quorum::new(3, 3, 2).expect("valid"), EntryId::ZERO, WINDOW);
        assert_eq!(actions(&mut machine).len(), 3);
        machine.on_answer(0, None, entry(6, Some(4)));
        assert!(!machine.is_fenced());
        machine.on_answer(1, None, Answer::Absent);
        assert!(machine.is_fenced());
        machine
    }

    fn absent(machine: &mut RecoveryMachine, id: u64) {
        for slot in 0..2 {
            machine.on_answer(slot, Some(EntryId(id)), Answer::Absent);
        }
    }

    fn sent(machine: &mut RecoveryMachine) -> Vec<u64> {
        let sent = |action| match action {
            Action::Send { entry, .. } => Some(entry.id.0),
            _ => None,
        };
        actions(machine).into_iter().filter_map(sent).collect()
    }

    #[test]
    fn a_window_of_entries_after_the_last_add_confirmed_is_probed() {
        let mut machine = fenced();
        let asked: Vec<_> = actions(&mut machine);
        assert_eq!(asked.len(), WINDOW as usize * 3);
        assert!(asked.contains(&Action::Ask { slot: 2, entry: Some(EntryId(8)) }));
        absent(&mut machine, 5);
        let end = Recovered { last_entry: Some(EntryId(4)), length: None };
        assert_eq!(machine.outcome(), Some(Ok(end)));
    }

    #[test]
    fn entries_behind_the_expected_end_are_probed_only_if_the_ledger_goes_on() {
        let probed = |machine: &mut RecoveryMachine| {
            let of_first_bookie = |action| match action {
                Action::Ask { slot: 0, entry: Some(entry) } => Some(entry.0),
                _ => None,
            };
            Vec::from_iter(actions(machine).into_iter().filter_map(of_first_bookie))
        };
        let mut machine = RecoveryMachine::new(Quorum::new(3, 3, 2).expect("valid"), EntryId::ZERO, WINDOW);
        machine.expect_end(EntryId(6));
        for slot in 0..2 {
            machine.on_answer(slot, None, entry(5, Some(4)));
        }
        assert_eq!(probed(&mut machine), [5, 6]);
        machine.on_answer(0, Some(EntryId(5)), entry(5, Some(4)));
        assert!(probed(&mut machine).is_empty());
        machine.on_answer(2, Some(EntryId(6)), entry(6, Some(4)));
        assert_eq!(probed(&mut machine), [7, 8]);
    }

    #[test]
    fn a_large_window_starts_small_and_grows_with_the_entries_that_are_found() {
        let mut machine = RecoveryMachine::new(Quorum::new(1, 1, 1).expect("valid"), EntryId::ZERO, 20);
        actions(&mut machine);
        machine.on_answer(0, None, entry(0, None));
        let mut rounds = Vec::new();
        for _ in 0..5 {
            let mut asked = 0;
            for action in actions(&mut machine) {
                let Action::Ask { entry: Some(id), .. } = action else { continue };
                asked += 1;
                machine.on_answer(0, Some(id), entry(id.0, None));
                machine.tell_writer(|writer| writer.on_added(0, id, AddOutcome::Stored));
            }
            rounds.push(asked);
        }
        assert_eq!(rounds, [4, 8, 16, 20, 20]);
    }

    #[test]
    fn entries_after_the_first_absent_one_are_ignored() {
        let mut machine = fenced();
        for slot in 0..3 {
            machine.on_answer(slot, Some(EntryId(7)), Answer::Unknown);
        }
        machine.on_answer(0, Some(EntryId(6)), entry(6, Some(4)));
        assert_eq!((machine.outcome(), sent(&mut machine)), (None, vec![]));
        absent(&mut machine, 5);
        assert_eq!(machine.outcome(), Some(Ok(Recovered { last_entry: Some(EntryId(4)), length: None })));
    }

    #[test]
    fn the_ledger_ends_only_when_what_was_found_is_durable_again() {
        let mut machine = fenced();
        absent(&mut machine, 6);
        machine.on_answer(2, Some(EntryId(5)), entry(5, Some(4)));
        assert_eq!(sent(&mut machine), [5, 5, 5]);
        machine.tell_writer(|writer| writer.on_added(0, EntryId(5), AddOutcome::Stored));
        assert_eq!(machine.outcome(), None);
        machine.tell_writer(|writer| writer.on_added(1, EntryId(5), AddOutcome::Stored));
        let end = Recovered { last_entry: Some(EntryId(5)), length: Some(6) };
        assert_eq!(machine.outcome(), Some(Ok(end)));
    }

    #[test]
    fn an_undecidable_entry_fails_recovery_instead_of_truncating_the_ledger() {
        let mut machine = fenced();
        machine.on_answer(0, Some(EntryId(5)), Answer::Absent);
        machine.on_answer(1, Some(EntryId(5)), Answer::Unknown);
        machine.on_answer(2, Some(EntryId(5)), Answer::Unknown);
        assert_eq!(machine.outcome(), Some(Err(RecoveryFailure::Unknown(EntryId(5)))));
    }

    #[test]
    fn an_answer_is_awaited_as_long_as_it_can_change_anything() {
        let mut machine = fenced();
        let awaits = |machine: &RecoveryMachine, id| machine.awaits(Some(EntryId(id)));
        assert!(!machine.awaits(None) && !awaits(&machine, 4) && awaits(&machine, 5) && awaits(&machine, 8));
        assert!(!awaits(&machine, 9), "entry 9 was never probed");
        machine.on_answer(0, Some(EntryId(5)), entry(5, Some(4)));
        assert!(!awaits(&machine, 5) && awaits(&machine, 6));
        absent(&mut machine, 6);
        assert!(!awaits(&machine, 7));
    }

    #[test]
    fn the_window_advances_as_entries_become_durable() {
        let mut machine = fenced();
        actions(&mut machine);
        machine.on_answer(0, Some(EntryId(5)), entry(5, Some(4)));
        assert_eq!(
            actions(&mut machine).len(),
            3,
            "the only actions are the three writes of the recovered entry"
        );
        for slot in 0..2 {
            machine.tell_writer(|writer| writer.on_added(slot, EntryId(5), AddOutcome::Stored));
        }
        let next = Action::Ask { slot: 0, entry: Some(EntryId(9)) };
        assert!(actions(&mut machine).contains(&next));
    }
}
