//! Tests authentication, authorization, TLS and tenant limits against running processes.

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

/// Timeout for steps that normally take a second. Generous because the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Parses a permission row such as `--pcnt-s` into (role, allowed) pairs. The first cell is the anonymous
/// caller, followed by each of [`ROLES`]. A letter means allowed.
fn cells(row: &str) -> impl Iterator<Item = (Option<&'static str>, bool)> {
    assert_eq!(row.len(), 1 + ROLES.len(), "{row}");
    [None].into_iter().chain(ROLES.map(Some)).zip(row.chars().map(|cell| cell != '-'))
}

#[track_caller]
fn assert_refused<T>(outcome: anyhow::Result<T>, reason: &str) {
    let message = outcome.err().map(|error| format!("{error:#}"));
    assert!(
        message.as_ref().is_some_and(|message| message.contains(reason)),
        "expected an error that contains '{reason}', but got: {message:?}"
    );
}
