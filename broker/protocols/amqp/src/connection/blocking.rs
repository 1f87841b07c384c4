//! Decides when a publisher is told that the broker has stopped reading from it. No IO.

use std::time::Duration;

use magnetar_proto_amqp::connection::{AMQPMethod, Blocked};

/// Time for which the window must stay full. A fast publisher fills it many times a second, and some clients fail their
/// publishes while they are blocked.
const NOTICE_DELAY: Duration = Duration::from_secs(1);
const REASON: &str = "a quota, a rate limit or an unavailable queue holds the published messages";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Blocking {
    #[default]
    Reading,
    /// The window is full, and the client is told at this time.
    NoticeAt(Duration),
    Announced,
}

impl Blocking {
    /// Returns the method that the client must get, if any. The clock is read only while the window is full.
    pub(super) fn update(
        &mut self,
        is_window_full: bool,
        now: impl FnOnce() -> Duration,
    ) -> Option<AMQPMethod> {
        if !is_window_full {
            let was_announced = std::mem::take(self) == Blocking::Announced;
            return was_announced.then(|| AMQPMethod::Unblocked(Default::default()));
        }
        match *self {
            Blocking::Reading => *self = Blocking::NoticeAt(now() + NOTICE_DELAY),
            Blocking::NoticeAt(time) => {
                if now() >= time {
                    *self = Blocking::Announced;
                    return Some(AMQPMethod::Blocked(Blocked { reason: REASON.into() }));
                }
            }
            Blocking::Announced => {}
        }
        None
    }

    pub(super) fn deadline(self) -> Option<Duration> {
        match self {
            Blocking::NoticeAt(time) => Some(time),
            Blocking::Reading | Blocking::Announced => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_window_that_stays_full_is_announced_and_its_end_follows_once() {
        let mut blocking = Blocking::default();
        let mut notices = Vec::new();
        for (ms, is_full) in [
            (0, true),
            (900, false),
            (950, true),
            (1_900, true),
            (1_950, true),
            (3_000, true),
            (3_100, false),
            (3_200, false),
        ] {
            if let Some(method) = blocking.update(is_full, || Duration::from_millis(ms)) {
                notices.push((ms, matches!(method, AMQPMethod::Blocked(_))));
            }
        }
        assert_eq!(notices, [(1_950, true), (3_100, false)]);
    }
}
