//! Builds the process's async runtime, and runs CPU-heavy work on separate threads so that it does not block
//! the runtime.

mod chain;
mod coalescing;
mod workers;

use std::io;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::{Builder, Runtime};

use self::chain::SLEEPING_WORKERS;
pub use self::chain::chained;
use self::coalescing::{Coalescing, Received};
pub use self::workers::{Job, JobFailed, Workers, in_background, install_workers, spawn_blocking};
use crate::clock::{Clock, SystemClock};

static READS: AtomicU64 = AtomicU64::new(0);
static BYTES: AtomicU64 = AtomicU64::new(0);

/// The settings of the async runtime.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// Number of worker threads, or `None` for one per core.
    pub threads: Option<NonZeroUsize>,
    /// Time for which idle workers let frequent small requests accumulate before serving them together. Zero
    /// disables coalescing.
    pub coalescing: Duration,
}

impl Settings {
    /// Starts the runtime of this process.
    pub fn build(self) -> io::Result<Runtime> {
        let mut builder = Builder::new_multi_thread();
        if let Some(threads) = self.threads {
            builder.worker_threads(threads.get());
        }
        let clock = SystemClock::default();
        let machine = (!self.coalescing.is_zero()).then(|| Mutex::new(Coalescing::new(self.coalescing)));
        builder.on_thread_park(move || {
            if let Some(machine) = &machine {
                pause_if_coalescing(machine, &clock);
            }
            SLEEPING_WORKERS.fetch_add(1, Ordering::Relaxed);
        });
        builder.on_thread_unpark(|| {
            SLEEPING_WORKERS.fetch_sub(1, Ordering::Relaxed);
        });
        builder.enable_all().build()
    }
}

/// Pauses the worker if requests are being coalesced. Called when a worker has no task left, before it waits
/// for sockets.
#[expect(
    clippy::disallowed_methods,
    reason = "the thread must sleep, because an incoming packet would end a wait inside the runtime"
)]
fn pause_if_coalescing(machine: &Mutex<Coalescing>, clock: &SystemClock) {
    let mut machine = machine.lock();
    // The clock and counters are read under the lock, so that `Coalescing` never sees them decrease.
    let received = Received { reads: READS.load(Ordering::Relaxed), bytes: BYTES.load(Ordering::Relaxed) };
    let pause = machine.on_idle(clock.now(), received);
    drop(machine);
    if !pause.is_zero() {
        std::thread::sleep(pause);
    }
}

/// A reader that counts the reads and bytes of an accepted connection. The totals over all connections decide
/// whether requests are coalesced.
pub(crate) struct CountingReader<R>(pub(crate) R);

impl<R: AsyncRead + Unpin> AsyncRead for CountingReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.0).poll_read(context, buffer);
        if let bytes @ 1.. = buffer.filled().len() - before {
            READS.fetch_add(1, Ordering::Relaxed);
            BYTES.fetch_add(bytes as u64, Ordering::Relaxed);
        }
        read
    }
}
