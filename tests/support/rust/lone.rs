//! Runs a `lone_bookie` process: a bookie without a cluster that stores its data in a test's directory.
//!
//! The binary is a target of this crate, so only a test target knows its path (`CARGO_BIN_EXE_lone_bookie`).

use crate::process::free_ports;
use crate::wait;
use anyhow::{Context, Result, bail};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// A running bookie. Dropping it kills the process.
pub struct LoneBookie {
    binary: PathBuf,
    dir: PathBuf,
    /// Additional arguments, passed after the directory and the port.
    extra_args: Vec<String>,
    address: SocketAddr,
    child: Child,
}

impl LoneBookie {
    /// Starts a bookie in `dir` on a free port and waits until it is ready. The port stays the same across
    /// restarts.
    pub fn start(binary: &str, dir: &Path, extra_args: &[String]) -> Result<Self> {
        let binary = PathBuf::from(binary);
        let dir = dir.to_owned();
        let extra_args = extra_args.to_vec();
        let (child, address) = spawn(&binary, &dir, free_ports()?.0, &extra_args)?;
        Ok(Self { binary, dir, extra_args, address, child })
    }

    /// Returns the listen address, which stays the same across restarts.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits up to `limit` for the process to exit.
    pub fn terminate(&mut self, limit: Duration) -> Result<ExitStatus> {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM)?;
        let child = &mut self.child;
        Ok(wait::until("exit after SIGTERM", limit, || child.try_wait().ok().flatten()))
    }

    /// Restarts the bookie after it has exited. The address is reused because stored data identifies the
    /// bookie by it.
    pub fn restart(&mut self) -> Result<()> {
        (self.child, self.address) = spawn(&self.binary, &self.dir, self.address.port(), &self.extra_args)?;
        Ok(())
    }
}

impl Drop for LoneBookie {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts the process and waits for its ready line. The bookie's log goes to the test's output.
fn spawn(binary: &Path, dir: &Path, port: u16, extra_args: &[String]) -> Result<(Child, SocketAddr)> {
    let mut child = Command::new(binary)
        .arg(dir)
        .arg(port.to_string())
        .args(extra_args)
        .env("RUST_LOG", "error")
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("start {}", binary.display()))?;
    let mut line = String::new();
    BufReader::new(child.stdout.take().context("piped stdout")?).read_line(&mut line)?;
    match line.strip_prefix("lone_bookie ready ").and_then(|address| address.trim().parse().ok()) {
        Some(address) => Ok((child, address)),
        None => bail!("a bookie did not start: {line:?}, {}", child.wait()?),
    }
}
