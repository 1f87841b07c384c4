//! Names the build of the running program, for `--version` and for the servers' registrations.

use std::sync::OnceLock;

/// The number of the release.
pub const NUMBER: &str = env!("CARGO_PKG_VERSION");

/// The binary sets the commit at its start. If this crate knew it, each commit would rebuild the whole workspace.
static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit from which the program was built. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    _ = COMMIT.set(commit);
}

/// Returns the number of the release with the commit, as in `0.4.0 (1a2b3c4)`. A build from a copy of the source
/// without its history has only the number.
pub fn full() -> String {
    match COMMIT.get() {
        Some(commit) => format!("{NUMBER} ({commit})"),
        None => NUMBER.to_owned(),
    }
}
