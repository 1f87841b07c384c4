//! Starts a default standalone or a local cluster, and measures them under one load.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use magnetar_tests::process::free_block;
use magnetar_tests::usage;
use tempfile::TempDir;

use crate::load::{Perf, Side};
use crate::server::Server;

/// Number of consecutive ports that a local cluster uses, and the position of the first broker's port.
const CLUSTER_PORTS: u16 = 20;
const BROKER_PORT_OFFSET: u16 = 10;

/// Freshly started servers. They stop when this is dropped.
pub(super) struct Servers {
    binary: PathBuf,
    url: String,
    pids: Vec<u32>,
    standalone: Option<Server>,
    directory: TempDir,
}

/// The producer's results, and what all server processes used for each message.
pub(super) struct Turn {
    pub(super) sent: Side,
    pub(super) cpu_micros: f64,
    pub(super) context_switches: f64,
    pub(super) disk_bytes: f64,
}

impl Servers {
    pub(super) fn standalone(binary: &Path) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let (server, _) = Server::start_with(binary, &directory.path().join("data"), 1)?;
        let url = server.service_url().to_owned();
        let pids = vec![server.pid()];
        Ok(Self { binary: binary.into(), url, pids, standalone: Some(server), directory })
    }

    pub(super) fn cluster(binary: &Path) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let port = free_block(CLUSTER_PORTS)?;
        let url = format!("pulsar://127.0.0.1:{}", port + BROKER_PORT_OFFSET);
        let mut servers = Self { binary: binary.into(), url, pids: Vec::new(), standalone: None, directory };
        let started =
            servers.local("start").args(["--pulsar-only", "--port-base", &port.to_string()]).status()?;
        ensure!(started.success(), "the local cluster did not start");
        for file in fs::read_dir(&servers.directory)? {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == "pid") {
                servers.pids.push(fs::read_to_string(path)?.trim().parse()?);
            }
        }
        Ok(servers)
    }

    fn local(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["local", verb, "--dir"]).arg(self.directory.path()).stdout(Stdio::null());
        command
    }

    /// Runs one producer of 1 KiB messages with these flags, and one consumer.
    pub(super) fn measure(&self, flags: &str, seconds: u32) -> Result<Turn> {
        let perf = |line: &str| {
            let mut command = Command::new(&self.binary);
            command.arg("perf").args(line.split(' ')).args(["--service-url", &self.url]);
            // Clients get one thread each because they share the cores with the servers.
            Perf::spawn(command.env("TOKIO_WORKER_THREADS", "1"))
        };
        let _consumer = perf("consume load")?;
        // This call returns at the producer's first progress line, which ends the warm-up.
        let producer = perf(&format!("produce load --size 1024 --warmup 1 --duration {seconds} {flags}"))?;
        let before = self.usage()?;
        let sent = producer.finish()?;
        let after = self.usage()?;
        let [cpu_seconds, context_switches, disk_bytes] =
            [0, 1, 2].map(|at| (after[at] - before[at]) / sent.messages);
        Ok(Turn { sent, cpu_micros: cpu_seconds * 1e6, context_switches, disk_bytes })
    }

    /// Returns the total CPU seconds, context switches and bytes written so far.
    fn usage(&self) -> Result<[f64; 3]> {
        self.pids.iter().try_fold([0.0; 3], |[cpu, switches, bytes], &pid| {
            let switched = usage::context_switches(pid)?;
            let written = usage::disk_bytes(pid)?.1;
            Ok([cpu + usage::cpu_seconds(pid)?, switches + switched as f64, bytes + written as f64])
        })
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        if self.standalone.is_none() {
            let _ = self.local("stop").status();
        }
    }
}
