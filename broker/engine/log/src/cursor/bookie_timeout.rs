//! Limits how long a closing cursor waits for slow bookies.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use magnetar_common::clock::SharedClock;

/// The time after the start of a topic's close at which its cursors stop waiting for bookies. They need the rest of
/// the close to write to the metadata store.
const CLOSING_TIMEOUT: Duration = Duration::from_millis(500);
/// The time for which a large cursor waits once it is closing itself. It is longer, because the metadata store can take
/// such a cursor only as a last resort.
const LARGE_CLOSING_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for the requests that one write of a cursor sends to bookies. It expires at most once.
///
/// It must not limit a write of the head, because the head's version would be unknown afterwards.
pub(super) struct BookieTimeout(Fuse<BoxFuture<'static, ()>>);

impl BookieTimeout {
    pub(super) fn never() -> Self {
        Self(Fuse::terminated())
    }

    /// Returns a timeout that counts from the time that `closing_since` yields.
    pub(super) fn after(closing_since: BoxFuture<'static, Duration>, clock: SharedClock) -> Self {
        let expiry = async move {
            let deadline = closing_since.await + CLOSING_TIMEOUT;
            clock.sleep(deadline.saturating_sub(clock.now())).await;
        };
        Self(expiry.boxed().fuse())
    }

    /// Returns a timeout that counts from the moment at which `closing` ends.
    pub(super) fn for_large_cursor(closing: BoxFuture<'static, Duration>, clock: SharedClock) -> Self {
        let expiry = async move {
            closing.await;
            clock.sleep(LARGE_CLOSING_TIMEOUT).await;
        };
        Self(expiry.boxed().fuse())
    }

    /// Runs `request`, or cancels it and returns `None` when the timeout expires.
    pub(super) async fn limit<T>(&mut self, request: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            outcome = request => Some(outcome),
            () = &mut self.0 => None,
        }
    }
}
