//! Injects the faults of a soak test: graceful restarts, SIGKILL restarts and etcd maintenance.
//!
//! The soak's main loop runs this module on its own thread. It must not depend on what the clients do.
//!
//! Only the last broker and the last two bookies are restarted. The others run all the time, so their memory
//! growth can be checked.

use super::Plan;
use super::etcd_maintenance::{self, KeyCounts};
use super::processes::Process;
use super::world::World;
use crate::cluster::Cluster;
use crate::role::Role;
use crate::wait;
use anyhow::{Context, Result};
use magnetar_common::clock::Clock;
use std::path::Path;
use std::time::Duration;

/// Maximum pause between two faults. Short runs use a shorter pause.
const PAUSE_MAX: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a graceful shutdown, which hands over bundles and flushes. Generous because the machine may be
/// busy.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// A summary of the faults injected during a run.
pub(super) struct Outcome {
    pub(super) number: usize,
    /// The key patterns whose count in etcd has grown since the end of warm-up, with the increase.
    pub(super) more_keys: Vec<(String, i64)>,
}

/// Injects faults one after another until the stop signal.
pub(super) fn inject(
    cluster: &mut Cluster,
    processes: &[Process],
    world: &World,
    plan: &Plan,
) -> Result<Outcome> {
    let pause = PAUSE_MAX.min(plan.span / 10);
    let logs = plan.logs.as_deref();
    let brokers = cluster.brokers.len();
    let bookies = cluster.bookies.len();
    let mut earlier = KeyCounts::default();
    let mut key_counts = KeyCounts::default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for number in 0.. {
        let begin = world.clock.now() + pause;
        while world.clock.now() < begin {
            if world.stop.is_triggered() {
                return Ok(Outcome { number, more_keys: key_counts.more_than(&earlier) });
            }
            wait::pause(POLL_INTERVAL);
        }
        // Each process alternates between graceful restarts and SIGKILL.
        let is_killed = number / 3 % 2 == 0;
        match number % 3 {
            0 => {
                let bookie = bookies - 1 - number / 6 % 2;
                restart(&mut cluster.bookies[bookie], &processes[brokers + bookie], is_killed, logs)?;
            }
            1 => {
                let compact = runtime.block_on(etcd_maintenance::compact(&cluster.etcd.address()));
                key_counts = compact.context("compact and defragment etcd")?;
                if world.clock.now() < plan.span * 3 / 8 {
                    earlier = key_counts.clone();
                }
            }
            _ => restart(&mut cluster.brokers[brokers - 1].role, &processes[brokers - 1], !is_killed, logs)?,
        }
    }
    unreachable!("the loop over an unbounded range never ends")
}

fn restart(role: &mut Role, process: &Process, is_killed: bool, logs: Option<&Path>) -> Result<()> {
    process.mark_stopped();
    if is_killed {
        role.kill()?;
    } else {
        let status = role.terminate(STOP_TIMEOUT)?;
        anyhow::ensure!(status.success(), "{}: {status} after SIGTERM", process.name);
    }
    process.keep_log(&role.log(), logs)?;
    role.restart().with_context(|| format!("start {} again", process.name))?;
    process.mark_started(role.pid());
    Ok(())
}
