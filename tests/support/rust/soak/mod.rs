//! Runs a soak test that compresses a day of typical load against a cluster of processes. Acknowledged
//! messages must be delivered, and resource usage must not grow beyond the stored data.
//!
//! `bench soak` runs it, and the test suite runs it briefly. It must not depend on the internals of a server.
//!
//! **Workload** ([`workloads`]). Some topics have constant traffic at a varying rate. Others are created,
//! used and deleted, or used briefly and then left idle until they are unloaded. Messages expire, and
//! namespaces are created and deleted. Clients stay for seconds, and half of them disconnect without closing.
//! Ledgers are short, so rollover and trimming happen all the time. Meanwhile one broker and two bookies are
//! restarted, gracefully or with SIGKILL, and etcd is compacted and defragmented ([`faults`]). Clients of the other
//! protocols run beside these, with moves, backups and deletions of their own ([`other_clients`]).
//!
//! **Checks.** Every subscription receives every acknowledged message and nothing that was not sent to its
//! topic, in the topic order or key order that its type guarantees ([`deliveries`]). No process exits
//! unexpectedly. For each process, [`slope`] checks for growth in memory, open files, threads, disk usage
//! beyond the stored messages, etcd's database size and p99 publish latency. Memory is checked only for
//! processes that were not restarted. A run shorter than [`SLOPES_FROM`] checks only absolute ceilings.

mod consumer;
mod deliveries;
mod etcd_maintenance;
mod faults;
mod other_clients;
mod processes;
mod producer;
mod report;
mod slope;
mod workloads;
mod world;

use self::other_clients::OtherClients;
use self::processes::{Process, Samples};
use self::report::Report;
use self::workloads::WorkloadConfig;
use self::world::World;
use crate::cluster::{Cluster, Layout};
use crate::process::free_ports;
use crate::site::Site;
use crate::wait;
use anyhow::{Result, bail};
use magnetar_common::clock::Clock;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Minimum duration of a run that checks for growth. Shorter runs have too few samples.
const SLOPES_FROM: Duration = Duration::from_secs(8 * 60);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum disk usage of the whole cluster. Exceeding it ends the run.
const DISK_MB_MAX: f64 = 9_000.0;
const BOOKIES: usize = 4;
const REPLICAS: f64 = 3.0;

/// Small bookie limits, so that journals are truncated, ledgers are collected and caches fill up within
/// minutes.
const BOOKIE_FLAGS: &[&str] = &[
    "--journal-segment",
    "4MiB",
    "--journal-limit",
    "16MiB",
    "--gc-interval",
    "30s",
    "--gc-grace",
    "5s",
    "--read-cache",
    "4MiB",
];
/// Broker settings for short ledgers and early unloading of idle topics. A binary that does not know a
/// variable ignores it.
const BROKER_SETTINGS: &[&str] = &[
    "MAGNETAR_BROKER_LEDGER_ENTRIES_MAX=2000",
    "MAGNETAR_BROKER_LEDGER_AGE_MAX=60s",
    "MAGNETAR_BROKER_IDLE_TOPICS=20s",
    "MAGNETAR_BROKER_ROCKETMQ_DRAIN_TIMEOUT=0",
];
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Limits the number of recent Raft log entries that etcd keeps in memory.
const ETCD_FLAGS: &[&str] = &["--snapshot-count", "5000"];

/// The duration and size of a soak run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Duration of the load. The final checks take additional time.
    pub span: Duration,
    /// Total messages per second on the long-lived topics.
    pub rate: u32,
    /// Number of brokers. The last one is restarted periodically.
    pub brokers: usize,
    /// Directory in which the full logs of the processes are saved.
    pub logs: Option<PathBuf>,
}

