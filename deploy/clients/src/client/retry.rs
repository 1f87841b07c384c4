//! Repeats the attempts to reach a topic's broker until an outage has lasted too long.
//!
//! `magnetar client` and `magnetar perf` use it.

use std::time::Duration;

use magnetar_common::backoff::Backoff;
use magnetar_common::clock::SharedClock;

use super::{Client, ClientError, Consumer, Producer};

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
        let mut outcome = attempt().await;
        while let Err(cause) = outcome.as_ref()
            && cause.is_unavailable()
        {
            outcome = self.again(cause.clone(), attempt()).await;
        }
        self.reset();
        outcome
    }

    /// Reconnects a producer that `cause` has interrupted.
    pub async fn reconnect<T>(
        &mut self,
        mut cause: ClientError,
        producer: &mut Producer<T>,
        client: &Client,
    ) -> Result<(), ClientError> {
        loop {
            match self.again(cause, producer.reconnect(client)).await {
                Err(error) if error.may_pass_on_reconnect() => cause = error,
                outcome => return outcome,
            }
        }
    }

    /// Subscribes again with a consumer that `cause` has interrupted.
    pub async fn resubscribe(
        &mut self,
        mut cause: ClientError,
        consumer: &mut Consumer,
        client: &Client,
    ) -> Result<(), ClientError> {
        loop {
            match self.again(cause, consumer.resubscribe(client)).await {
                Err(error) if error.may_pass_on_reconnect() => cause = error,
                outcome => return outcome,
            }
        }
    }

    /// Runs one more attempt after a delay. Returns `GaveUp` once the outage has lasted too long.
    async fn again<T>(
        &mut self,
        cause: ClientError,
        attempt: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let since = *self.since.get_or_insert(self.clock.now());
        let left = self.timeout.saturating_sub(self.clock.now() - since);
        if !left.is_zero() {
            let delay = self.clock.sleep(self.backoff.after_failure());
            let next = async {
                delay.await;
                attempt.await
            };
            tokio::select! {
                biased;
                () = self.clock.sleep(left) => {}
                outcome = next => return outcome,
            }
        }
        Err(ClientError::GaveUp { timeout: self.timeout, cause: Box::new(cause) })
    }
}
