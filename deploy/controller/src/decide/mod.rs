//! Decides the next change of each group of servers. No IO.
//!
//! The planner remembers only trends. A new planner therefore acts later than an old one would, but never less safely.

mod bookies;
mod brokers;
mod health;
#[cfg(test)]
mod tests;
mod trend;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use magnetar_common::pools::{Layer, PoolName};
use magnetar_common::text::{age, size};

use self::trend::Trend;
use crate::backend::{Fleet, Group, Server, State};
use crate::figures::Figures;

/// One change to a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Starts this many new servers.
    Add(usize),
    /// Starts this many stopped bookies again.
    Restart(usize),
    RemoveBroker(Server),
    /// Begins the removal of a bookie. `Stop`, `Forget` and `DeleteData` follow in this order.
    Drain(Server),
    CancelDrain(Server),
    Stop(Server),
    Forget(Server),
    DeleteData(Server),
    GrowVolumes(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Act(Action),
    /// The group has the right size, or the need for another size has not lasted long enough.
    Keep,
    /// The group needs more than its limits allow.
    Short,
    /// Something must happen before the group can change.
    Wait,
}

/// The outcome of a round for one group, with the reason as a clause that can follow "because".
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) outcome: Outcome,
    pub(crate) reason: String,
}

/// The inputs of the rules for one group in one round.
struct Situation<'a> {
    now: Duration,
    group: &'a Group,
    /// Number of the group's servers that should run.
    size: usize,
    figures: &'a Figures,
    /// The reason for which the cluster is unhealthy, if it is.
    trouble: Option<&'a str>,
}

#[derive(Default)]
pub(crate) struct Planner {
    trends: BTreeMap<(&'static str, PoolName), Trend>,
}

impl Planner {
    /// Returns a verdict for each group of the fleet, in the same order. `figures` is the reason if they cannot be read.
    pub(crate) fn decide(
        &mut self,
        now: Duration,
        fleet: &Fleet,
        figures: Result<&Figures, &str>,
    ) -> Vec<Verdict> {
        let mut trouble = figures.ok().and_then(|figures| health::of_cluster(fleet, figures));
        let mut earlier = std::mem::take(&mut self.trends);
        let mut verdicts = Vec::new();
        for group in &fleet.groups {
            let size = group.running().count();
            let mut trend = earlier.remove(&key(group)).unwrap_or_default();
            trend.begin_round(size, group.limits);
            let verdict = match (group.limits.check(), figures) {
                (Err(error), _) => Verdict::wait(format!("its limits are invalid: {error}")),
                (Ok(()), Err(reason)) => without_figures(group, reason),
                (Ok(()), Ok(figures)) => {
                    let trouble = trouble.as_deref();
                    Situation { now, group, size, figures, trouble }.decide(&mut trend)
                }
            };
            // The later groups see what the next survey will show, so no two servers stop at once.
            if let Outcome::Act(Action::RemoveBroker(server) | Action::Stop(server)) = &verdict.outcome {
                trouble = Some(format!("{} is stopping", server.name));
            }
            self.trends.insert(key(group), trend);
            verdicts.push(verdict);
        }
        verdicts
    }

    /// Records that the cluster cannot spare a server of the group. The removal is tried again later.
    pub(crate) fn handle_refusal(&mut self, now: Duration, group: &Group, reason: String) {
        if let Some(trend) = self.trends.get_mut(&key(group)) {
            trend.refuse_removal(now, reason);
        }
    }
}

impl Situation<'_> {
    fn decide(&self, trend: &mut Trend) -> Verdict {
        let group = self.group;
        if let Some(server) = group.servers.iter().find(|server| server.state == State::Stopping) {
            return Verdict::wait(format!("{} is stopping", server.name));
        }
        match group.layer {
            Layer::Brokers => brokers::decide(self, trend),
            Layer::Bookies => bookies::decide(self, trend),
        }
    }

    fn is_above_maximum(&self) -> bool {
        self.size > self.group.limits.max
    }

    fn excess_reason(&self) -> String {
        format!("the pool has {}, and its maximum is {}", self.size, self.group.limits.max)
    }

