//! Runs blocking and CPU-heavy jobs outside the async runtime's threads.
//!
//! Brokers and bookies start such jobs through [`Workers`], so that a simulation can decide when they run.

use std::sync::{Arc, OnceLock};

use tokio::sync::{Semaphore, oneshot};

/// The niceness of background threads. They get about a tenth of a core when all cores are busy.
const BACKGROUND_NICE: i32 = 10;

static INSTALLED: OnceLock<Box<dyn Workers>> = OnceLock::new();

/// A job that may block its thread.
pub type Job = Box<dyn FnOnce() + Send>;

/// Executes jobs. An implementation drops a job that it cannot run.
pub trait Workers: Send + Sync + 'static {
    /// Starts a job at normal priority.
    fn run(&self, job: Job);
    /// Starts a job at low priority.
    fn run_in_background(&self, job: Job);
}

/// The operating system's threads.
struct Threads;

impl Workers for Threads {
    fn run(&self, job: Job) {
        tokio::task::spawn_blocking(job);
    }

    /// Starts a thread for this job alone, because a thread cannot raise its priority again.
    fn run_in_background(&self, job: Job) {
        let run = move || {
            // On Linux this changes only the calling thread. If it fails, the job runs at normal priority.
            let _ = rustix::process::setpriority_process(None, BACKGROUND_NICE);
            job();
        };
        drop(std::thread::Builder::new().name("background".into()).spawn(run));
    }
}

/// Replaces the process's threads with `workers`.
///
/// # Panics
/// Panics if a job has already been started, or if workers are already installed.
pub fn install_workers(workers: impl Workers) {
    assert!(INSTALLED.set(Box::new(workers)).is_ok(), "workers are installed once, before the first job");
}

fn workers() -> &'static dyn Workers {
    &**INSTALLED.get_or_init(|| Box::new(Threads))
}

/// A job returned no result, because it panicked or the runtime is shutting down.
#[derive(Debug, thiserror::Error)]
#[error("a worker thread did not finish its job")]
pub struct JobFailed;

/// Starts `work` on a thread that may block, and returns its result. The job also runs if the future is dropped.
pub fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
    work: F,
) -> impl Future<Output = Result<T, JobFailed>> + Unpin + use<T, F> {
    let (sender, result) = oneshot::channel();
    workers().run(Box::new(move || drop(sender.send(work()))));
    futures::TryFutureExt::map_err(result, |_| JobFailed)
}

/// Runs `work` on a thread of low priority. Returns `None` if no thread can be started or `work` panics. The job
/// must not hold a lock that other threads need.
pub async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = oneshot::channel();
    workers().run_in_background(Box::new(move || drop(sender.send(work()))));
    result.await.ok()
}

/// Number of threads in one [`BackgroundThreads`].
const THREADS: usize = 2;

/// A few low-priority threads, for which work takes turns.
pub struct BackgroundThreads(Arc<Semaphore>);

impl Default for BackgroundThreads {
    fn default() -> Self {
        BackgroundThreads(Arc::new(Semaphore::new(THREADS)))
    }
}

impl BackgroundThreads {
    /// Runs `work` on a low-priority thread once one is free. The thread stays reserved until the work ends,
    /// even if the caller is cancelled.
    pub async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let permit = Arc::clone(&self.0).acquire_owned().await.ok()?;
        in_background(move || {
            let _permit = permit;
            work()
        })
        .await
    }
}
