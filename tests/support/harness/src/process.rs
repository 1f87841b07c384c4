//! A runtime that stands for one server process, and runs only when the test gives it a turn.

use std::cell::Cell;
use std::sync::{Arc, Once};

use magnetar_common::runtime::{Job, Workers, install_workers};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

/// Dropping a process ends its tasks before any more of their code runs, as SIGKILL does.
pub(crate) struct Process {
    pub(crate) runtime: Runtime,
    became_idle: Arc<Notify>,
}

impl Process {
    pub(crate) fn new() -> Self {
        static WORKERS: Once = Once::new();
        WORKERS.call_once(|| install_workers(JobsAsTasks));

        let became_idle = Arc::new(Notify::new());
        let reported = Arc::clone(&became_idle);
        let runtime = Builder::new_current_thread()
            .enable_time()
            .on_thread_park(move || reported.notify_waiters())
            .build()
            .expect("a runtime without IO needs nothing from the system");
        Self { runtime, became_idle }
    }

    /// Runs the tasks until all of them wait.
    pub(crate) fn take_turn(&self) {
        self.runtime.block_on(self.became_idle.notified());
    }

    /// Returns whether a task has been woken since the last turn.
    pub(crate) fn has_work(&self) -> bool {
        self.runtime.metrics().global_queue_depth() > 0
    }
}

/// Runs each blocking job as a task of its caller's process, so that an idle process has no unfinished work.
struct JobsAsTasks;

thread_local! {
    static IS_IN_JOB: Cell<bool> = const { Cell::new(false) };
}

impl Workers for JobsAsTasks {
    fn run(&self, job: Job) {
        // A job may block until a job that it started has finished, as a bookie's read does for its read-ahead.
        if IS_IN_JOB.get() {
            return job();
        }
        tokio::spawn(async move {
            IS_IN_JOB.set(true);
            job();
            IS_IN_JOB.set(false);
        });
    }

    fn run_in_background(&self, job: Job) {
        self.run(job);
    }
}
