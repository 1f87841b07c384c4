//! Cancels work after a timeout on the broker's clock, or at a stop signal.

use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_common::runtime::chained;
use magnetar_common::shutdown::Signal;

/// Returns the result of `work`, or `None` if it takes longer than `timeout`.
pub async fn within<T>(clock: &SharedClock, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        done = work => Some(done),
        // The timer is created only if the work has to wait.
        () = async { clock.sleep(timeout).await } => None,
    }
}

/// Runs `work` in a task of its own, until it ends or `stop` is triggered.
pub fn spawn_until(stop: &Signal, work: impl Future<Output = ()> + Send + 'static) {
    let stop = stop.clone();
    let work = Box::pin(work);
    tokio::spawn(chained(async move {
        tokio::select! {
            biased;
            () = work => {}
            () = stop.triggered() => {}
        }
    }));
}
