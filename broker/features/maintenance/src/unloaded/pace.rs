//! Limits background work to a share of the time, so that it leaves the CPU, the metadata store and the bookies to clients.

use std::convert::Infallible;
use std::time::Duration;

use magnetar_broker_cluster::node::Node;
use magnetar_common::clock::Clock;
use tokio::sync::{RwLock, RwLockReadGuard};

/// The length of a pause as a multiple of the preceding work, so that maintenance uses a fifth of one thread's time.
const PAUSE_FACTOR: u32 = 4;
/// Time after which concurrent pieces of work begin no further step until they have paused.
const WORK_TIME: Duration = Duration::from_millis(50);

/// Sleeps in proportion to the work done since `began`.
pub(crate) async fn pause_after_work(node: &Node, began: Duration) {
    pause(&*node.clock, began).await;
}

async fn pause(clock: &dyn Clock, began: Duration) {
    clock.sleep(clock.now().saturating_sub(began) * PAUSE_FACTOR).await;
}

/// Makes concurrent pieces of work pause together. If each paused by itself, the others would fill its pauses.
#[derive(Default)]
pub(super) struct Pace {
    /// Each step holds this lock for reading, and a pause holds it for writing.
    steps: RwLock<()>,
}

impl Pace {
    /// Runs `work`, whose steps alternate with pauses. Outside this call, no step waits.
    pub(super) async fn limit<T>(&self, clock: &dyn Clock, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            outcome = work => outcome,
            never = self.keep_pausing(clock) => match never {},
        }
    }

    /// Waits for the end of a pause. The step lasts until the result is dropped, and must not contain another step.
    pub(super) async fn step(&self) -> RwLockReadGuard<'_, ()> {
        self.steps.read().await
    }

    async fn keep_pausing(&self, clock: &dyn Clock) -> Infallible {
        loop {
            let began = clock.now();
            clock.sleep(WORK_TIME).await;
            let _no_steps = self.steps.write().await;
            pause(clock, began).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use futures::future::join_all;
    use magnetar_common::clock::ManualClock;

    use super::*;

    #[test]
    fn concurrent_work_uses_a_fifth_of_the_time_however_many_pieces_it_has() {
        const STEPS: u32 = 100;
        const STEP_TIME: Duration = Duration::from_millis(20);
        for pieces in [1, 8] {
            let clock = ManualClock::new();
            let pace = Pace::default();
            let piece = async |_| {
                for _ in 0..STEPS {
                    let _step = pace.step().await;
                    clock.sleep(STEP_TIME).await;
                }
            };
            let mut work = pin!(pace.limit(&*clock, join_all((0..pieces).map(piece))));
            while work.as_mut().now_or_never().is_none() {
                clock.advance(Duration::from_millis(1));
            }
            let share = (STEP_TIME * STEPS).div_duration_f64(clock.now());
            assert!((0.18..0.21).contains(&share), "{pieces} pieces worked for {share} of the time");
        }
    }
}
