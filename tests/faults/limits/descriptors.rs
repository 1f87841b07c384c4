//! Tests stdout and stderr that are never read or cannot be written.

use std::fs::File;
use std::io::Read;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use magnetar_tests::process::binary;
use magnetar_tests::raw::Connection;
use rustix::process::Signal;

use super::custom_standalone::{CustomStandalone, standalone};

/// An amount of log output that is smaller than a pipe's capacity but larger than the startup log.
const LITTLE_LOG: u64 = 16 << 10;

#[test]
fn an_unread_standard_error_does_not_block_the_broker() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut unread, stderr) = std::io::pipe()?;
    let mut command = standalone("", dir.path());
    command.env("RUST_LOG", "debug").stderr(stderr);
    let mut broker = CustomStandalone::start(command)?;
    // Each connection logs a line or two. The loop ends when the pipe is full.
    let mut bytes = 0;
    let mut before = 0;
    while bytes < LITTLE_LOG || bytes > before {
        before = bytes;
        for _ in 0..50 {
            drop(Connection::connect(broker.broker())?);
        }
        bytes = rustix::io::ioctl_fionread(&unread)?;
    }
    broker.check_serving()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "the shutdown was not clean");
    let mut log = String::new();
    unread.read_to_string(&mut log)?;
    ensure!(log.contains("magnetar"), "no log at all: {log}");
    Ok(())
}

#[test]
fn unwritable_log_output_does_not_affect_clients() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let full = || File::options().write(true).open("/dev/full");
    let mut command = standalone("", dir.path());
    command.env("RUST_LOG", "debug").stderr(full()?);
    let mut broker = CustomStandalone::start(command)?;
    broker.check_serving()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "the shutdown was not clean");

    // The second case is a pipe whose reader has exited, as with `| head`.
    let mut command = standalone("", dir.path());
    command.env("RUST_LOG", "debug").stderr(Stdio::piped());
    let mut broker = CustomStandalone::start(command)?;
    drop(broker.stderr()?);
    broker.check_serving()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "the shutdown was not clean");
    Ok(())
}

#[test]
fn a_command_whose_output_pipe_is_closed_exits_quietly() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let broker = CustomStandalone::start(standalone("", dir.path()))?;
    let list = |stdout: Stdio| {
        let admin = ["admin", "--admin-url", broker.http(), "tenants", "list"];
        Command::new(binary()).args(admin).stdout(stdout).stderr(Stdio::piped()).output()
    };
    let (reader, closed) = std::io::pipe()?;
    drop(reader);
    let output = list(closed.into())?;
    ensure!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let output = list(File::options().write(true).open("/dev/full")?.into())?;
    let printed = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(1) && printed.starts_with("magnetar: cannot write to standard output"),
        "{output:?}"
    );
    Ok(())
}
