//! Waits for a state of another process by polling, because there is no notification to wait on.

use std::time::{Duration, Instant};

/// Interval between polls. It is short because most conditions hold at once. Tests must not rely on it as a
/// delay.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A condition that is slow to check is polled less often, up to this interval. A long wait then leaves the CPU to other
/// tests.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(300);
/// Timeout for an asynchronous step that normally takes a second at most. Generous because the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Sleeps between two checks of a state that changes only with real time.
#[expect(clippy::disallowed_methods, reason = "a real process is watched in real time")]
pub fn pause(pause: Duration) {
    std::thread::sleep(pause);
}

/// Polls `condition` until it returns a value. Panics with the description `what` after `limit`.
pub fn until<T>(what: &str, limit: Duration, condition: impl FnMut() -> Option<T>) -> T {
    first_within(limit, condition).unwrap_or_else(|| panic!("timed out after {limit:?} waiting for: {what}"))
}

/// Polls `condition` for up to `limit` and returns whether it became true. Use it where a panic would block
/// on threads that never exit.
pub fn holds_within(limit: Duration, mut condition: impl FnMut() -> bool) -> bool {
    first_within(limit, || condition().then_some(())).is_some()
}

/// Awaits `future`, and panics with the description `what` if it times out.
pub async fn within_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(STEP_TIMEOUT, future).await {
        Ok(outcome) => outcome,
        Err(_) => panic!("timed out after {STEP_TIMEOUT:?} waiting for: {what}"),
    }
}

#[expect(clippy::disallowed_methods, reason = "a real process is watched in real time")]
fn first_within<T>(limit: Duration, mut condition: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + limit;
    loop {
        let began = Instant::now();
        let value = condition();
        if value.is_some() || Instant::now() >= deadline {
            return value;
        }
        std::thread::sleep((8 * began.elapsed()).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}
