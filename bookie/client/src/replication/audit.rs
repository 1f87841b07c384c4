//! Decides when the auditor scans all ledgers and which bookies count as lost. This is a sans-IO state
//! machine.
//!
//! ```text
//!  unknown ──registered, or in an ensemble──▶ known ──not registered──▶ unavailable since t ──t + delay──▶ lost
//!                                               ▲                              │                            │
//!                                               └──────────registered──────────┴─────────registered─────────┘
//! ```
//!
//! A bookie that is being drained counts as lost immediately. BookKeeper skips the delay when several bookies
//! disappear together. This auditor does not, because a one-minute power failure in a rack must not cause all
//! its data to be copied.

use magnetar_proto_bookkeeper::BookieId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The settings that determine when the auditor scans the ledgers.
#[derive(Clone, Copy, Debug)]
pub struct AuditSettings {
    /// Time for which a bookie may be unavailable before its replicas count as lost.
    pub delay: Duration,
    /// Interval between periodic scans of all ledgers.
    pub interval: Duration,
    /// Delay before a failed scan is retried. It is also the initial backoff, doubling each time, before a
    /// scan that marked new ledgers is repeated.
    pub retry: Duration,
}

/// A request to scan all ledgers and mark those that use a missing bookie as under-replicated. If no bookie
/// is missing, the scan only collects the bookies that ledgers use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audit {
    /// The bookies that are lost or being drained.
    pub missing: BTreeSet<BookieId>,
    /// The missing bookies that no scan has covered since they went missing. Existing marks for them are
    /// outdated and must be rewritten.
    pub fresh: BTreeSet<BookieId>,
}

/// The result of an auditor's scan of all ledgers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditResult {
    /// Every bookie that appears in an ensemble of any ledger.
    pub named: BTreeSet<BookieId>,
    /// Whether the scan marked a new ledger, or added a bookie to an existing mark.
    pub news: bool,
}

/// A state machine that tracks unavailable bookies and schedules the auditor's scans.
#[derive(Clone, Debug)]
pub struct AuditMachine {
    settings: AuditSettings,
    registered: BTreeSet<BookieId>,
    draining: BTreeSet<BookieId>,
    /// Each known bookie that is not registered, with the time at which it disappeared. The map is bounded by
    /// the bookies that ledgers use.
    away: BTreeMap<BookieId, Duration>,
    /// The missing bookies that at least one scan has covered since they went missing.
    seen: BTreeSet<BookieId>,
    /// The missing bookies for which a scan found nothing new to mark. They trigger no further scan before
    /// the periodic one.
    audited: BTreeSet<BookieId>,
    next_scan: Duration,
    /// Number of consecutive scans that marked new ledgers. It determines the backoff.
    scans_with_new_marks: u32,
    /// The earliest time of the follow-up scan for bookies that are in `seen` but not in `audited`.
    repeat_at: Duration,
    /// The earliest time at which a failed scan is retried.
    not_before: Duration,
}

impl AuditMachine {
    /// Creates the state for a newly elected auditor. The first scan is due immediately, and no bookie counts
    /// as lost yet.
    pub fn new(now: Duration, settings: AuditSettings) -> Self {
        Self {
            settings,
            registered: BTreeSet::new(),
            draining: BTreeSet::new(),
            away: BTreeMap::new(),
            seen: BTreeSet::new(),
            audited: BTreeSet::new(),
            next_scan: now,
            scans_with_new_marks: 0,
            repeat_at: now,
            not_before: now,
        }
    }

    /// Changes the delay after which a bookie counts as lost. The new delay also applies to bookies that are
    /// already unavailable.
    pub(crate) fn on_delay(&mut self, delay: Duration) {
        self.settings.delay = delay;
    }

    /// Updates the set of registered bookies, both writable and read-only.
    pub(crate) fn on_registered(&mut self, now: Duration, registered: BTreeSet<BookieId>) {
        for gone in self.registered.difference(&registered) {
            self.away.entry(gone.clone()).or_insert(now);
        }
        self.away.retain(|bookie, _| !registered.contains(bookie));
        // A bookie that was lost, returned and is lost again needs a new scan.
        for known in [&mut self.seen, &mut self.audited] {
            known.retain(|bookie| !registered.contains(bookie) || self.draining.contains(bookie));
        }
        self.registered = registered;
    }

    /// Updates the set of bookies that operators have asked to drain.
    pub(crate) fn on_draining(&mut self, draining: BTreeSet<BookieId>) {
        for bookie in self.draining.difference(&draining) {
            self.seen.remove(bookie);
            self.audited.remove(bookie);
        }
        self.draining = draining;
    }

