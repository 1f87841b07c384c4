//! Sizes a pool's brokers by the load that the balancer uses too. No IO.

use super::trend::{SHRINK_FRACTION, Trend};
use super::{Action, Situation, Verdict, raise_to_minimum};

/// A broker with less than this fraction of the target is idle. Another one would not help: either the balancer is still at
/// work, or the load is that of a few topics and cannot be divided.
const IDLE_FRACTION: f64 = 0.2;

pub(super) fn decide(situation: &Situation<'_>, trend: &mut Trend) -> Verdict {
    let group = situation.group;
    let limits = &group.limits;
    if let Some(verdict) = raise_to_minimum(group) {
        return verdict;
    }
    if let Some(trouble) = situation.trouble {
        return Verdict::wait(trouble.to_owned());
    }
    let Some(last) = group.running().next_back() else {
        return Verdict::keep("the pool is retired".to_owned());
    };
    if situation.is_above_maximum() {
        return situation.remove(trend, Action::RemoveBroker(last.clone()), situation.excess_reason());
    }

    // The pool may also have brokers that the back end does not run.
    let loads = situation.figures.broker_loads.get(&group.pool).map_or(&[][..], Vec::as_slice);
    let total: f64 = loads.iter().sum();
    let mean = total / loads.len() as f64;
    let reason =
        format!("the mean load of {} brokers is {mean:.1}, with a target of {}", loads.len(), limits.load);
    if limits.min == limits.max {
        return Verdict::keep(format!("the size is fixed; the mean load is {mean:.1}"));
    }
    let missing = ((total / limits.load).ceil() as usize).saturating_sub(loads.len());
    if missing > 0 {
        if loads.iter().any(|load| *load < IDLE_FRACTION * limits.load) {
            return Verdict::keep(format!("{reason}, but a broker is still idle"));
        }
        return match trend.note_shortage(situation.now, situation.size.saturating_add(missing), limits) {
            Some(wanted) => situation.add_towards(wanted, reason),
            None => Verdict::keep(format!("{reason}, and that has not lasted long enough")),
        };
    }
    if situation.size > limits.min && total < SHRINK_FRACTION * limits.load * (loads.len() - 1) as f64 {
        return situation.remove_when_due(trend, Action::RemoveBroker(last.clone()), reason);
    }
    Verdict::keep(reason)
}
