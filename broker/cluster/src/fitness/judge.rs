//! Turns the results of a broker's checks into its condition, and decides when it steps aside. No IO.

use std::time::Duration;

use crate::balance::{Condition, Rank, Stance};

/// Time for which a fitter broker must exist before this one steps aside. It is longer than the time by which two brokers
/// may differ in noticing a fault that both have.
pub(super) const GRACE: Duration = Duration::from_secs(3);
/// Time for which others must be known to have the metadata store before a broker without it steps aside. After an outage,
/// the brokers do not all reconnect at the same moment.
pub(super) const METADATA_GRACE: Duration = Duration::from_secs(4);
/// Age from which the view of a broker with a lease makes it unfit. Its watches have had time to move to another member.
pub(super) const VIEW_AGE_MAX: Duration = Duration::from_secs(8);
/// Time after a fault in which a broker gets work only if no other one can take it.
pub(super) const PROBATION: Duration = Duration::from_secs(30);
/// Time beyond the lease for which the other brokers must be silent. Those that had died have left the cluster by then.
const SILENCE_BEYOND_LEASE: Duration = Duration::from_secs(3);

/// A series of failed checks, with the start times of the first and the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Failures {
    pub(super) first: Duration,
    pub(super) last: Duration,
}

impl Failures {
    /// Returns the series after one more check, or `None` if that check has passed.
    pub(super) fn after(earlier: Option<Failures>, began: Duration, has_passed: bool) -> Option<Failures> {
        (!has_passed).then(|| Failures { first: earlier.map_or(began, |earlier| earlier.first), last: began })
    }
}

/// The latest results of all checks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observations {
    pub(super) has_lease: bool,
    pub(super) synced_at: Duration,
    /// The time since which another broker is known to have the metadata store while this one has not.
    pub(super) overtaken_since: Option<Duration>,
    /// Whether the metadata store has accepted a registration which says that this broker's view is too old.
    pub(super) has_announced_old_view: bool,
    pub(super) bookies: Option<Failures>,
    pub(super) brokers: Option<Failures>,
}

pub(super) struct Judge {
    lease: Duration,
    /// The last time at which the broker had no lease.
    without_lease_at: Duration,
    probation_end: Duration,
    lacked_bookies: bool,
    /// The time at which the broker first lost the bookies again during its present probation.
    relapsed_at: Option<Duration>,
    /// The time since which another broker has been able to do more than this one, without interruption.
    outranked_since: Option<Duration>,
}

impl Judge {
    pub(super) fn new(now: Duration, lease: Duration) -> Self {
        Judge {
            lease,
            without_lease_at: now,
            probation_end: Duration::ZERO,
            lacked_bookies: false,
            relapsed_at: None,
            outranked_since: None,
        }
    }

    /// Returns the broker's condition, without its services and its pools of bookies.
    pub(super) fn condition(&mut self, now: Duration, seen: &Observations) -> Condition {
        if !seen.has_lease {
            self.without_lease_at = now;
        }
        let has_old_view = now > seen.synced_at.max(self.without_lease_at) + VIEW_AGE_MAX;
        let lacks_bookies = seen.bookies.is_some();
        // The list of brokers must be newer than their leases, or they may all have died.
        let silence = self.lease + SILENCE_BEYOND_LEASE;
        let lacks_brokers = seen.brokers.is_some_and(|failures| seen.synced_at >= failures.first + silence);
        let is_new_fault = !std::mem::replace(&mut self.lacked_bookies, lacks_bookies) && lacks_bookies;
        if now >= self.probation_end {
            self.relapsed_at = None;
        } else if is_new_fault {
            self.relapsed_at.get_or_insert(now);
        }
        if lacks_bookies || lacks_brokers {
            self.probation_end = now + PROBATION;
        }
        Condition {
            lacks_metadata: !seen.has_lease || has_old_view,
            lacks_bookies,
            lacks_brokers,
            is_recovering: now < self.probation_end,
            ..Condition::default()
        }
    }

    /// `own` is the rank that follows from `condition`, and `best` is the greatest rank of the comparable brokers.
    pub(super) fn stance(
        &mut self,
        now: Duration,
        seen: &Observations,
        condition: &Condition,
        own: Rank,
        best: Rank,
    ) -> Stance {
        if condition.lacks_metadata {
            // The ranks of the others may be outdated, so only witnesses count.
            self.outranked_since = None;
            let is_overtaken = seen.overtaken_since.is_some_and(|since| now >= since + METADATA_GRACE);
            // Nobody can take the bundles of a broker that can neither free them nor has lost them yet.
            let may_be_replaced = !seen.has_lease || seen.has_announced_old_view;
            return if is_overtaken && may_be_replaced { Stance::Closed } else { Stance::Serving };
        }
        let stance = self.stance_by_present_faults(now, seen, condition, own, best);
        // No single fault of a flapping link need outlast the grace period. A broker that is not on probation has had none of them.
        let is_flapping = self.relapsed_at.is_some_and(|at| now >= at + GRACE);
        if stance == Stance::Serving && is_flapping && best.is_settled && best.services >= own.services {
            return Stance::Relaying;
        }
        stance
    }

    fn stance_by_present_faults(
        &mut self,
        now: Duration,
        seen: &Observations,
        condition: &Condition,
        own: Rank,
        best: Rank,
    ) -> Stance {
        if !best.can_do_more_than(own) {
            self.outranked_since = None;
            return Stance::Serving;
        }
        let since = *self.outranked_since.get_or_insert(now);
        if now < since + GRACE {
            return Stance::Serving;
        }
        // At the end of a common fault, another broker may only have noticed it first.
        let still_fails =
            |failures: Option<Failures>| failures.is_some_and(|failures| failures.last >= since);
        if own.is_connected || !best.is_connected {
            Stance::HandingOver
        } else if condition.lacks_brokers && still_fails(seen.brokers) {
            Stance::Closed
        } else if still_fails(seen.bookies) {
            Stance::Relaying
        } else {
            Stance::Serving
        }
    }
}
