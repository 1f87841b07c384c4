//! Runs the server of one side of the comparison. It keeps running during the other sides' turns, because a
//! suspended Kafka broker would lose its session.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use magnetar_tests::process::free_block;
use magnetar_tests::{usage, wait};
use tempfile::TempDir;

use super::apache::{Apache, Durability};
use crate::server::Running;

const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Side {
    process: Running,
    pub(super) bootstrap: String,
    /// The data directory. It is the last field, so that it is removed after the process is killed.
    dir: TempDir,
}

impl Side {
    pub(super) fn magnetar(binary: &Path, sync_ms: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let port = free_block(1)?;
        let line = format!("standalone --broker-port 0 --http-port 0 --kafka-port {port}");
        let mut command = Command::new(binary.canonicalize()?);
        command.args(line.split(' ')).current_dir(&dir);
        Self::start(with_slow_syncs(command, sync_ms), port, dir)
    }

    pub(super) fn kafka(apache: &Apache, durability: Durability, sync_ms: usize) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let port = free_block(2)?;
        Self::start(with_slow_syncs(apache.broker(dir.path(), port, durability)?, sync_ms), port, dir)
    }

    /// Starts the server and waits until it listens on `port`.
    fn start(mut command: Command, port: u16, dir: TempDir) -> Result<Self> {
        let log = File::create(dir.path().join("log"))?;
        let process = Running(command.stdout(log.try_clone()?).stderr(log).spawn()?);
        let is_up =
            wait::holds_within(START_TIMEOUT, || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());
        ensure!(is_up, "nothing listens on {port}:\n{}", fs::read_to_string(dir.path().join("log"))?);
        Ok(Self { process, bootstrap: format!("127.0.0.1:{port}"), dir })
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        usage::cpu_seconds(self.process.0.id())
    }

    pub(super) fn resident_mb(&self) -> Result<f64> {
        usage::rss_mb(self.process.0.id())
    }

    /// Writes the server's dirty pages, which would otherwise slow another side's turn.
    pub(super) fn sync_files(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(File::open(&self.dir)?)?)
    }
}

/// Returns a command that runs `server` in the same process, with each sync delayed by `ms`. It refuses asynchronous IO,
/// whose syncs could not be delayed.
fn with_slow_syncs(server: Command, ms: usize) -> Command {
    const SYNCS: &str = "fsync,fdatasync,pwritev2";
    if ms == 0 {
        return server;
    }
    let flags = format!(
        "-D -f --seccomp-bpf -o /dev/null --trace={SYNCS},io_setup --inject={SYNCS}:delay_exit={ms}ms --inject=io_setup:error=ENOSYS"
    );
    let mut command = Command::new("strace");
    command.args(flags.split(' ')).arg(server.get_program()).args(server.get_args());
    command.current_dir(server.get_current_dir().unwrap_or(Path::new(".")));
    command
}
