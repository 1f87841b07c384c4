//! The threads of a process: its async runtime, and work that must not hold that up.

mod coalescing;

use std::io;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::{Builder, Runtime};

use self::coalescing::{Coalescing, Received};
use crate::clock::{Clock, SystemClock};

/// A tenth of a core when all are busy: background work goes on.
const BACKGROUND_NICE: i32 = 10;

static READS: AtomicU64 = AtomicU64::new(0);
static BYTES: AtomicU64 = AtomicU64::new(0);

/// How a runtime is built.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// Worker threads. `None`: one for each core.
    pub threads: Option<NonZeroUsize>,
    /// For how long the requests of a dense stream gather before they are served together. Zero: never.
    pub coalescing: Duration,
}

impl Settings {
    /// Starts the runtime of this process.
    pub fn build(self) -> io::Result<Runtime> {
        let mut builder = Builder::new_multi_thread();
        if let Some(threads) = self.threads {
            builder.worker_threads(threads.get());
        }
        if !self.coalescing.is_zero() {
            let (clock, machine) = (SystemClock::default(), Mutex::new(Coalescing::new(self.coalescing)));
            builder.on_thread_park(move || rest(&machine, &clock));
        }
        builder.enable_all().build()
    }
}

/// Called by a worker that has no task left, before it waits for sockets.
#[expect(clippy::disallowed_methods, reason = "a packet would end any wait of the runtime's own")]
fn rest(machine: &Mutex<Coalescing>, clock: &SystemClock) {
    let mut machine = machine.lock();
    // Read under the lock: the machine must not see time or counts go back.
    let received = Received { reads: READS.load(Ordering::Relaxed), bytes: BYTES.load(Ordering::Relaxed) };
    let pause = machine.on_idle(clock.now(), received);
    drop(machine);
    if !pause.is_zero() {
        std::thread::sleep(pause);
    }
}

/// The reading half of an accepted connection. What arrives on all of them decides whether requests are coalesced.
pub(crate) struct Counted<R>(pub(crate) R);

impl<R: AsyncRead + Unpin> AsyncRead for Counted<R> {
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

/// Computes on a thread of low priority, which ends with it: a priority cannot be raised again. `None` when no thread can
/// be started, or `work` panics. It must hold no lock that others need.
pub async fn in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (done, outcome) = tokio::sync::oneshot::channel();
    let run = move || {
        // On Linux this is the calling thread's. Where it is refused the work is done all the same.
        let _ = rustix::process::setpriority_process(None, BACKGROUND_NICE);

        drop(done.send(work()));
    };
    std::thread::Builder::new().name("background".into()).spawn(run).ok()?;
    outcome.await.ok()
}
