//! Closes the current ledger when it is consumed and has been idle for a while, so that its space can be
//! freed.
//!
//! The next ledger is not created until the next message arrives. Creating it needs writable bookies, and
//! their disks may be full of consumed entries.

use std::time::Duration;

use magnetar_proto_base::ids::Position;

use super::config::MlConfig;
use super::mark_delete::MarkDelete;
use super::rollover::tolerated_delay;
use super::shell::ManagedLedger;
use super::tail::Tail;

/// Idle time after which a consumed ledger of at least [`IDLE_REFERENCE_BYTES`] is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Ledger size below which the idle timeout grows in inverse proportion, so that a topic with occasional
/// small messages does not create a ledger for each.
const IDLE_REFERENCE_BYTES: u64 = 1 << 20;

/// The newest entry of the current ledger, and the time at which it was first seen to be the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Idle {
    last: Position,
    since: Duration,
}

/// Returns how long a consumed ledger of this size and age must be idle before it is closed.
fn idle_timeout(bytes: u64, age: Duration, config: &MlConfig) -> Duration {
    if age >= config.max_ledger_age {
        return IDLE_TIMEOUT;
    }
    let times = u32::try_from(IDLE_REFERENCE_BYTES / bytes.max(1)).unwrap_or(u32::MAX).max(1);
    IDLE_TIMEOUT.saturating_mul(times).min(config.max_ledger_age)
}

impl ManagedLedger {
    /// Returns the time at which the current ledger is closed if nothing more is appended, or `None` if it is
    /// empty or not fully consumed.
    pub(super) fn idle_until(&self, slowest: MarkDelete) -> Option<Duration> {
        let Tail::Writing { writer, .. } = &self.tail else { return None };
        let last = Position::new(writer.id(), writer.last_add_pushed()?);
        let idle = self.idle.filter(|idle| idle.last == last && slowest.covers(last))?;
        let usage = self.tail.usage(idle.since)?;
        let mut timeout = idle_timeout(usage.bytes, usage.age, &self.config);
        if self.config.growth.age && usage.is_small() {
            // Closing frees nothing while the retention keeps the ledger.
            timeout = timeout.max(tolerated_delay(self.config.retention)?);
        }
        Some(idle.since.saturating_add(timeout))
    }

    /// Closes the current ledger if all durable cursors have passed it and it has been idle long enough.
    pub(super) fn close_if_idle(&mut self, slowest: MarkDelete) {
        let Tail::Writing { writer, .. } = &self.tail else { return };
        let Some(last) = writer.last_add_pushed().map(|last| Position::new(writer.id(), last)) else {
            return;
        };
        let now = self.env.clock.now();
        if self.idle.is_none_or(|idle| idle.last != last) {
            self.idle = Some(Idle { last, since: now });
        }
        let is_busy = self.creating.is_some() || self.prepared.is_some() || self.stopping;
        if !is_busy && self.idle_until(slowest).is_some_and(|until| until <= now) {
            self.seal_without_rollover();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_smaller_ledger_has_a_longer_idle_timeout() {
        let config = MlConfig::default();
        let after = |bytes, age| idle_timeout(bytes, age, &config);
        assert_eq!(after(IDLE_REFERENCE_BYTES * 9, Duration::ZERO), IDLE_TIMEOUT);
        assert_eq!(after(IDLE_REFERENCE_BYTES / 4, Duration::ZERO), IDLE_TIMEOUT * 4);
        assert_eq!(after(1, Duration::ZERO), config.max_ledger_age);
        assert_eq!(after(1, config.max_ledger_age), IDLE_TIMEOUT);
    }
}
