//! Closes the ledger in use when it is consumed and no entry has come for a while, so that its space is
//! freed.
//!
//! The next ledger is created only when the next message comes: it needs writable bookies, and their disks
//! may be full of what has been consumed.

use std::time::Duration;

use magnetar_proto::ids::Position;

use super::config::MlConfig;
use super::mark_delete::MarkDelete;
use super::shell::ManagedLedger;
use super::tail::Tail;

/// Idle time after which a consumed ledger of [`SPACE_BYTES`] is closed.
const IDLE: Duration = Duration::from_secs(60);

/// With fewer bytes a ledger is closed later, so that a topic with a small message now and then does not
/// create a ledger for each.
const SPACE_BYTES: u64 = 1 << 20;

/// The newest entry, and the first time at which it was seen as the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Idle {
    last: Position,
    since: Duration,
}

/// How long a consumed ledger must be idle before it is closed.
fn patience(bytes: u64, age: Duration, config: &MlConfig) -> Duration {
    if age >= config.max_ledger_age {
        return IDLE;
    }
    let times = u32::try_from(SPACE_BYTES / bytes.max(1)).unwrap_or(u32::MAX).max(1);
    IDLE.saturating_mul(times).min(config.max_ledger_age)
}

impl ManagedLedger {
    /// When the ledger in use is to be closed, if nothing is appended until then. `None`: it is not consumed, or empty.
    pub(super) fn idle_until(&self, slowest: MarkDelete) -> Option<Duration> {
        let Tail::Writing { writer, opened_at } = &self.tail else { return None };
        let last = Position::new(writer.id(), writer.last_add_pushed()?);
        let idle = self.idle.filter(|idle| idle.last == last && slowest.covers(last))?;
        let age = idle.since.saturating_sub(*opened_at);
        Some(idle.since + patience(writer.length(), age, &self.config))
    }

    /// Closes the ledger in use if all durable cursors have passed it and it has been idle long enough.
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
            self.seal_for_good();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_less_there_is_to_gain_the_longer_a_ledger_waits() {
        let config = MlConfig::default();
        let after = |bytes, age| patience(bytes, age, &config);
        assert_eq!(after(SPACE_BYTES * 9, Duration::ZERO), IDLE);
        assert_eq!(after(SPACE_BYTES / 4, Duration::ZERO), IDLE * 4);
        assert_eq!(after(1, Duration::ZERO), config.max_ledger_age);
        assert_eq!(after(1, config.max_ledger_age), IDLE);
    }
}
