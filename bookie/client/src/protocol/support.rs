//! Tracks whether a bookie supports an optional request, based on how the bookie has responded so far.

use std::time::Duration;

/// Whether one bookie is known to support one kind of optional request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Support {
    /// The request has never been sent to the bookie.
    #[default]
    Unknown,
    /// The bookie has responded to such a request, so it supports it.
    Known,
    /// The bookie rejected the request or did not respond to the first one. The request is retried after this
    /// time, because the bookie may have been upgraded.
    MissingUntil(Duration),
}

impl Support {
    /// Returns whether the request may be sent to the bookie at `now`.
    pub(crate) fn may_ask(self, now: Duration) -> bool {
        !matches!(self, Self::MissingUntil(until) if now < until)
    }

    /// Records that the bookie responded with any status other than "unsupported".
    pub fn on_answer(&mut self) {
        *self = Self::Known;
    }

    /// Records that the bookie rejected the request as unsupported. The request is not sent again before
    /// `until`.
    pub(crate) fn on_refusal(&mut self, until: Duration) {
        *self = Self::MissingUntil(until);
    }

    /// Records that the bookie did not respond. This counts as "unsupported" only if the bookie has never
    /// responded to the request, because otherwise it has probably just crashed.
    pub(crate) fn on_silence(&mut self, until: Duration) {
        if *self != Self::Known {
            self.on_refusal(until);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const LATER: Duration = Duration::from_secs(160);

    #[test]
    fn a_bookie_that_does_not_answer_its_first_request_is_not_asked_for_a_while() {
        let mut bookie = Support::default();
        assert!(bookie.may_ask(NOW));
        bookie.on_silence(LATER);
        assert!(!bookie.may_ask(NOW) && bookie.may_ask(LATER));
    }

    #[test]
    fn a_timeout_does_not_override_an_earlier_response() {
        let mut bookie = Support::default();
        bookie.on_answer();
        bookie.on_silence(LATER);
        assert!(bookie.may_ask(NOW));
        bookie.on_refusal(LATER);
        assert!(!bookie.may_ask(NOW), "an explicit rejection overrides an earlier response");
    }
}
