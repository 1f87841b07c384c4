//! Logging to standard error, one line an event, filtered by `RUST_LOG` (default `info`).
//!
//! Lines go through a queue: a standard error that is not read loses lines and never holds up the process.
//! Repeated lines of one place in the code are counted instead (see [`repeats`]).

mod queue;
mod repeats;

use std::io::Write;
use std::panic::PanicHookInfo;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use self::queue::Queue;
use self::repeats::Repeats;
use crate::clock::SystemClock;

/// The target of the lines that tell who changed what. They are not held back as repetitions.
pub const AUDIT: &str = "audit";

/// How long the end of a process waits for its last lines to be taken.
const LAST_LINES_PATIENCE: Duration = Duration::from_secs(1);

/// How long a thread that panics waits for its report to be taken: the process may end right after.
const PANIC_PATIENCE: Duration = Duration::from_millis(100);

static LOG: OnceLock<(Arc<Queue>, Arc<Repeats>)> = OnceLock::new();

/// Warnings from before [`init`].
static EARLY: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Starts logging for the process. Later calls change nothing.
pub fn init() {
    let queue = Arc::new(Queue::default());
    let repeats = Arc::new(Repeats::new(Arc::new(SystemClock::default())));
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let lines = tracing_subscriber::fmt::layer().with_writer(Arc::clone(&queue)).with_ansi(false);
    let started = tracing_subscriber::registry().with(filter).with(repeats.layer()).with(lines).try_init();
    if started.is_err() || LOG.set((Arc::clone(&queue), Arc::clone(&repeats))).is_err() {
        return;
    }
    let writing = std::thread::Builder::new().name("log".into());
    if let Err(error) = writing.spawn(move || queue.write_to(&mut std::io::stderr(), &repeats)) {
        let _ = writeln!(std::io::stderr(), "magnetar: nothing is logged: no thread for it: {error}");
    }
    std::panic::set_hook(Box::new(report_panic));
    for warning in std::mem::take(&mut *EARLY.lock()) {
        tracing::warn!("{warning}");
    }
}

/// A warning from before [`init`], which logs it. A process that never logs keeps it to itself.
pub fn warn_early(text: String) {
    EARLY.lock().push(text);
}

/// Writes a line to standard error as it is, behind the log lines before it. Never dropped. For the last
/// words of a process: follow with [`flush`].
pub fn say(line: &str) {
    match LOG.get() {
        Some((queue, _)) => queue.push_always(line),
        // An error means that standard error is closed.
        None => drop(writeln!(std::io::stderr(), "{line}")),
    }
}

/// Waits until every line has been written, for a second at most.
pub fn flush() {
    if let Some((queue, repeats)) = LOG.get() {
        repeats.tell_all();
        queue.flush(LAST_LINES_PATIENCE);
    }
}

/// What the standard library's own hook writes, through the queue.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut report = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
    let backtrace = std::backtrace::Backtrace::capture();
    if backtrace.status() == std::backtrace::BacktraceStatus::Captured {
        report.push_str(&format!("\nstack backtrace:\n{backtrace}"));
    }
    say(&report);
    if let Some((queue, _)) = LOG.get() {
        queue.flush(PANIC_PATIENCE);
    }
}
