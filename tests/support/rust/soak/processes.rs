//! Samples the resource usage of the cluster's processes over time.
//!
//! The soak's main loop and its report use this module. It must not depend on what the clients do.

use super::slope::Allowance;
use super::world::World;
use crate::cluster::Cluster;
use crate::{http, usage};
use anyhow::{Context, Result};
use magnetar_common::clock::Clock;
use std::collections::HashMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// A measured quantity of a process. The variants are in the order of the report's columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Figure {
    MemoryMb,
    Files,
    Threads,
    /// Disk usage, excluding the messages that topics store.
    DiskMb,
    /// Used size of etcd's database after the last compaction.
    InUseMb,
    /// Number of keys in etcd: those of existing topics and ledgers, plus any leaked ones.
    Keys,
    /// The p99 latency of a publish (broker) or of an add (bookie).
    P99Ms,
}

impl Figure {
    pub(super) const ALL: [Self; 7] =
        [Self::MemoryMb, Self::Files, Self::Threads, Self::DiskMb, Self::InUseMb, Self::Keys, Self::P99Ms];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::MemoryMb => "RSS MB",
            Self::Files => "files",
            Self::Threads => "threads",
            Self::DiskMb => "disk MB",
            Self::InUseMb => "in use MB",
            Self::Keys => "keys",
            Self::P99Ms => "p99 ms",
        }
    }

    /// Returns the increase that is tolerated before it counts as growth.
    pub(super) fn allowance(self) -> Allowance {
        let (share, amount) = match self {
            // The allocator acquires memory in steps of this size.
            Self::MemoryMb => (0.05, 8.0),
            // The number of open connections fluctuates.
            Self::Files => (0.1, 16.0),
            Self::Threads => (0.1, 4.0),
            // This covers one journal and one entry log that is not yet due for compaction.
            Self::DiskMb => (0.1, 64.0),
            Self::InUseMb => (0.1, 0.3),
            // Short-lived topics and ledgers add keys temporarily.
            Self::Keys => (0.05, 30.0),
            // Other jobs on the machine affect latency.
            Self::P99Ms => (2.0, 50.0),
        };
        Allowance { share, amount }
    }

    /// Returns an absolute limit far above normal usage. It also applies to runs that are too short to check
    /// for growth.
    pub(super) fn ceiling(self) -> f64 {
        match self {
            Self::MemoryMb => 1_500.0,
            Self::Files => 1_024.0,
            Self::Threads => 200.0,
            Self::DiskMb => 2_500.0,
            Self::InUseMb => 100.0,
            Self::Keys | Self::P99Ms => f64::INFINITY,
        }
    }
}

/// A server process, tracked across its restarts.
pub(super) struct Process {
    pub(super) name: String,
    /// The process id, or 0 while the process is stopped on purpose.
    pid: AtomicU32,
    /// Whether the process was restarted, which resets its memory usage.
    was_restarted: AtomicBool,
    /// The error and panic lines of the process's log.
    log_errors: Mutex<Vec<String>>,
    folder: Option<PathBuf>,
    /// The `http://host:port` that serves the process's metrics.
    http: String,
    /// The `host:port` of the binary protocol, if the process is a broker.
    address: Option<String>,
}

/// The time series of each process and measured quantity.
pub(super) type Samples = HashMap<(usize, Figure), Vec<(Duration, f64)>>;

