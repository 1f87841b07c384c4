//! Notes the guards that a run has reached, and reports them to a search.

use std::collections::BTreeSet;

use magnetar_common::guards::{self, Guard};
use parking_lot::Mutex;

/// The first word of the line that names a guard.
const REACHED: &str = "guard:";

static GUARDS: Mutex<BTreeSet<Guard>> = Mutex::new(BTreeSet::new());

/// Prints each guard's name when it first stops something.
pub(crate) fn install() {
    guards::install(Box::new(|guard| {
        if GUARDS.lock().insert(guard) {
            println!("{REACHED} {}", guard.0);
        }
    }));
}

/// Returns the names of the guards in the output of a run.
pub(crate) fn reached_in(output: &str) -> impl Iterator<Item = &str> {
    output.lines().filter_map(|line| Some(line.strip_prefix(REACHED)?.trim()))
}
