//! Abstracts time behind a trait, so that tests can control it.

use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::oneshot;

/// A clock shared by all parts of a role.
pub type SharedClock = Arc<dyn Clock>;

/// A source of monotonic time for decisions and of wall-clock time for stored records.
pub trait Clock: Send + Sync + 'static {
    /// Returns the monotonic time since an arbitrary start. Use it for all decisions, such as timeouts and
    /// ages within a process.
    fn now(&self) -> Duration;
    /// Returns the wall-clock time in milliseconds since the Unix epoch. It may jump, so use it only for
    /// values that outlive the process.
    fn unix_ms(&self) -> u64;
    /// Resolves once `duration` has passed. Cancel-safe: dropping the future cancels the timer.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
}

/// The system clock. Sleeps use tokio's timer.
#[derive(Debug)]
pub struct SystemClock {
    start: Instant,
}

impl Default for SystemClock {
    #[expect(
        clippy::disallowed_methods,
        reason = "SystemClock is the only code that may read the system clock"
    )]
    fn default() -> Self {
        Self { start: Instant::now() }
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "SystemClock is the only code that may read the system clock"
    )]
    fn unix_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    #[expect(clippy::disallowed_methods, reason = "SystemClock is the only code that may call tokio's sleep")]
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// A test clock that moves only when [`advance`](Self::advance) is called. Its monotonic time starts at zero,
/// and its wall-clock time at a fixed date.
#[derive(Debug, Default)]
pub struct ManualClock {
    state: Mutex<ManualState>,
}

#[derive(Debug, Default)]
struct ManualState {
    now: Duration,
    next_timer: u64,
    /// The pending timers, ordered by deadline and then by creation order.
    timers: BTreeMap<(Duration, u64), oneshot::Sender<()>>,
}

/// The initial wall-clock time of a [`ManualClock`], which is 2026-01-01.
const MANUAL_UNIX_MS: u64 = 1_767_225_600_000;

impl ManualClock {
    /// Creates a clock whose monotonic time is zero.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Advances the clock and fires every timer that is due, earliest first.
    pub fn advance(&self, by: Duration) {
        let mut state = self.state.lock();
        state.now += by;
        let first_later = (state.now, u64::MAX);
        let later = state.timers.split_off(&first_later);
        for (_, waker) in std::mem::replace(&mut state.timers, later) {
            let _ = waker.send(());
        }
    }

    /// Returns the number of pending sleeps.
    pub fn sleepers(&self) -> usize {
        self.state.lock().timers.values().filter(|t| !t.is_closed()).count()
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Duration {
        self.state.lock().now
    }

    fn unix_ms(&self) -> u64 {
        MANUAL_UNIX_MS + u64::try_from(self.now().as_millis()).unwrap_or(0)
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let mut state = self.state.lock();
        if duration.is_zero() {
            return Box::pin(async {});
        }
        let (waker, woken) = oneshot::channel();
        state.next_timer += 1;
        let key = (state.now + duration, state.next_timer);
        state.timers.insert(key, waker);
        Box::pin(async move {
            // The sender is dropped only with the clock itself.
            if woken.await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_manual_clock_fires_only_timers_that_are_due() {
        let clock = ManualClock::new();
        let soon = clock.sleep(Duration::from_secs(1));
        let mut late = clock.sleep(Duration::from_secs(2));
        clock.advance(Duration::from_secs(1));
        soon.await;
        assert!(futures::FutureExt::now_or_never(&mut late).is_none());
        clock.advance(Duration::from_secs(1));
        late.await;
        assert_eq!(clock.now(), Duration::from_secs(2));
    }
}
