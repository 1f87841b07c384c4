//! Keeps a replication worker's retry schedule: when each under-replicated ledger may be retried, and why its
//! repair failed.
//!
//! A ledger that cannot be repaired is retried with exponential backoff, so that it does not block the
//! others.

use magnetar_common::backoff::Backoff;
use magnetar_proto_base::ids::LedgerId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The backoff after a failed repair.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// The retry schedule for under-replicated ledgers. Its size is bounded by the number of marked ledgers,
/// provided that [`retain`](Self::retain) is called.
#[derive(Debug, Default)]
pub struct Jobs {
    waiting: BTreeMap<LedgerId, RetryState>,
}

#[derive(Debug, Default)]
struct RetryState {
    not_before: Duration,
    /// The backoff, once a repair has failed.
    backoff: Option<Backoff>,
    /// The end of the grace period in which an open ledger's writer may replace the lost bookie itself. After
    /// that, the ledger is recovered.
    grace_until: Option<Duration>,
    reason: String,
}

impl Jobs {
    /// Returns whether a repair of the ledger may be attempted at `now`.
    pub fn is_due(&self, now: Duration, ledger: LedgerId) -> bool {
        self.waiting.get(&ledger).is_none_or(|waiting| now >= waiting.not_before)
    }

    /// Moves the ledgers that need recovery to the front. They are urgent because their last entries cannot
    /// be re-replicated before the recovery.
    pub fn sort(&self, ledgers: &mut [LedgerId]) {
        let is_abandoned =
            |ledger: &LedgerId| self.waiting.get(ledger).is_some_and(|waiting| waiting.grace_until.is_some());
        ledgers.sort_by_key(|ledger| !is_abandoned(ledger));
    }

    /// Returns the earliest time at which a waiting ledger may be retried.
    pub fn next_due(&self) -> Option<Duration> {
        self.waiting.values().map(|waiting| waiting.not_before).min()
    }

    /// Returns whether an open ledger may be fenced and recovered. The first call starts a period of `grace`
    /// in which the writer may replace the lost bookies itself. The ledger is not due again until that period
    /// ends.
    pub(crate) fn may_recover(&mut self, now: Duration, ledger: LedgerId, grace: Duration) -> bool {
        let waiting = self.waiting.entry(ledger).or_default();
        let over = *waiting.grace_until.get_or_insert(now + grace);
        if now < over {
            waiting.not_before = over;
            waiting.reason = "the ledger is open; waiting for its writer to replace the lost bookies".into();
        }
        now >= over
    }

    /// Clears the ledger's grace period, because its writer has replaced the lost bookies or the ledger was
    /// recovered.
    pub fn settled(&mut self, ledger: LedgerId) {
        if let Some(waiting) = self.waiting.get_mut(&ledger) {
            waiting.grace_until = None;
        }
    }

    /// Records a failed repair of the ledger, and returns the backoff before the next attempt.
    pub fn failed(&mut self, now: Duration, ledger: LedgerId, reason: String) -> Duration {
        let waiting = self.waiting.entry(ledger).or_default();
        let pause = waiting.backoff.get_or_insert(BACKOFF).after_failure();
        waiting.not_before = now + pause;
        waiting.reason = reason;
        pause
    }

    /// Postpones the ledger by `pause`, because another worker holds its lock.
    pub fn busy(&mut self, now: Duration, ledger: LedgerId, pause: Duration) {
        self.waiting.entry(ledger).or_default().not_before = now + pause;
    }

    /// Removes a repaired ledger from the schedule.
    pub fn done(&mut self, ledger: LedgerId) {
        self.waiting.remove(&ledger);
    }

    /// Makes waiting ledgers due immediately, because a failed repair may succeed after the set of bookies
    /// has changed. Writers' grace periods are not shortened.
    pub fn on_bookies_changed(&mut self, now: Duration) {
        for waiting in self.waiting.values_mut() {
            let due = waiting.grace_until.map_or(now, |over| over.max(now));
            waiting.not_before = waiting.not_before.min(due);
        }
    }

    /// Removes the ledgers that are not in `marked` from the schedule.
    pub fn retain(&mut self, marked: &BTreeSet<LedgerId>) {
        self.waiting.retain(|ledger, _| marked.contains(ledger));
    }

    /// Returns the ledgers whose repair has failed or is postponed, each with the reason.
    pub fn reasons(&self) -> impl Iterator<Item = (LedgerId, &str)> {
        let with_reason = self.waiting.iter().filter(|(_, waiting)| !waiting.reason.is_empty());
        with_reason.map(|(ledger, waiting)| (*ledger, waiting.reason.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEDGER: LedgerId = LedgerId(7);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_ledger_that_fails_waits_longer_each_time_up_to_five_minutes() {
        let mut jobs = Jobs::default();
        assert!(jobs.is_due(at(0), LEDGER));
        let pauses: Vec<u64> =
            (0..11).map(|_| jobs.failed(at(10), LEDGER, "no bookie".into()).as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        assert!(!jobs.is_due(at(309), LEDGER) && jobs.is_due(at(310), LEDGER));
        assert!(jobs.is_due(at(10), LedgerId(8)), "other ledgers are not delayed");
        assert_eq!(jobs.reasons().collect::<Vec<_>>(), [(LEDGER, "no bookie")]);
        jobs.on_bookies_changed(at(20));
        assert!(jobs.is_due(at(20), LEDGER));
        jobs.done(LEDGER);
        assert_eq!((jobs.next_due(), jobs.failed(at(0), LEDGER, String::new())), (None, at(1)));
    }

    #[test]
    fn an_open_ledger_is_recovered_only_after_its_grace_and_then_first() {
        let mut jobs = Jobs::default();
        assert!(!jobs.may_recover(at(100), LEDGER, at(30)));
        jobs.on_bookies_changed(at(101));
        assert!(!jobs.is_due(at(129), LEDGER) && jobs.is_due(at(130), LEDGER));
        assert!(
            !jobs.may_recover(at(120), LEDGER, at(30)),
            "a second call does not restart the grace period"
        );
        let mut ledgers = [LedgerId(1), LedgerId(2), LEDGER];
        jobs.sort(&mut ledgers);
        assert_eq!(ledgers, [LEDGER, LedgerId(1), LedgerId(2)]);
        assert!(jobs.may_recover(at(130), LEDGER, at(30)));
        // After a recovery fails for lack of bookies, a new bookie makes the ledger due immediately.
        jobs.failed(at(130), LEDGER, "too few bookies".into());
        assert!(!jobs.is_due(at(130), LEDGER));
        jobs.on_bookies_changed(at(130));
        assert!(jobs.is_due(at(130), LEDGER));
    }

    #[test]
    fn a_writer_that_moved_on_gets_the_whole_grace_the_next_time() {
        let mut jobs = Jobs::default();
        assert!(!jobs.may_recover(at(0), LEDGER, at(30)));
        jobs.settled(LEDGER);
        assert!(!jobs.may_recover(at(40), LEDGER, at(30)));
    }

    #[test]
    fn an_unmarked_ledger_is_removed_from_the_schedule() {
        let mut jobs = Jobs::default();
        jobs.failed(at(0), LEDGER, "x".into());
        jobs.failed(at(0), LedgerId(8), "y".into());
        jobs.retain(&BTreeSet::from([LedgerId(8)]));
        assert_eq!(jobs.reasons().map(|(ledger, _)| ledger).collect::<Vec<_>>(), [LedgerId(8)]);
    }
}
