//! Checks whether a connection that blocks a new producer or consumer is still alive. After a crash, a client
//! may reconnect before the broker notices that its old connection is dead, and that connection must not
//! block it.

use std::time::Duration;

use magnetar_common::clock::SharedClock;
use magnetar_proto_pulsar::api;

use crate::outbound::{Outbound, State};

/// Pings `holder` and returns true if that connection is dead. Waits for a PONG, for the connection to close,
/// or for `timeout`. After the timeout, a connection that sent nothing is aborted, unless the broker had
/// paused reading from it.
///
/// Bytes other than a PONG do not end the wait early, because they may be the last bytes before the end of
/// the stream.
pub(crate) async fn is_gone(holder: &Outbound, clock: &SharedClock, timeout: Duration) -> bool {
    let pongs = holder.pongs_so_far();
    let received = holder.received_so_far();
    holder.send(api::CommandPing {}.into());
    tokio::select! {
        biased;
        () = holder.reached(State::Closing) => return true,
        () = holder.pong_since(pongs) => return false,
        () = clock.sleep(timeout) => {}
    }
    if holder.received_so_far() != received || holder.is_paused() {
        return false;
    }
    let client = holder.client();
    tracing::warn!(
        peer = client.address,
        client = client.version,
        "a connection that blocks a new producer or consumer does not respond to PING; disconnecting it"
    );
    holder.abort();
    true
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magnetar_common::clock::ManualClock;

    use super::*;
    use crate::outbound::ConnectionId;

    const TIMEOUT: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn a_silent_holder_is_disconnected_and_a_living_one_is_not() {
        let clock = ManualClock::new();
        let shared: SharedClock = Arc::clone(&clock) as SharedClock;
        let holder = Outbound::new(ConnectionId(1), "peer");

        let after = |event: fn(&Outbound, &ManualClock)| {
            let holder = holder.clone();
            let clock = Arc::clone(&clock);
            async move {
                tokio::task::yield_now().await;
                event(&holder, &clock);
            }
        };
        let answers = after(|holder, _| holder.note_pong());
        assert!(!tokio::join!(is_gone(&holder, &shared, TIMEOUT), answers).0);
        let sends = after(|holder, clock| {
            holder.note_received();
            clock.advance(TIMEOUT);
        });
        assert!(!tokio::join!(is_gone(&holder, &shared, TIMEOUT), sends).0);
        holder.set_paused(true);
        let times_out_while_paused = after(|_, clock| clock.advance(TIMEOUT));
        assert!(!tokio::join!(is_gone(&holder, &shared, TIMEOUT), times_out_while_paused).0);
        holder.set_paused(false);
        assert!(!holder.is_closed());
        let is_silent = after(|_, clock| clock.advance(TIMEOUT));
        assert!(tokio::join!(is_gone(&holder, &shared, TIMEOUT), is_silent).0);
        assert!(holder.is_closed());
    }

    /// Regression test: a reconnecting client was blocked by its own old connection. The last bytes of that
    /// connection were treated as proof of life, although the end of the stream followed them.
    #[tokio::test]
    async fn a_holder_that_ends_after_its_last_bytes_is_gone() {
        let clock = ManualClock::new();
        let shared: SharedClock = Arc::clone(&clock) as SharedClock;
        let holder = Outbound::new(ConnectionId(1), "peer");
        let ends = async {
            tokio::task::yield_now().await;
            holder.note_received();
            tokio::task::yield_now().await;
            holder.close();
        };
        assert!(tokio::join!(is_gone(&holder, &shared, TIMEOUT), ends).0);
        assert!(is_gone(&holder, &shared, TIMEOUT).await);
    }
}
