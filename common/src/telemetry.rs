//! Logs to standard error, one line per event, filtered by `RUST_LOG` (default `info`).
//!
//! Lines pass through a bounded queue. If standard error is not read, lines are dropped and the process never
//! blocks. Lines that one call site repeats too often are counted instead of written (see [`repeats`]).

mod certificates;
mod json;
pub mod process;
mod queue;
mod repeats;
pub mod text;

use std::io::Write;
use std::panic::PanicHookInfo;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

use self::queue::Queue;
use self::repeats::Repeats;
use crate::clock::SystemClock;

/// The log target for audit lines, which record who changed what. Audit lines are never suppressed as
/// repeats.
pub const AUDIT: &str = "audit";

/// Timeout for flushing the queued log lines when the process exits.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for flushing a panic report. The panicking thread waits, because the process may exit right
/// afterwards.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

static LOG: OnceLock<(Arc<Queue>, Arc<Repeats>)> = OnceLock::new();

/// Warnings that were raised before [`init`] and have not been logged yet.
static EARLY_WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Whether the log's lines are JSON objects.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Initialises logging like [`init`], with one JSON object on each line.
pub fn init_json() {
    IS_JSON.store(true, Ordering::Relaxed);
    init();
}

/// Initialises logging for the process. Later calls have no effect.
pub fn init() {
    let queue = Arc::new(Queue::default());
    let repeats = Arc::new(Repeats::new(Arc::new(SystemClock::default())));
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let lines = tracing_subscriber::fmt::layer().with_writer(Arc::clone(&queue)).with_ansi(false);
    let lines =
        if IS_JSON.load(Ordering::Relaxed) { lines.event_format(json::Json).boxed() } else { lines.boxed() };
    let started = tracing_subscriber::registry().with(filter).with(repeats.layer()).with(lines).try_init();
    if started.is_err() || LOG.set((Arc::clone(&queue), Arc::clone(&repeats))).is_err() {
        return;
    }
    let writing = std::thread::Builder::new().name("log".into());
    if let Err(error) = writing.spawn(move || queue.write_to(&mut std::io::stderr(), &repeats)) {
        let _ = writeln!(
            std::io::stderr(),
            "magnetar: logging is disabled because the log thread could not be started: {error}"
        );
    }
    std::panic::set_hook(Box::new(report_panic));
    for warning in std::mem::take(&mut *EARLY_WARNINGS.lock()) {
        tracing::warn!("{warning}");
    }
}

/// Stores a warning until [`init`] logs it. The warning is discarded if the process never initialises
/// logging.
pub fn warn_early(text: String) {
    EARLY_WARNINGS.lock().push(text);
}

/// Writes a line to standard error unformatted, after the queued log lines. The line is kept even while log
/// lines are being dropped. If the process is about to exit, call [`flush`] afterwards.
pub fn say(line: &str) {
    match LOG.get() {
        Some((queue, _)) if IS_JSON.load(Ordering::Relaxed) => {
            let fields = serde_json::Map::from_iter([("message".into(), line.into())]);
            queue.push_always(&json::line("ERROR", "magnetar", fields));
        }
        Some((queue, _)) => queue.push_always(line),
        // An error means that standard error is closed.
        None => drop(writeln!(std::io::stderr(), "{line}")),
    }
}

/// Waits up to one second for all queued lines to be written.
pub fn flush() {
    if let Some((queue, repeats)) = LOG.get() {
        repeats.report_all_suppressed();
        queue.flush(EXIT_FLUSH_TIMEOUT);
    }
}

/// Reports a panic in the format of the standard library's hook, but through the log queue.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let thread = std::thread::current();
    let mut report = format!("thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
    let backtrace = std::backtrace::Backtrace::capture();
    if backtrace.status() == std::backtrace::BacktraceStatus::Captured {
        report.push_str(&format!("\nstack backtrace:\n{backtrace}"));
    }
    say(&report);
    if let Some((queue, _)) = LOG.get() {
        queue.flush(PANIC_FLUSH_TIMEOUT);
    }
}