/// Runs a soak test with the given etcd and Python programs, and prints its progress. The error lists every check
/// that failed.
pub fn run(etcd: PathBuf, python: &Path, plan: &Plan) -> Result<()> {
    if let Some(logs) = &plan.logs {
        std::fs::create_dir_all(logs)?;
    }
    let backups = tempfile::tempdir()?;
    let layout = Layout {
        brokers: (0..plan.brokers).map(|_| broker_site(backups.path())).collect::<Result<_>>()?,
        bookies: vec![Site::local(); BOOKIES],
        bookie_flags: BOOKIE_FLAGS,
        etcd_flags: ETCD_FLAGS,
        ..Layout::local(0)
    };
    let mut cluster = Cluster::start(etcd, &layout)?;
    let processes = Process::all_of(&cluster)?;
    let https = cluster.brokers.iter().map(|broker| broker.http.clone()).collect();
    let world = Arc::new(World::new(cluster.addresses(), https));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let interrupted = runtime.spawn(interrupted());
    let config = WorkloadConfig { rate: plan.rate.into(), idle: IDLE_TIMEOUT };
    let workloads = runtime.spawn(workloads::run_all(world.clone(), config));

    let mut others = OtherClients::start(python, &cluster)?;

    let mut samples = Samples::new();
    std::thread::scope(|scope| {
        let faults = scope.spawn(|| faults::inject(&mut cluster, &processes, &world, plan));
        let mut report = Report::default();
        let mut due = REPORT_INTERVAL;
        while world.clock.now() < plan.span && !workloads.is_finished() && !interrupted.is_finished() {
            if others.have_failed() || faults.is_finished() {
                break;
            }
            wait::pause(SAMPLE_INTERVAL.min(plan.span.saturating_sub(world.clock.now())));
            processes::sample(&world, &processes, &mut samples);
            if world.clock.now() >= due.min(plan.span) {
                due += REPORT_INTERVAL;
                let stored_mb = processes::sample_metrics(&world, &processes, &mut samples, REPLICAS);
                report.print(&world, &processes, &samples, stored_mb);
                if processes::disk_mb(&processes) > DISK_MB_MAX {
                    world.problem(format!("the cluster uses more than {DISK_MB_MAX} MB of disk"));
                    break;
                }
            }
        }
        world.stop.trigger();
        match faults.join() {
            Ok(Ok(outcome)) => report::print_faults(&outcome),
            Ok(Err(error)) => world.problem(format!("{error:#}")),
            Err(_) => world.problem("a restart failed; see the panic above".into()),
        }
    });
    if interrupted.is_finished() {
        runtime.shutdown_background();
        bail!("interrupted");
    }
    let span = Duration::ZERO..world.clock.now();
    println!("\nstopping the load and waiting for all acknowledged messages");
    match runtime.block_on(workloads) {
        Ok(Ok(())) => {}
        Ok(Err(error)) => world.problem(format!("{error:#}")),
        Err(error) => world.problem(format!("the client workloads failed: {error}")),
    }
    if let Err(error) = others.finish() {
        world.problem(format!("{error:#}"));
    }
    let mut failures = world.problems();
    let roles = cluster.brokers.iter().map(|broker| &broker.role).chain(&cluster.bookies);
    for (process, role) in processes.iter().zip(roles) {
        process.keep_log(&role.log(), plan.logs.as_deref())?;
        failures.extend(report::log_errors(process));
    }
    failures.extend(report::above_ceilings(&processes, &samples));
    if span.end >= SLOPES_FROM {
        failures.extend(report::judge(&processes, &samples, &span));
    }
    if !failures.is_empty() {
        bail!("{} checks failed:\n{}", failures.len(), failures.join("\n"));
    }
    if span.end >= SLOPES_FROM {
        println!("\nno message was lost, and no resource usage is growing");
    } else {
        println!("\nno message was lost; the run was too short to tell whether resource usage is growing");
    }
    Ok(())
}

/// Returns the site of a broker that serves every protocol, on ports that it keeps across restarts.
fn broker_site(backups: &Path) -> Result<Site> {
    let mut settings = vec![format!("MAGNETAR_BROKER_OBJECT_STORE={}?offload=false", backups.display())];
    for protocol in ["KAFKA", "AMQP", "ROCKETMQ"] {
        settings.push(format!("MAGNETAR_BROKER_{protocol}_PORT={}", free_ports()?.0));
    }
    let settings = settings.iter().map(String::as_str).chain(BROKER_SETTINGS.iter().copied());
    Ok(Site::local_with(&Vec::from_iter(settings)))
}

/// Resolves on SIGINT or SIGTERM, so that an interrupted run still removes its data directory.
async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let Ok(mut terminated) = signal(SignalKind::terminate()) else { return std::future::pending().await };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminated.recv() => {}
    }
}
