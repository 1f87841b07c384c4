//! Checks every change of a ledger's state in the metadata store. A violated rule panics, which fails the run.
//!
//! - The end of a closed ledger stays as it is, and a reopened ledger is never closed before its earlier end.
//! - Only a ledger that its own writer has closed is reopened. A ledger therefore never has two writers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use magnetar_common::metadata::Op;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths;

use crate::probes;

const END_IS_KEPT: &str = "the end of a closed ledger must not change";
const END_ADVANCES: &str = "a reopened ledger must keep its earlier entries";
const ONE_WRITER: &str = "only a ledger that its own writer has closed may be reopened";

#[derive(Default)]
pub(super) struct LedgerStates(BTreeMap<LedgerId, Ledger>);

#[derive(Clone, Copy, Debug)]
struct Ledger {
    state: LedgerState,
    /// The host that has opened the ledger last, or `None` once the ledger was taken from it.
    writer: Option<IpAddr>,
    /// The last entry and the length at which the ledger was last reopened.
    earlier_end: (Option<EntryId>, u64),
}

impl LedgerStates {
    /// Checks a transaction that has been applied.
    pub(super) fn check(&mut self, sender: IpAddr, ops: &[Op]) {
        for op in ops {
            let Some(id) = paths::parse_ledger_path(op.key()) else { continue };
            match op {
                Op::Put { value, .. } => {
                    let state = LedgerMetadata::decode(value).expect("a server writes valid metadata").state;
                    let ledger = self.0.entry(id).or_insert_with(|| Ledger::new(sender, state));
                    let before = *ledger;
                    if let Err(rule) = ledger.change(sender, state) {
                        panic!("{rule}, but {sender} has changed ledger {id} from {before:?} to {state:?}");
                    }
                }
                Op::Delete { .. } => _ = self.0.remove(&id),
                Op::Check { .. } => {}
            }
        }
    }
}

impl Ledger {
    fn new(sender: IpAddr, state: LedgerState) -> Self {
        Ledger { state, writer: Some(sender), earlier_end: (None, 0) }
    }

    /// Returns the rule that the change violates.
    fn change(&mut self, sender: IpAddr, state: LedgerState) -> Result<(), &'static str> {
        use LedgerState::{Closed, InRecovery, Open};
        let before = std::mem::replace(&mut self.state, state);
        if before == state {
            return Ok(());
        }
        match (before, state) {
            (Closed { last_entry, length }, Open) if self.writer.is_some() => {
                probes::note_path("LedgerReopened");
                self.writer = Some(sender);
                self.earlier_end = (last_entry, length);
            }
            (_, Open) => return Err(ONE_WRITER),
            (Closed { .. }, _) => return Err(END_IS_KEPT),
            (_, InRecovery) => self.writer = None,
            (_, Closed { last_entry, length }) => {
                let (earlier_entry, earlier_length) = self.earlier_end;
                let has_grown = last_entry > earlier_entry && length >= earlier_length;
                if !has_grown && (last_entry, length) != self.earlier_end {
                    return Err(END_ADVANCES);
                }
                self.writer = self.writer.filter(|writer| *writer == sender);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use LedgerState::{InRecovery, Open};

    use super::*;

    fn closed(entries: u64) -> LedgerState {
        LedgerState::Closed { last_entry: EntryId(entries).prev(), length: 10 * entries }
    }

    /// Applies changes, each with the number of its host, to a ledger that host 1 has created.
    fn outcome(changes: &[(u8, LedgerState)]) -> Result<(), &'static str> {
        let host = |number: u8| IpAddr::from([127, 0, 0, number]);
        let mut ledger = Ledger::new(host(1), Open);
        for (number, state) in changes {
            ledger.change(host(*number), *state)?;
        }
        Ok(())
    }

    #[test]
    fn a_ledger_may_pass_from_writer_to_writer() {
        let changes = [(1, closed(2)), (2, Open), (2, closed(2)), (1, Open), (2, InRecovery), (2, closed(3))];
        assert_eq!(outcome(&changes), Ok(()));
    }

    #[test]
    fn an_end_that_goes_back_is_found() {
        assert_eq!(outcome(&[(1, closed(2)), (1, closed(3))]), Err(END_IS_KEPT));
        assert_eq!(outcome(&[(1, closed(2)), (2, Open), (1, InRecovery), (1, closed(1))]), Err(END_ADVANCES));
    }

    #[test]
    fn a_reopening_that_may_leave_two_writers_is_found() {
        assert_eq!(outcome(&[(2, InRecovery), (2, Open)]), Err(ONE_WRITER));
        assert_eq!(outcome(&[(1, InRecovery), (1, closed(2)), (1, Open)]), Err(ONE_WRITER));
        assert_eq!(outcome(&[(2, closed(2)), (2, Open)]), Err(ONE_WRITER));
    }
}
