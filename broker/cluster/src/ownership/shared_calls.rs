//! Lets concurrent callers with the same question share one call. After a broker has died, thousands of lookups ask about
//! the same few bundles and brokers at once.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use magnetar_broker_metadata::cancellation::within;
use magnetar_common::clock::SharedClock;
use parking_lot::Mutex;
use tokio::sync::watch;

pub(super) struct SharedCalls<K, V> {
    clock: SharedClock,
    /// Maximum time that a caller waits for another's call, which stalls if its task stops polling it.
    timeout: Duration,
    /// The calls in progress. Their number is bounded by that of the callers.
    running: Mutex<HashMap<K, watch::Receiver<Option<V>>>>,
}

/// The permission to make the call for a key. Dropping it passes the permission on.
struct Turn<'a, K: Eq + Hash, V> {
    running: &'a Mutex<HashMap<K, watch::Receiver<Option<V>>>>,
    key: &'a K,
    outcome: watch::Sender<Option<V>>,
}

impl<K: Eq + Hash, V> Drop for Turn<'_, K, V> {
    fn drop(&mut self) {
        self.running.lock().remove(self.key);
    }
}

impl<K: Clone + Eq + Hash, V: Clone> SharedCalls<K, V> {
    pub(super) fn new(clock: SharedClock, timeout: Duration) -> Self {
        Self { clock, timeout, running: Mutex::default() }
    }

    /// Returns the outcome of the call that is in progress for `key`, or else runs `call`. A shared call may have begun
    /// before this one. If its caller is cancelled, one of the waiting callers takes its place.
    pub(super) async fn run(&self, key: &K, call: impl Future<Output = V>) -> V {
        loop {
            let mut shared = match self.take_turn(key) {
                Ok(turn) => {
                    let outcome = call.await;
                    turn.outcome.send_replace(Some(outcome.clone()));
                    return outcome;
                }
                Err(shared) => shared,
            };
            let has_ended = within(&self.clock, self.timeout, shared.changed()).await.is_some();
            if !has_ended {
                return call.await;
            }
            let outcome = shared.borrow().clone();
            if let Some(outcome) = outcome {
                return outcome;
            }
        }
    }

    /// Returns the turn, or the receiver for the outcome of the caller that has it.
    fn take_turn<'a>(&'a self, key: &'a K) -> Result<Turn<'a, K, V>, watch::Receiver<Option<V>>> {
        let mut running = self.running.lock();
        if let Some(shared) = running.get(key) {
            return Err(shared.clone());
        }
        let (outcome, shared) = watch::channel(None);
        running.insert(key.clone(), shared);
        Ok(Turn { running: &self.running, key, outcome })
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures::FutureExt;
    use magnetar_common::clock::ManualClock;
    use tokio::sync::oneshot;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn only_concurrent_callers_with_the_same_key_share_an_outcome() {
        let calls = SharedCalls::<u8, u8>::new(ManualClock::new(), TIMEOUT);
        let (answer, answered) = oneshot::channel();
        let mut first = Box::pin(calls.run(&0, async { answered.await.expect("an answer") }));
        let mut second = Box::pin(calls.run(&0, ready(2)));
        assert_eq!(first.as_mut().now_or_never(), None);
        assert_eq!(second.as_mut().now_or_never(), None);
        assert_eq!(calls.run(&1, ready(3)).await, 3);
        answer.send(1).expect("the call waits");
        assert_eq!([first.await, second.await], [1, 1]);
        assert_eq!(calls.run(&0, ready(4)).await, 4);
    }

    #[tokio::test]
    async fn a_cancelled_or_stalled_call_does_not_hold_up_the_other_callers() {
        for is_cancelled in [true, false] {
            let clock = ManualClock::new();
            let calls = SharedCalls::<u8, u8>::new(clock.clone(), TIMEOUT);
            let mut first = Box::pin(calls.run(&0, pending()));
            let mut second = Box::pin(calls.run(&0, ready(2)));
            assert_eq!(first.as_mut().now_or_never(), None);
            assert_eq!(second.as_mut().now_or_never(), None);
            if is_cancelled {
                drop(first);
            } else {
                clock.advance(TIMEOUT);
            }
            assert_eq!(second.await, 2);
        }
    }
}
