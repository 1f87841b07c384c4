//! Checks of values that clients write and read: policies, settings, schemas, permissions and committed offsets.

use super::{Model, Verdict};
use crate::{Change, Event, Register, Rule, Violation};

/// Requires that a read returns the value of a write that no later confirmed write has replaced. A deletion counts as
/// a write of no value.
pub(super) fn confirmed_writes_are_durable(model: &Model<'_>) -> Verdict {
    for (at, event) in model.history {
        let Event::Read { register, value, began } = event else { continue };
        let all = model.writes.iter().chain(model.windows(|_| true));
        let writes =
            Vec::from_iter(all.filter_map(|window| Some((window, written(window.change, register)?))));
        let finished = writes.iter().filter(|(write, _)| write.confirmed.is_some_and(|at| at < *began));
        let latest = finished.max_by_key(|(write, _)| write.began);
        let is_current = |settled| latest.is_none_or(|(latest, _)| settled >= latest.began);
        let is_initial = latest.is_none() && value.is_none();
        if !is_initial
            && !writes
                .iter()
                .any(|(write, written)| written == value && write.began <= *at && is_current(write.settled))
        {
            let confirmed = latest.and_then(|(_, value)| *value);
            let details = format!("{} is {value:?}, but {confirmed:?} was confirmed", register.name);
            return Err(Violation::new(Rule::WriteIsDurable, &[], details));
        }
    }
    Ok(())
}

/// Returns the value that the change gives the register, or `None` if it does not affect the register.
fn written(change: &Change, wanted: &Register) -> Option<Option<i64>> {
    match change {
        Change::Write { register, value } if register == wanted => Some(Some(*value)),
        Change::Delete { topic, scope } if *topic == wanted.topic && *scope >= wanted.scope => Some(None),
        _ => None,
    }
}