    /// Returns the scan that is due at `now`, if any. The caller must report its result with
    /// [`on_audited`](Self::on_audited).
    pub fn poll(&mut self, now: Duration) -> Option<Audit> {
        if now < self.not_before {
            return None;
        }
        let missing = self.missing(now);
        let is_due = now >= self.next_scan
            || missing.iter().any(|bookie| self.due(bookie).is_some_and(|at| now >= at));
        let fresh = missing.difference(&self.seen).cloned().collect();
        is_due.then_some(Audit { missing, fresh })
    }

    /// Returns the time at which to poll again if no event arrives earlier.
    pub(crate) fn next_wake(&self) -> Duration {
        let away = self
            .away
            .iter()
            .filter_map(|(bookie, since)| Some(self.due(bookie)?.max(*since + self.settings.delay)));
        let draining = self.draining.iter().filter_map(|bookie| self.due(bookie));
        away.chain(draining).fold(self.next_scan, Duration::min).max(self.not_before)
    }

    /// Returns the earliest time at which a missing bookie triggers a scan, or `None` if it has been fully
    /// audited.
    fn due(&self, bookie: &BookieId) -> Option<Duration> {
        let waits = if self.seen.contains(bookie) { self.repeat_at } else { Duration::ZERO };
        (!self.audited.contains(bookie)).then_some(waits)
    }

    /// Records the result of a scan; `found` is `None` if the scan failed. A scan that marked new ledgers is
    /// repeated after a backoff, because writers and workers that were unaware of the loss may have added the
    /// same bookies to ledgers that were already scanned.
    pub(crate) fn on_audited(&mut self, now: Duration, audit: &Audit, found: Option<AuditResult>) {
        let Some(AuditResult { named, news }) = found else {
            self.not_before = now + self.settings.retry;
            return;
        };
        self.next_scan = now + self.settings.interval;
        self.seen.extend(audit.missing.iter().cloned());
        if !audit.fresh.is_empty() {
            self.scans_with_new_marks = 0;
        }
        if news {
            // The backoff is needed because a draining bookie may keep receiving new ledgers.
            let pause = self.settings.retry.saturating_mul(1 << self.scans_with_new_marks.min(16));
            self.scans_with_new_marks += 1;
            self.repeat_at = now + pause.min(self.settings.interval);
        } else {
            self.scans_with_new_marks = 0;
            self.audited.extend(audit.missing.iter().cloned());
        }
        for bookie in named.difference(&self.registered) {
            self.away.entry(bookie.clone()).or_insert(now);
        }
        // A bookie that no ledger uses holds no replicas, so it is not tracked.
        self.away.retain(|bookie, _| named.contains(bookie));
        for known in [&mut self.seen, &mut self.audited] {
            known.retain(|bookie| self.away.contains_key(bookie) || self.draining.contains(bookie));
        }
    }

    /// Returns the number of known bookies that are not registered.
    pub fn away(&self) -> usize {
        self.away.len()
    }

