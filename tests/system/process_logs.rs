//! Tests that the harness collects the whole log of a process that has exited.

use std::path::Path;

use anyhow::{Context, Result};
use magnetar_tests::role::Role;

/// Starts a shell whose child logs a line only after the shell has been reaped, and then runs `child_end`.
/// The delay stands for a log thread that is scheduled late.
fn start_with_late_log(child_end: &str, shell_end: &str) -> Result<Role> {
    let late_line = "while kill -0 $$ 2>/dev/null; do sleep 0.1; done; sleep 0.2; echo last line >&2";
    let script = format!("({late_line}; {child_end}) >/dev/null & {shell_end}");
    Role::start_program(Path::new("sh"), ["-c", script.as_str()])
}

#[test]
fn a_failed_start_reports_the_whole_log() -> Result<()> {
    let error = start_with_late_log("exit", "exit 1").err().context("the start must fail")?;
    assert!(error.to_string().ends_with("log:\nlast line"), "{error}");
    Ok(())
}

#[test]
fn a_kill_waits_for_the_log_but_not_for_a_child_that_keeps_it_open() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let outlive_test = format!("while [ -d '{}' ]; do sleep 0.2; done", dir.path().display());
    let mut role = start_with_late_log(&outlive_test, "echo shell ready now; wait")?;
    role.kill()?;
    assert_eq!(role.log(), ["last line"]);
    Ok(())
}
