//! Standard output and standard error that nobody reads or that cannot be written.

use std::fs::File;
use std::io::Read;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use magnetar_tests::process::binary;
use magnetar_tests::raw::Connection;
use rustix::process::Signal;

use super::surrounded::{Surrounded, standalone};

/// Less than a pipe holds, more than is logged at a start.
const LITTLE_LOG: u64 = 16 << 10;

#[test]
fn a_standard_error_that_nobody_reads_holds_up_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut unread, stderr) = std::io::pipe()?;
    let mut command = standalone("", dir.path());
    command.env("RUST_LOG", "debug").stderr(stderr);
    let mut broker = Surrounded::start(command)?;
    // Each connection is worth a line or two, until the pipe takes no more.
    let (mut bytes, mut before) = (0, 0);
    while bytes < LITTLE_LOG || bytes > before {
        before = bytes;
        for _ in 0..50 {
            drop(Connection::connect(broker.broker())?);
        }
        bytes = rustix::io::ioctl_fionread(&unread)?;
    }
    broker.serves()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "no end in order");
    let mut log = String::new();
    unread.read_to_string(&mut log)?;
    ensure!(log.contains("magnetar"), "no log at all: {log}");
    Ok(())
}

#[test]
fn output_that_cannot_be_written_fails_nobody() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let full = || File::options().write(true).open("/dev/full");
    let mut command = standalone("", dir.path());
    command.env("RUST_LOG", "debug").stderr(full()?);
    let mut broker = Surrounded::start(command)?;
    broker.serves()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "no end in order");

    // A pipe whose reader has gone, as behind `| head`.
    let mut command = standalone("", dir.path());
    command.env("RUST_LOG", "debug").stderr(Stdio::piped());
    let mut broker = Surrounded::start(command)?;
    drop(broker.stderr()?);
    broker.serves()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "no end in order");
    Ok(())
}

#[test]
fn a_command_whose_output_nobody_wants_any_more_ends_quietly() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let broker = Surrounded::start(standalone("", dir.path()))?;
    let list = |stdout: Stdio| {
        let admin = ["admin", "--admin-url", broker.http(), "tenants", "list"];
        Command::new(binary()).args(admin).stdout(stdout).stderr(Stdio::piped()).output()
    };
    let (reader, closed) = std::io::pipe()?;
    drop(reader);
    let output = list(closed.into())?;
    ensure!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let output = list(File::options().write(true).open("/dev/full")?.into())?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(1) && said.starts_with("magnetar: standard output"), "{output:?}");
    Ok(())
}
