//! Follows the deletion of a tenant or a namespace that continues in the background.

use std::time::Duration;

use anyhow::{Context, Result};
use magnetar_broker_maintenance::deletion::{DeletionProgress, DeletionStatus};
use magnetar_common::text::{count, printable};

use super::call::{Call, Refused, Rest};
use crate::output::{self, Status};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Prints the progress of the deletion that `call` has begun, and blocks until it has finished.
pub(super) fn follow(rest: &Rest, call: &Call) -> Result<()> {
    let target = call.path.split_once('?').map_or(call.path.as_str(), |(path, _)| path);
    let path = format!("{target}/deletion");
    let mut line = "The deletion continues in the background, even if you interrupt this command.".to_owned();
    print(&line);
    loop {
        let found = Refused::tolerate(404, rest.get::<DeletionStatus>(&path))
            .context("the deletion continues, but its progress cannot be read; ask with `deletion-status`")?;
        let Some(status) = found.filter(|status| status.is_being_deleted) else { return Ok(()) };
        if let Some(next) = status.progress.as_ref().map(describe).filter(|next| *next != line) {
            line = next;
            print(&line);
        }
        #[expect(clippy::disallowed_methods, reason = "the client of the REST API blocks its thread")]
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn print(line: &str) {
    // This erases the status line in which the command shows the elapsed time.
    Status::default().show("");
    output::note(line);
}

fn describe(progress: &DeletionProgress) -> String {
    let mut line = format!("{} topics deleted", count(progress.topics_deleted));
    if let Some(left) = progress.topics_left {
        line = format!("{line}, {} left", count(left));
    }
    match &progress.error {
        Some(error) => format!("{line}; retrying after an error: {}", printable(error)),
        None => line,
    }
}
