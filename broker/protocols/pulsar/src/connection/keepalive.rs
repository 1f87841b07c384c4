//! Decides when to ping a silent client and when to disconnect it. No IO: the caller supplies the ticks.

/// The action to take at a keep-alive tick.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tick {
    Ping,
    /// Closes the connection. The string is the reason for the log.
    Close(&'static str),
}

/// The keep-alive state of a connection, which receives one tick per keep-alive interval. Any byte from the
/// client proves that it is alive.
#[derive(Debug, Default)]
pub(crate) struct KeepAlive {
    connected: bool,
    /// Whether a PING was sent and no bytes have been received since.
    waiting: bool,
}

impl KeepAlive {
    pub(crate) fn on_connected(&mut self) {
        self.connected = true;
    }

    /// Records that bytes were received, or that the broker had paused reading and so could not receive any.
    pub(crate) fn on_activity(&mut self) {
        self.waiting = false;
    }

    pub(crate) fn on_tick(&mut self) -> Tick {
        if !self.connected {
            return Tick::Close("the client did not send CONNECT within the keep-alive interval");
        }
        if self.waiting {
            return Tick::Close("the client has sent nothing since the last PING");
        }
        self.waiting = true;
        Tick::Ping
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_never_sends_connect_is_closed_at_the_first_tick() {
        assert!(matches!(KeepAlive::default().on_tick(), Tick::Close(_)));
    }

    #[test]
    fn a_peer_is_closed_after_a_whole_interval_without_an_answer_to_a_ping() {
        let mut keepalive = KeepAlive::default();
        keepalive.on_connected();
        assert_eq!(keepalive.on_tick(), Tick::Ping);
        keepalive.on_activity();
        assert_eq!(keepalive.on_tick(), Tick::Ping);
        assert!(matches!(keepalive.on_tick(), Tick::Close(_)));
    }
}