    /// Adds servers towards `wanted`, but at most doubles the group, because the figures of an overload are unreliable.
    fn add_towards(&self, wanted: usize, reason: String) -> Verdict {
        let max = self.group.limits.max;
        match wanted.min(max).min(2 * self.size).saturating_sub(self.size) {
            0 => Verdict { outcome: Outcome::Short, reason: format!("{reason}, but the maximum is {max}") },
            count => Verdict::act(Action::Add(count), reason),
        }
    }

    /// Removes a server with `action` once it has been superfluous for long enough.
    fn remove_when_due(&self, trend: &mut Trend, action: Action, reason: String) -> Verdict {
        let left = trend.note_surplus(self.now, &self.group.limits);
        if left.is_zero() {
            self.remove(trend, action, format!("{reason}, so one fewer is enough"))
        } else {
            Verdict::keep(format!("{reason}; one is removed in {} if that lasts", age(left.as_secs())))
        }
    }

    fn remove(&self, trend: &mut Trend, action: Action, reason: String) -> Verdict {
        if let Some(refusal) = trend.refusal(self.now) {
            return Verdict::wait(refusal.to_owned());
        }
        trend.note_removal(self.now);
        Verdict::act(action, reason)
    }
}

/// Raises a group to its minimum. That needs no healthy cluster, because the cluster may need these servers to become so.
fn raise_to_minimum(group: &Group) -> Option<Verdict> {
    let size = group.running().count();
    let min = group.limits.min;
    let reason = || format!("the pool has {size}, and its minimum is {min}");
    (size < min).then(|| Verdict::act(Action::Add(min - size), reason()))
}

fn without_figures(group: &Group, reason: &str) -> Verdict {
    // Only the cluster knows whether a stopped bookie can start with its data.
    let has_leftovers = group.running().count() < group.servers.len();
    let raised = raise_to_minimum(group).filter(|_| !has_leftovers);
    raised.unwrap_or_else(|| Verdict::wait(format!("the cluster's figures cannot be read: {reason}")))
}

fn key(group: &Group) -> (&'static str, PoolName) {
    (group.layer_name(), group.pool.clone())
}

impl Verdict {
    fn act(action: Action, reason: String) -> Verdict {
        Verdict { outcome: Outcome::Act(action), reason }
    }

    fn keep(reason: String) -> Verdict {
        Verdict { outcome: Outcome::Keep, reason }
    }

    pub(crate) fn wait(reason: String) -> Verdict {
        Verdict { outcome: Outcome::Wait, reason }
    }

    /// Returns the verdict as a sentence, such as `adding 1 broker, because …`.
    pub(crate) fn explain(&self, group: &Group) -> String {
        let reason = &self.reason;
        match &self.outcome {
            Outcome::Act(action) => format!("{}, because {reason}", Described { action, group }),
            Outcome::Keep => format!("no change, because {reason}"),
            Outcome::Short => format!("too small, because {reason}"),
            Outcome::Wait => format!("waiting, because {reason}"),
        }
    }
}

struct Described<'a> {
    action: &'a Action,
    group: &'a Group,
}

impl fmt::Display for Described<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers = |count: usize| {
            let plural = self.group.layer_name();
            format!("{count} {}", if count == 1 { plural.trim_end_matches('s') } else { plural })
        };
        match self.action {
            Action::Add(count) => write!(out, "adding {}", servers(*count)),
            Action::Restart(count) => write!(out, "restarting {}", servers(*count)),
            Action::RemoveBroker(server) => write!(out, "removing {}", server.name),
            Action::Drain(server) => write!(out, "draining {}", server.name),
            Action::CancelDrain(server) => write!(out, "cancelling the drain of {}", server.name),
            Action::Stop(server) => write!(out, "stopping {}", server.name),
            Action::Forget(server) => write!(out, "forgetting {}", server.name),
            Action::DeleteData(server) => write!(out, "deleting the data of {}", server.name),
            Action::GrowVolumes(bytes) => write!(out, "growing the volumes to {}", size(*bytes)),
        }
    }
}
