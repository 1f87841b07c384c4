//! Limits the time of a future by the broker's clock.

use std::time::Duration;

use magnetar_common::clock::SharedClock;

/// Returns the result of `work`, or `None` if it takes longer than `timeout`.
pub async fn within<T>(clock: &SharedClock, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        done = work => Some(done),
        // The timer is created only if the work has to wait.
        () = async { clock.sleep(timeout).await } => None,
    }
}
