//! What a command says on standard output and standard error.
//!
//! Called by: every command.
//! Must never know: what is said. Nothing here panics or ends a service: a pipe may be closed, a disk full.

use std::io::{self, Write};

use magnetar_common::telemetry;

/// The reader of our output wants no more, as `head` does. Not a failure: a command that meets it ends quietly.
#[derive(Debug, thiserror::Error)]
#[error("standard output was closed")]
pub(crate) struct Closed;

/// Writes a result and its line end.
pub(crate) fn print(text: &str) -> anyhow::Result<()> {
    written(writeln!(io::stdout(), "{text}"))
}

/// Tells a reader that wants no more from one that cannot be served.
pub(crate) fn written(outcome: io::Result<()>) -> anyhow::Result<()> {
    match outcome {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Closed.into()),
        Err(error) => Err(anyhow::Error::new(error).context("standard output")),
    }
}

/// Writes a service's ready line. A service neither waits for its reader nor ends without one.
pub(crate) fn ready(line: &str) {
    let line = format!("{line}\n");
    // One write for the whole line: it may share a pipe with the log.
    let write = move || io::stdout().write_all(line.as_bytes());
    tokio::task::spawn_blocking(move || {
        if let Err(error) = write() {
            tracing::warn!(%error, "the ready line cannot be written to standard output");
        }
    });
}

/// Writes a line about something that went wrong.
pub(crate) fn error(line: &str) {
    telemetry::say(&format!("magnetar: {line}"));
}