impl Process {
    pub(super) fn all_of(cluster: &Cluster) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        for (number, broker) in cluster.brokers.iter().enumerate() {
            all.push(Self {
                name: format!("broker {number}"),
                pid: broker.role.pid().into(),
                was_restarted: false.into(),
                log_errors: Mutex::default(),
                folder: None,
                http: broker.http.clone(),
                address: Some(broker.address.clone()),
            });
        }
        for (number, bookie) in cluster.bookies.iter().enumerate() {
            all.push(Self {
                name: format!("bookie {number}"),
                pid: bookie.pid().into(),
                was_restarted: false.into(),
                log_errors: Mutex::default(),
                folder: Some(cluster.bookie_dir(number)),
                http: bookie.ready_field("http").context("a bookie's HTTP port")?.to_owned(),
                address: None,
            });
        }
        let (pid, folder) = cluster.etcd.process();
        all.push(Self {
            name: "etcd".into(),
            pid: pid.into(),
            was_restarted: false.into(),
            log_errors: Mutex::default(),
            folder: Some(folder.to_owned()),
            http: format!("http://{}", cluster.etcd.address()),
            address: None,
        });
        Ok(all)
    }

    /// Marks the process as stopped on purpose.
    pub(super) fn mark_stopped(&self) {
        self.pid.store(0, Ordering::Release);
        self.was_restarted.store(true, Ordering::Release);
    }

    pub(super) fn mark_started(&self, pid: u32) {
        self.pid.store(pid, Ordering::Release);
    }

    pub(super) fn was_restarted(&self) -> bool {
        self.was_restarted.load(Ordering::Acquire)
    }

    /// Records the error and panic lines of one run of the process, and appends its whole log to a file in
    /// `folder`.
    pub(super) fn keep_log(&self, log: &[String], folder: Option<&Path>) -> Result<()> {
        let is_error = |line: &&String| line.contains(" ERROR ") || line.contains("panicked at");
        let mut log_errors = self.log_errors.lock().unwrap_or_else(PoisonError::into_inner);
        log_errors.extend(log.iter().filter(is_error).cloned());
        if let Some(folder) = folder {
            let file = folder.join(format!("{}.log", self.name.replace(' ', "-")));
            let mut file = std::fs::OpenOptions::new().create(true).append(true).open(file)?;
            writeln!(file, "{}", log.join("\n"))?;
        }
        Ok(())
    }

    pub(super) fn log_errors(&self) -> Vec<String> {
        self.log_errors.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the usage that the kernel reports, or nothing while the process is stopped.
    fn kernel_figures(&self) -> Result<Vec<(Figure, f64)>> {
        let pid = self.pid.load(Ordering::Acquire);
        let figures = || {
            let files = usage::open_files(pid)? as f64;
            let threads = usage::threads(pid)? as f64;
            anyhow::Ok(vec![
                (Figure::MemoryMb, usage::rss_mb(pid)?),
                (Figure::Files, files),
                (Figure::Threads, threads),
            ])
        };
        match figures() {
            _ if pid == 0 || self.pid.load(Ordering::Acquire) != pid => Ok(Vec::new()),
            figures => figures,
        }
    }

    /// Returns the sum of the metric lines that start with `begin`, or `None` if the process does not
    /// respond.
    fn metric(&self, begin: &str) -> Option<f64> {
        let path = if self.address.is_some() { "metrics/" } else { "metrics" };
        let text = http::get(&format!("{}/{path}", self.http)).ok()?.body;
        let values = text.lines().filter(|line| line.starts_with(begin));
        let values = values.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        values.reduce(|sum, value| sum + value).filter(|sum| sum.is_finite())
    }
}

/// Samples the memory, open files and threads of every process.
pub(super) fn sample(world: &World, processes: &[Process], samples: &mut Samples) {
    let now = world.clock.now();
    for (place, process) in processes.iter().enumerate() {
        match process.kernel_figures() {
            Ok(figures) => {
                for (figure, value) in figures {
                    samples.entry((place, figure)).or_default().push((now, value));
                }
            }
            Err(error) => {
                process.mark_stopped();
                world.problem(format!("{} exited unexpectedly: {error:#}", process.name));
            }
        }
    }
}

/// Samples the metrics and disk usage of every process. Returns the MB that topics store, not counting
/// replicas.
pub(super) fn sample_metrics(
    world: &World,
    processes: &[Process],
    samples: &mut Samples,
    copies: f64,
) -> f64 {
    let now = world.clock.now();
    let mut p99s = world.take_p99s();
    let is_broker = |process: &&Process| process.address.is_some();
    let stored = processes.iter().filter(is_broker).filter_map(|broker| broker.metric("pulsar_storage_size"));
    let stored = stored.sum::<f64>() / 1e6;
    let bookies = processes.iter().filter(|process| process.name.starts_with("bookie")).count() as f64;
    for (place, process) in processes.iter().enumerate() {
        let mut note = |figure, value: Option<f64>| {
            if let Some(value) = value {
                samples.entry((place, figure)).or_default().push((now, value));
            }
        };
        let disk = process.folder.as_deref().map(usage::folder_mb);
        if let Some(address) = &process.address {
            note(Figure::P99Ms, p99s.remove(address));
        } else if process.name == "etcd" {
            note(Figure::DiskMb, disk);
            let in_use = process.metric("etcd_mvcc_db_total_size_in_use_in_bytes");
            note(Figure::Keys, process.metric("etcd_debugging_mvcc_keys_total"));
            note(Figure::InUseMb, in_use.map(|bytes| bytes / 1e6));
        } else {
            note(Figure::DiskMb, disk.map(|disk| (disk - stored * copies / bookies).max(0.0)));
            let p99 = r#"bookkeeper_server_ADD_ENTRY_REQUEST{success="true",quantile="0.99"}"#;
            note(Figure::P99Ms, process.metric(p99));
        }
    }
    stored
}

/// Returns the total disk usage of all processes.
pub(super) fn disk_mb(processes: &[Process]) -> f64 {
    processes.iter().filter_map(|process| process.folder.as_deref()).map(usage::folder_mb).sum()
}
