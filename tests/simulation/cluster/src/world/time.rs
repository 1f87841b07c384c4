//! Timers on simulated time.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_common::clock::Clock;
use parking_lot::Mutex;

use super::{Host, now};

/// Pending timers, ordered by deadline and then by creation. A waker is never dropped while this is locked, because
/// that can drop a task and with it another timer.
static TIMERS: Mutex<BTreeMap<(Duration, u64), Waker>> = Mutex::new(BTreeMap::new());
static NEXT_TIMER: AtomicU64 = AtomicU64::new(0);

/// A future that completes at a simulated time.
pub(crate) struct Sleep((Duration, u64));

pub(crate) fn sleep_until(deadline: Duration) -> Sleep {
    Sleep((deadline, NEXT_TIMER.fetch_add(1, Ordering::Relaxed)))
}

pub(crate) fn sleep(duration: Duration) -> Sleep {
    sleep_until(now().saturating_add(duration))
}

/// Returns the output of `future`, or `None` after `timeout`.
pub(crate) async fn within<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    let deadline = sleep(timeout);
    tokio::select! {
        biased;
        output = future => Some(output),
        () = deadline => None,
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if self.0.0 <= now() {
            return Poll::Ready(());
        }
        let _previous = TIMERS.lock().insert(self.0, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        let _waker = TIMERS.lock().remove(&self.0);
    }
}

pub(super) fn next_deadline() -> Option<Duration> {
    TIMERS.lock().first_key_value().map(|((deadline, _), _)| *deadline)
}

pub(super) fn wake_due_timers() {
    while next_deadline().is_some_and(|deadline| deadline <= now()) {
        let timer = TIMERS.lock().pop_first();
        if let Some((_, waker)) = timer {
            waker.wake();
        }
    }
}

/// The clock of the processes on one host.
pub(super) struct HostClock(pub(super) Arc<Host>);

impl Clock for HostClock {
    fn now(&self) -> Duration {
        now()
    }

    fn unix_ms(&self) -> u64 {
        self.0.unix_ms()
    }

    /// A real timer fires a little late, and code that sleeps until a deadline relies on time moving at all.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration.saturating_add(Duration::from_micros(50))))
    }
}
