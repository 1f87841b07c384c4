//! Checks of values that one client writes and reads: policies and committed offsets.

use std::collections::{BTreeMap, BTreeSet};

use super::{Verdict, Violation};
use crate::history::{Entry, Event, Rule};

#[derive(Default)]
struct Register {
    last_confirmed: Option<i64>,
    unconfirmed: BTreeSet<i64>,
}

/// Requires that a read returns the last confirmed value, or the value of a write whose outcome is unknown.
pub(super) fn confirmed_writes_are_durable(history: &[Entry]) -> Verdict {
    let mut registers: BTreeMap<&str, Register> = BTreeMap::new();
    for (_, event) in history {
        match event {
            Event::Wrote { register, value, is_confirmed: true } => {
                registers.entry(register).or_default().last_confirmed = Some(*value);
            }
            Event::Wrote { register, value, is_confirmed: false } => {
                registers.entry(register).or_default().unconfirmed.insert(*value);
            }
            Event::Read { register, value } => {
                let Register { last_confirmed, unconfirmed } = registers.entry(register).or_default();
                if value != last_confirmed && !value.is_some_and(|value| unconfirmed.contains(&value)) {
                    let details = format!("{register} is {value:?}, but {last_confirmed:?} was confirmed");
                    return Err(Violation::new(Rule::WriteIsDurable, &[], details));
                }
            }
            Event::TenantsDeleted => registers.clear(),
            _ => {}
        }
    }
    Ok(())
}
