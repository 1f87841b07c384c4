//! The threads, cores and memory of a simulated machine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use magnetar_common::runtime::{Job, Workers, install_workers};
use magnetar_common::usage::{Meter, install_meter};

use super::{World, running_host, sleep};

/// The typical time that a job waits for a thread.
const JOB_LATENCY: Duration = Duration::from_millis(1);
const CORES: usize = 4;
const MEMORY_BYTES: u64 = 2 << 30;

static IS_IN_JOB: AtomicBool = AtomicBool::new(false);

/// Makes all processes independent of the real machine.
pub(super) fn install(world: &Arc<World>) {
    install_workers(DelayedJobs(Arc::clone(world)));
    install_meter(SimulatedMachine);
    magnetar_common::memory::set_limit(MEMORY_BYTES);
}

struct SimulatedMachine;

impl Meter for SimulatedMachine {
    fn cpu_time(&self) -> Option<Duration> {
        Some(running_host().map_or(Duration::ZERO, |host| *host.cpu_time.lock()))
    }

    fn resident_bytes(&self) -> Option<u64> {
        Some(0)
    }

    fn cores(&self) -> usize {
        CORES
    }
}

/// Runs each job as a task of the calling process, after a random delay.
struct DelayedJobs(Arc<World>);

impl Workers for DelayedJobs {
    fn run(&self, job: Job) {
        // A job may block until a job that it started has finished, as a bookie's read does for its read-ahead.
        if IS_IN_JOB.load(Ordering::Relaxed) {
            return job();
        }
        let delay = sleep(self.0.dice.latency(JOB_LATENCY));
        tokio::spawn(async move {
            delay.await;
            IS_IN_JOB.store(true, Ordering::Relaxed);
            job();
            IS_IN_JOB.store(false, Ordering::Relaxed);
        });
    }

    fn run_in_background(&self, job: Job) {
        self.run(job);
    }
}
