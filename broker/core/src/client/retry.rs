//! Retries an attempt to join a topic while the topic moves or its owner is unreachable.

use std::time::Duration;

use magnetar_common::backoff::Backoff;
use magnetar_common::clock::SharedClock;

use super::ClientError;

/// Timeout for a producer or consumer to make progress. It is longer than a broker's lease, so it outlasts
/// the failover of a topic.
pub(super) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before the first retry. A planned move of a topic takes a few times this long.
pub(super) const RETRY_DELAY_MIN: Duration = Duration::from_millis(10);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Calls `attempt` with exponential backoff until it succeeds, fails permanently, or [`PROGRESS_TIMEOUT`] has
/// passed.
pub(super) async fn with_retries<T, F: Future<Output = Result<T, ClientError>>>(
    clock: &SharedClock,
    is_retriable: fn(&ClientError) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T, ClientError> {
    let mut reason = None;
    let attempts = async {
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        loop {
            match attempt().await {
                Err(error) if is_retriable(&error) => reason = Some(error.to_string()),
                outcome => return outcome,
            }
            clock.sleep(backoff.after_failure()).await;
        }
    };
    tokio::select! {
        biased;
        outcome = attempts => return outcome,
        () = clock.sleep(PROGRESS_TIMEOUT) => {}
    }
    Err(ClientError::Timeout(reason.unwrap_or_else(|| "the topic could not be opened".into())))
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::pin::pin;
    use std::sync::Arc;

    use futures::FutureExt;
    use magnetar_common::clock::ManualClock;

    use super::*;

    #[test]
    fn retries_end_with_the_last_reason_at_the_timeout_and_at_once_for_a_final_error() {
        let manual = ManualClock::new();
        let clock = Arc::clone(&manual) as SharedClock;
        let failing = |error: ClientError| {
            with_retries(&clock, ClientError::is_retriable, move || ready(Err::<(), _>(error.clone())))
        };
        assert!(matches!(
            failing(ClientError::SchemaRequired).now_or_never(),
            Some(Err(ClientError::SchemaRequired))
        ));
        let mut retrying = pin!(failing(ClientError::Detached));
        assert!((&mut retrying).now_or_never().is_none());
        manual.advance(PROGRESS_TIMEOUT);
        let outcome = retrying.now_or_never();
        assert!(matches!(outcome, Some(Err(ClientError::Timeout(reason))) if reason.contains("closed")));
    }
}
