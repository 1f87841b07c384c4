//! Repeats the attempts to reach a topic's broker until an outage has lasted too long.
//!
//! `magnetar client` and `magnetar perf` use it. It does not know what an attempt does.

use std::time::Duration;

use magnetar_common::backoff::Backoff;
use magnetar_common::clock::SharedClock;

use super::ClientError;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// Tracks one outage at a time. An outage begins with a failure, and lasts until [`Retry::reset`].
pub struct Retry {
    clock: SharedClock,
    timeout: Duration,
    /// The time at which the current outage began.
    since: Option<Duration>,
    backoff: Backoff,
}

impl Retry {
    pub(super) fn new(clock: SharedClock, timeout: Duration) -> Self {
        Self { clock, timeout, since: None, backoff: BACKOFF }
    }

    /// Ends the outage. Call this when the broker has done real work, so that a broker that accepts every connection
    /// and then fails does not keep the client forever.
    pub fn reset(&mut self) {
        self.since = None;
        self.backoff.reset();
    }

    /// Runs the first attempt to attach to a topic, and repeats it while the topic is moving.
    pub async fn connect<T>(
        &mut self,
        mut attempt: impl AsyncFnMut() -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let outcome = match attempt().await {
            Err(error) if error.is_unavailable() => {
                self.repeat(error, ClientError::is_unavailable, attempt).await
            }
            outcome => outcome,
        };
        self.reset();
        outcome
    }

    /// Repeats `attempt` after `cause` has interrupted a producer or consumer.
    pub async fn reconnect(
        &mut self,
        cause: ClientError,
        attempt: impl AsyncFnMut() -> Result<(), ClientError>,
    ) -> Result<(), ClientError> {
        self.repeat(cause, ClientError::may_pass_on_reconnect, attempt).await
    }

    async fn repeat<T>(
        &mut self,
        mut cause: ClientError,
        is_retried: fn(&ClientError) -> bool,
        mut attempt: impl AsyncFnMut() -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let since = *self.since.get_or_insert(self.clock.now());
        let left = self.timeout.saturating_sub(self.clock.now() - since);
        let mut expired = self.clock.sleep(left);
        while !self.timeout.is_zero() {
            let delay = self.clock.sleep(self.backoff.after_failure());
            let next = async {
                delay.await;
                attempt().await
            };
            tokio::select! {
                biased;
                () = &mut expired => break,
                outcome = next => match outcome {
                    Err(error) if is_retried(&error) => cause = error,
                    outcome => return outcome,
                },
            }
        }
        Err(ClientError::GaveUp { timeout: self.timeout, cause: Box::new(cause) })
    }
}
