//! Runs the servers of one side of the comparison. They stay running during the other side's turns, because
//! suspended Kafka brokers would lose their sessions.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use magnetar_tests::process::free_block;
use magnetar_tests::{usage, wait};
use tempfile::TempDir;

use super::apache::Apache;
use crate::server::Running;

const START_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Side {
    processes: Vec<Running>,
    pub(super) bootstrap: String,
    /// The data directory. It is the last field, so that it is removed after the processes are killed.
    _dir: TempDir,
}

impl Side {
    pub(super) fn magnetar(binary: &Path) -> Result<Self> {
        let (dir, port) = (tempfile::tempdir()?, free_block(1)?);
        let line = format!("standalone --bookies 3 --broker-port 0 --http-port 0 --kafka-port {port}");
        let mut command = Command::new(binary.canonicalize()?);
        command.args(line.split(' ')).current_dir(&dir);
        Self::start(vec![command], port, dir)
    }

    pub(super) fn kafka(apache: &Apache) -> Result<Self> {
        let (dir, first) = (tempfile::tempdir()?, free_block(6)?);
        let brokers = (0..3).map(|node| apache.broker(dir.path(), node, first)).collect::<Result<_>>()?;
        Self::start(brokers, first, dir)
    }

    /// Starts the servers and waits until they listen. Their ports are consecutive, starting at `first`.
    fn start(commands: Vec<Command>, first: u16, dir: TempDir) -> Result<Self> {
        let (log, mut processes) = (File::create(dir.path().join("log"))?, Vec::new());
        for mut command in commands {
            processes.push(Running(command.stdout(log.try_clone()?).stderr(log.try_clone()?).spawn()?));
        }
        for port in (first..).take(processes.len()) {
            let is_up = wait::holds_within(START_TIMEOUT, || {
                std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
            });
            ensure!(is_up, "nothing listens on {port}:\n{}", fs::read_to_string(dir.path().join("log"))?);
        }
        Ok(Self { processes, bootstrap: format!("127.0.0.1:{first}"), _dir: dir })
    }

    pub(super) fn cpu_seconds(&self) -> Result<f64> {
        self.processes.iter().map(|process| usage::cpu_seconds(process.0.id())).sum()
    }

    pub(super) fn resident_mb(&self) -> Result<f64> {
        self.processes.iter().map(|process| usage::rss_mb(process.0.id())).sum()
    }
}
