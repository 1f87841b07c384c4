//! Says until when a cached view of the metadata store may be acted on.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use magnetar_common::guards::Guard;
use tokio::sync::Notify;

use crate::guards;
use crate::state::TopicState;

/// Delay before work that removes messages is retried, after the policies were found to be too old.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time on the broker's monotonic clock until which a view is valid. By default that is for ever, which suits a broker
/// that is the only writer of its metadata.
#[derive(Debug)]
pub struct Validity {
    until_ns: AtomicU64,
    extended: Notify,
}

impl Default for Validity {
    fn default() -> Self {
        Validity { until_ns: AtomicU64::new(u64::MAX), extended: Notify::new() }
    }
}

impl Validity {
    pub fn until(&self) -> Duration {
        Duration::from_nanos(self.until_ns.load(Ordering::Acquire))
    }

    pub fn is_unlimited(&self) -> bool {
        self.until_ns.load(Ordering::Acquire) == u64::MAX
    }

    pub fn holds_at(&self, now: Duration) -> bool {
        now < self.until()
    }

    /// Makes the view invalid until it is extended.
    pub fn expire(&self) {
        self.until_ns.store(0, Ordering::Release);
    }

    /// Makes the view valid at least until this time.
    pub fn extend(&self, until: Duration) {
        self.until_ns.fetch_max(u64::try_from(until.as_nanos()).unwrap_or(u64::MAX), Ordering::AcqRel);
        self.extended.notify_waiters();
    }

    /// Waits until the validity ends later than `time`, and returns its end. Cancel-safe.
    pub async fn beyond(&self, time: Duration) -> Duration {
        loop {
            let extended = self.extended.notified();
            let until = self.until();
            if until > time {
                return until;
            }
            extended.await;
        }
    }
}

impl TopicState {
    /// Returns whether a policy may remove messages or subscriptions now. It may not while a change that was confirmed
    /// through another broker could be missing from the topic's policies.
    pub(crate) fn has_current_policies(&self, guard: Guard) -> bool {
        !guard.stops(!self.env.policies_validity.holds_at(self.now()))
    }

    /// Returns whether ledgers that retention has released may be deleted now.
    pub(crate) fn may_trim(&self) -> bool {
        self.has_current_policies(guards::TRIM_NEEDS_CURRENT_POLICIES) && !self.is_held_for_backup()
    }
}
