//! Who may do what, over which links and within which limits: running processes with authentication and TLS.

mod audit;
mod bookie;
mod clients;
mod cluster;
mod commands;
mod expiry;
mod grants;
mod limits;
mod links;
mod routes;

use std::time::Duration;

use magnetar_tests::secured::ROLES;

/// Bounds what should take a second, on a busy machine.
const SOON: Duration = Duration::from_secs(60);

/// The cells of a row such as `--pcnt-s`: the anonymous caller, then each of [`ROLES`]; a letter where it is allowed.
fn cells(row: &str) -> impl Iterator<Item = (Option<&'static str>, bool)> {
    assert_eq!(row.len(), 1 + ROLES.len(), "{row}");
    [None].into_iter().chain(ROLES.map(Some)).zip(row.chars().map(|cell| cell != '-'))
}

#[track_caller]
fn assert_refused<T>(outcome: anyhow::Result<T>, reason: &str) {
    let said = outcome.err().map(|error| format!("{error:#}"));
    assert!(said.as_ref().is_some_and(|said| said.contains(reason)), "not refused with '{reason}': {said:?}");
}
