//! Notes the guards and the rare paths that a run has reached, and reports them to a search.

use std::collections::BTreeSet;

use magnetar_common::guards;
use parking_lot::Mutex;

/// The first words of the lines that name a guard and a path.
const GUARD: &str = "guard:";
const PATH: &str = "path:";

static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Prints each guard's name when it first stops something.
pub(crate) fn install() {
    guards::install(Box::new(|guard| print_once(GUARD, guard.0)));
}

/// Prints the name of a crash point or of another rare path when the run first takes it.
pub(crate) fn note_path(name: &str) {
    print_once(PATH, name);
}

fn print_once(kind: &str, name: &str) {
    if PRINTED.lock().insert(format!("{kind} {name}")) {
        println!("{kind} {name}");
    }
}

/// Returns the names of the guards in the output of a run.
pub(crate) fn reached_in(output: &str) -> impl Iterator<Item = &str> {
    output.lines().filter_map(|line| Some(line.strip_prefix(GUARD)?.trim()))
}

/// Returns the names of the paths in the output of a run.
pub(crate) fn paths_in(output: &str) -> impl Iterator<Item = &str> {
    output.lines().filter_map(|line| Some(line.strip_prefix(PATH)?.trim()))
}
