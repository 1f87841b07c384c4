//! Defines what a schedule knows beyond which messages are held: the outcomes of decided messages, and the check-backs of
//! undecided ones.
//!
//! The state is saved whole, in the same write as the acknowledgement that ends a message. This module does no IO.

use std::collections::BTreeMap;

use bytes::Bytes;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use prost::Message;

const VERSION: u32 = 1;
/// Maximum number of runs, and of messages whose check-backs are counted. The state must leave room in the
/// metadata store, where its cursor goes while no bookie is writable.
const RUNS_MAX: usize = 1_000;
const COUNTED_MAX: usize = 100;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct State {
    /// Runs of consecutive entries with the same outcome. The most recently changed one comes last, so the outcome of a
    /// slow transaction outlasts those of the later messages that were decided before it.
    runs: Vec<Run>,
    checks: BTreeMap<Position, u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Run {
    ledger: u64,
    first: u64,
    length: u64,
    was_released: bool,
}

#[derive(Message)]
struct Checks {
    #[prost(uint64, tag = "1")]
    ledger: u64,
    #[prost(uint64, tag = "2")]
    entry: u64,
    #[prost(uint32, tag = "3")]
    count: u32,
}

#[derive(Message)]
struct Stored {
    #[prost(uint32, tag = "1")]
    version: u32,
    /// Three numbers for each run: the distance of its ledger from that of the run before, the distance of its first entry
    /// from the end of that run, and its length, which is negative if its messages were dropped.
    #[prost(sint64, repeated, tag = "2")]
    runs: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    checks: Vec<Checks>,
}

impl Run {
    fn end(&self) -> u64 {
        self.first.saturating_add(self.length)
    }

    fn contains(&self, position: Position) -> bool {
        self.ledger == position.ledger_id.0 && (self.first..self.end()).contains(&position.entry_id.0)
    }
}

impl State {
    /// Returns an empty state if the bytes are damaged or have another version. Earlier outcomes are then unknown.
    pub(super) fn decode(bytes: Bytes) -> State {
        let stored =
            Stored::decode(bytes).ok().filter(|stored| stored.version == VERSION).unwrap_or_default();
        let entry =
            |checks: Checks| (Position::new(LedgerId(checks.ledger), EntryId(checks.entry)), checks.count);
        let mut runs = Vec::<Run>::new();
        for &[ledger, first, length] in stored.runs.as_chunks().0 {
            let previous = runs.last().copied().unwrap_or_default();
            runs.push(Run {
                ledger: previous.ledger.wrapping_add_signed(ledger),
                first: previous.end().wrapping_add_signed(first),
                length: length.unsigned_abs(),
                was_released: length > 0,
            });
        }
        State { runs, checks: stored.checks.into_iter().map(entry).collect() }
    }

    pub(super) fn encode(&self) -> Bytes {
        let checks = |(position, count): (&Position, &u32)| Checks {
            ledger: position.ledger_id.0,
            entry: position.entry_id.0,
            count: *count,
        };
        let checks = self.checks.iter().map(checks).collect();
        let mut runs = Vec::new();
        let mut previous = Run::default();
        for run in &self.runs {
            let length = run.length.cast_signed();
            runs.push(run.ledger.wrapping_sub(previous.ledger).cast_signed());
            runs.push(run.first.wrapping_sub(previous.end()).cast_signed());
            runs.push(if run.was_released { length } else { -length });
            previous = *run;
        }
        Stored { version: VERSION, runs, checks }.encode_to_vec().into()
    }

    /// Returns whether a decided message was released, if that is remembered.
    pub(super) fn outcome(&self, position: Position) -> Option<bool> {
        self.runs.iter().rfind(|run| run.contains(position)).map(|run| run.was_released)
    }

    pub(super) fn note_outcome(&mut self, position: Position, was_released: bool) {
        self.forget_checks(position);
        let mut new =
            Run { ledger: position.ledger_id.0, first: position.entry_id.0, length: 1, was_released };
        self.runs.retain(|run| {
            let is_adjacent = run.end() == new.first || new.end() == run.first;
            let joins = is_adjacent && run.ledger == new.ledger && run.was_released == was_released;
            if joins {
                new.first = new.first.min(run.first);
                new.length += run.length;
            }
            !joins
        });
        if self.runs.len() >= RUNS_MAX {
            self.runs.remove(0);
        }
        self.runs.push(new);
    }

    pub(super) fn checks(&self, position: Position) -> u32 {
        self.checks.get(&position).copied().unwrap_or(0)
    }

    /// Records the number of a message's check-backs. Returns false if older messages take all the room.
    pub(super) fn note_checks(&mut self, position: Position, count: u32) -> bool {
        self.checks.insert(position, count);
        self.checks.len() <= COUNTED_MAX || self.checks.pop_last().is_some_and(|(last, _)| last != position)
    }

    pub(super) fn forget_checks(&mut self, position: Position) {
        self.checks.remove(&position);
    }

    pub(super) fn checked_messages(&self) -> Vec<Position> {
        self.checks.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(ledger: u64, entry: u64) -> Position {
        Position::new(LedgerId(ledger), EntryId(entry))
    }

    proptest! {
        #[test]
        fn every_outcome_is_remembered_across_a_reload_at_any_step(
            decisions in proptest::collection::vec((0..3_u64, 0..30_u64, any::<bool>(), any::<bool>()), 0..120),
        ) {
            let mut state = State::default();
            let mut expected = BTreeMap::new();
            for (ledger, entry, releases, reloads) in decisions {
                if state.outcome(at(ledger, entry)).is_none() {
                    state.note_outcome(at(ledger, entry), releases);
                    state.note_checks(at(ledger + 3, entry), entry as u32);
                    expected.insert(at(ledger, entry), releases);
                }
                if reloads {
                    let reloaded = State::decode(state.encode());
                    prop_assert_eq!(&reloaded, &state);
                    state = reloaded;
                }
            }
            for position in (0..3).flat_map(|ledger| (0..31).map(move |entry| at(ledger, entry))) {
                prop_assert_eq!(state.outcome(position), expected.get(&position).copied());
            }
        }
    }

    #[test]
    fn a_full_state_is_small_and_keeps_the_latest_decision() {
        let mut state = State::default();
        for entry in 1..3 * RUNS_MAX as u64 {
            state.note_outcome(at(1 << 34, 40_000 + entry), entry % 2 == 0);
            state.note_checks(at(1 << 34, 50_000 + entry), 15);
        }
        state.note_outcome(at(1, 0), true);
        assert_eq!((state.outcome(at(1, 0)), state.outcome(at(1 << 34, 40_001))), (Some(true), None));
        assert!(state.encode().len() < 6 << 10, "{}", state.encode().len());
    }
}
