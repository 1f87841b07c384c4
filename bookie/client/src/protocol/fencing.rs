//! Decides during recovery whether the old writer is fenced and whether an entry exists.
//!
//! Every recovery read fences, not only the first. Otherwise a bookie that the first round missed could
//! accept an entry from the old writer after reporting that entry as absent. An unknown result (no response,
//! a read error or a corrupt entry) never counts as absent.

use super::quorum::{Quorum, Slots};
use bytes::Bytes;
use magnetar_proto_base::ids::EntryId;

/// A bookie's response to a fencing read.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The bookie returned an entry with a valid digest.
    Entry(FoundEntry),
    /// The bookie confirmed that it does not have the entry or the ledger.
    Absent,
    /// The bookie did not respond, failed or returned a corrupt entry, so it may or may not have the entry.
    Unknown,
}

/// An entry that a bookie returned during recovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FoundEntry {
    /// The id of the entry.
    pub id: EntryId,
    /// The writer's last add confirmed at the time it sent this entry.
    pub last_add_confirmed: Option<EntryId>,
    /// Total payload bytes of the ledger up to and including this entry.
    pub length: u64,
    /// The payload of the entry.
    pub payload: Bytes,
}

/// The first phase of recovery, which fences the bookies of the last segment and finds the highest last add
/// confirmed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FenceMachine {
    quorum: Quorum,
    answered: Slots,
    valid: Slots,
    start: Option<EntryId>,
}

/// The progress of a recovery phase.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Progress<T> {
    /// More responses are needed.
    Waiting,
    /// The phase has finished with this result.
    Done(T),
    /// Every bookie has responded or failed, and the responses are inconclusive. Recovery must be retried
    /// later.
    Stuck,
}

impl FenceMachine {
    /// Creates the fencing phase. `last_segment_start` is the first entry of the last segment; all earlier
    /// entries were confirmed when that segment was created.
    pub fn new(quorum: Quorum, last_segment_start: EntryId) -> Self {
        Self { quorum, answered: Slots::NONE, valid: Slots::NONE, start: last_segment_start.prev() }
    }

    /// Records a bookie's response to the fencing read of its newest entry.
    pub fn on_answer(&mut self, slot: usize, answer: Answer) {
        self.answered.insert(slot);
        match answer {
            Answer::Entry(entry) => {
                self.valid.insert(slot);
                self.start = self.start.max(entry.last_add_confirmed);
            }
            Answer::Absent => self.valid.insert(slot),
            Answer::Unknown => {}
        }
    }

    /// Returns the highest entry known to be confirmed, as soon as no write set has an ack quorum of unfenced
    /// bookies.
    pub fn progress(&self) -> Progress<Option<EntryId>> {
        if self.quorum.is_covered(self.valid) {
            Progress::Done(self.start)
        } else if self.answered.len() == self.quorum.ensemble() {
            Progress::Stuck
        } else {
            Progress::Waiting
        }
    }
}

/// The second phase of recovery, which determines whether one entry exists.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ProbeMachine {
    quorum: Quorum,
    entry: EntryId,
    answered: usize,
    absent: usize,
    found: Option<FoundEntry>,
}

/// The result of probing for an entry during recovery.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Probe {
    /// The entry exists with this content, and must be rewritten to an ack quorum.
    Exists(FoundEntry),
    /// The entry cannot have reached an ack quorum, so the ledger ends before it.
    Absent,
}

impl ProbeMachine {
    /// Creates a probe for an entry after the last add confirmed.
    pub fn new(quorum: Quorum, entry: EntryId) -> Self {
        Self { quorum, entry, answered: 0, absent: 0, found: None }
    }

