//! Signals as service managers, terminals and people really send them: twice at once, or others than SIGTERM.

use std::io::Read;
use std::process::Stdio;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use super::surrounded::{Surrounded, standalone};

#[test]
fn signals_of_the_same_moment_end_the_process_in_order() -> Result<()> {
    let dir = tempfile::tempdir()?;
    // `timeout` tells the process, then its group; a terminal that goes tells with SIGHUP.
    for signals in [[Signal::TERM, Signal::TERM, Signal::INT], [Signal::QUIT, Signal::HUP, Signal::TERM]] {
        let mut command = standalone("", dir.path());
        command.stderr(Stdio::piped());
        let mut broker = Surrounded::start(command)?;
        broker.serves()?;
        signals.into_iter().try_for_each(|signal| broker.signal(signal))?;
        let status = broker.ended();
        let mut log = String::new();
        broker.stderr()?.read_to_string(&mut log)?;
        ensure!(status.success() && log.contains("stopping"), "{signals:?}: {status}: {log}");
    }
    Ok(())
}

#[test]
fn a_process_that_shall_outlive_its_terminal_does() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut broker = Surrounded::start(standalone("trap '' HUP", dir.path()))?;
    broker.signal(Signal::HUP)?;
    broker.serves()?;
    broker.signal(Signal::TERM)?;
    ensure!(broker.ended().success(), "no end in order");
    Ok(())
}