    fn missing(&self, now: Duration) -> BTreeSet<BookieId> {
        let lost = self.away.iter().filter(|(_, since)| now >= **since + self.settings.delay);
        lost.map(|(bookie, _)| bookie.clone()).chain(self.draining.iter().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(300);
    const INTERVAL: Duration = Duration::from_secs(3600);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn ids(names: &str) -> BTreeSet<BookieId> {
        names.split_whitespace().map(|name| BookieId::new(name).expect("an id")).collect()
    }

    fn found(names: &str) -> Option<AuditResult> {
        Some(AuditResult { named: ids(names), news: false })
    }

    /// Returns an auditor at time 0 for which the given bookies are registered and used by ledgers.
    fn settled(names: &str) -> AuditMachine {
        let settings = AuditSettings { delay: DELAY, interval: INTERVAL, retry: at(5) };
        let mut machine = AuditMachine::new(at(0), settings);
        machine.on_registered(at(0), ids(names));
        let census = machine.poll(at(0)).expect("the first scan is due");
        assert_eq!(census.missing, ids(""));
        machine.on_audited(at(0), &census, found(names));
        assert_eq!(machine.poll(at(0)), None);
        machine
    }

    #[test]
    fn a_bookie_is_lost_once_it_has_been_unavailable_for_the_delay() {
        let mut machine = settled("a b c");
        machine.on_registered(at(10), ids("a c"));
        assert_eq!((machine.poll(at(309)), machine.next_wake()), (None, at(310)));
        let audit = machine.poll(at(310)).expect("lost");
        assert_eq!(audit.missing, ids("b"));
        machine.on_audited(at(311), &audit, found("a b c"));
        assert_eq!((machine.poll(at(400)), machine.next_wake()), (None, at(311) + INTERVAL));
        let again = machine.poll(at(311) + INTERVAL).expect("the periodic scan is due");
        assert_eq!(again.missing, ids("b"), "the periodic scan also covers the lost bookie");
    }

    #[test]
    fn a_bookie_that_comes_back_in_time_is_not_lost() {
        let mut machine = settled("a b");
        machine.on_registered(at(10), ids("a"));
        machine.on_registered(at(200), ids("a b"));
        assert_eq!(machine.poll(at(400)), None);
        machine.on_registered(at(500), ids("a"));
        assert_eq!(machine.poll(at(799)), None, "the earlier outage does not count toward the delay");
        assert!(machine.poll(at(800)).is_some());
    }

    #[test]
    fn a_bookie_that_never_registered_is_lost_if_ledgers_use_it() {
        let mut machine = settled("a b");
        machine.on_registered(at(1), ids("a b c"));
        let census = machine.poll(INTERVAL).expect("the periodic scan is due");
        machine.on_audited(INTERVAL, &census, found("a b x"));
        assert_eq!(machine.next_wake(), INTERVAL + DELAY);
        assert_eq!(machine.poll(INTERVAL + DELAY).expect("lost").missing, ids("x"));
    }

    #[test]
    fn a_bookie_that_no_ledger_uses_is_forgotten() {
        let mut machine = settled("a b");
        machine.on_registered(at(10), ids("a"));
        let audit = machine.poll(at(310)).expect("lost");
        machine.on_audited(at(310), &audit, found("a"));
        assert_eq!(machine.poll(at(310) + INTERVAL).expect("the periodic scan is due").missing, ids(""));
    }

    #[test]
    fn a_failed_scan_is_retried_and_audits_no_bookie() {
        let mut machine = settled("a b");
        machine.on_registered(at(10), ids("a"));
        let audit = machine.poll(at(310)).expect("lost");
        machine.on_audited(at(311), &audit, None);
        assert_eq!((machine.poll(at(312)), machine.next_wake()), (None, at(316)));
        assert_eq!(machine.poll(at(316)), Some(audit));
    }

    #[test]
    fn a_scan_that_marked_ledgers_is_repeated_until_one_marks_none() {
        let mut machine = settled("a b");
        machine.on_registered(at(10), ids("a"));
        let audit = machine.poll(at(310)).expect("lost");
        machine.on_audited(at(311), &audit, Some(AuditResult { named: ids("a b"), news: true }));
        assert_eq!((machine.poll(at(312)), machine.next_wake()), (None, at(316)));
        assert_eq!((&audit.missing, &audit.fresh), (&ids("b"), &ids("b")));
        let again = machine.poll(at(316)).expect("the follow-up scan is due");
        assert_eq!((&again.missing, &again.fresh), (&ids("b"), &ids("")));
        machine.on_audited(at(317), &again, Some(AuditResult { named: ids("a b"), news: true }));
        assert_eq!(machine.next_wake(), at(327), "the backoff doubles each time");
        let mut other = machine.clone();
        other.on_draining(ids("a"));
        assert_eq!(other.next_wake(), at(0), "the backoff does not apply to another missing bookie");
        assert_eq!(other.poll(at(318)).expect("a scan is due immediately").fresh, ids("a"));
        let again = machine.poll(at(327)).expect("the follow-up scan is due");
        machine.on_audited(at(328), &again, found("a b"));
        assert_eq!((machine.poll(at(400)), machine.next_wake()), (None, at(328) + INTERVAL));
    }

    #[test]
    fn a_draining_bookie_is_audited_immediately_although_it_is_registered() {
        let mut machine = settled("a b");
        machine.on_draining(ids("b"));
        assert_eq!(machine.next_wake(), at(0));
        let audit = machine.poll(at(1)).expect("a scan is due immediately");
        assert_eq!(audit.missing, ids("b"));
        machine.on_audited(at(1), &audit, found("a b"));
        machine.on_registered(at(2), ids("a b"));
        assert_eq!(machine.poll(at(3)), None);
        machine.on_draining(ids(""));
        machine.on_draining(ids("b"));
        assert!(machine.poll(at(4)).is_some(), "a new drain request triggers a new scan");
    }
}