    /// Records the response of one bookie in the entry's write set. The caller must report each bookie only
    /// once.
    pub fn on_answer(&mut self, answer: Answer) {
        self.answered += 1;
        match answer {
            Answer::Entry(entry) => {
                assert_eq!(
                    entry.id, self.entry,
                    "the caller must verify that a response contains the probed entry"
                );
                self.found = Some(entry);
            }
            Answer::Absent => self.absent += 1,
            Answer::Unknown => {}
        }
    }

    /// Returns the probe's result so far. One valid replica is enough to recover the entry, because making an
    /// entry durable is safe whether or not it was acknowledged.
    pub fn progress(&self) -> Progress<Probe> {
        if let Some(found) = &self.found {
            Progress::Done(Probe::Exists(found.clone()))
        } else if self.quorum.proves_absence(self.absent) {
            Progress::Done(Probe::Absent)
        } else if self.answered == self.quorum.write() {
            Progress::Stuck
        } else {
            Progress::Waiting
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quorum() -> Quorum {
        Quorum::new(3, 3, 2).expect("valid")
    }

    fn entry(id: u64, last_add_confirmed: Option<u64>) -> Answer {
        Answer::Entry(FoundEntry {
            id: EntryId(id),
            last_add_confirmed: last_add_confirmed.map(EntryId),
            length: id + 1,
            payload: Bytes::from_static(b"x"),
        })
    }

    #[test]
    fn fencing_takes_the_highest_confirmed_entry_and_waits_for_coverage() {
        let mut fence = FenceMachine::new(quorum(), EntryId::ZERO);
        fence.on_answer(0, entry(7, Some(4)));
        assert_eq!(fence.progress(), Progress::Waiting);
        fence.on_answer(1, Answer::Absent);
        assert_eq!(fence.progress(), Progress::Done(Some(EntryId(4))));
    }

    #[test]
    fn fencing_without_coverage_is_stuck_not_done() {
        let mut fence = FenceMachine::new(quorum(), EntryId::ZERO);
        fence.on_answer(0, entry(7, Some(4)));
        fence.on_answer(1, Answer::Unknown);
        fence.on_answer(2, Answer::Unknown);
        assert_eq!(fence.progress(), Progress::Stuck);
    }

    #[test]
    fn an_empty_last_segment_does_not_restart_recovery_below_it() {
        // Regression test for BookKeeper #2615: when the last add confirmed was unknown, recovery restarted
        // at entry 0.
        let mut fence = FenceMachine::new(quorum(), EntryId(10));
        fence.on_answer(0, Answer::Absent);
        fence.on_answer(1, Answer::Absent);
        assert_eq!(fence.progress(), Progress::Done(Some(EntryId(9))));
    }

    #[test]
    fn an_entry_is_absent_only_when_no_ack_quorum_can_have_held_it() {
        let mut probe = ProbeMachine::new(quorum(), EntryId(3));
        probe.on_answer(Answer::Absent);
        assert_eq!(probe.progress(), Progress::Waiting);
        probe.on_answer(Answer::Unknown);
        assert_eq!(probe.progress(), Progress::Waiting);
        probe.on_answer(Answer::Absent);
        assert_eq!(probe.progress(), Progress::Done(Probe::Absent));
    }

    #[test]
    fn unreadable_copies_are_unknown_and_stop_recovery_rather_than_cut_the_ledger() {
        // Regression test for BookKeeper #2908: a corrupt entry log that was reported as "no entry" truncated
        // the ledger.
        let mut probe = ProbeMachine::new(quorum(), EntryId(3));
        probe.on_answer(Answer::Absent);
        probe.on_answer(Answer::Unknown);
        probe.on_answer(Answer::Unknown);
        assert_eq!(probe.progress(), Progress::Stuck);
    }

    #[test]
    fn one_copy_is_enough_to_exist() {
        let mut probe = ProbeMachine::new(quorum(), EntryId(3));
        probe.on_answer(Answer::Absent);
        probe.on_answer(entry(3, Some(1)));
        assert!(matches!(probe.progress(), Progress::Done(Probe::Exists(_))));
    }
}
