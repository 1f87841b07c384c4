//! Finds the next step of a bookie's removal from the state of the cluster alone. No IO.
//!
//! ```text
//! running -> drained -> stopped -> forgotten -> deleted
//!    ^----------+----------+   while the bookie is needed
//! ```

use magnetar_common::text::count;

use super::{Disks, FULL_FRACTION};
use crate::backend::{Server, State};
use crate::decide::{Action, Situation, Verdict, health};
use crate::figures::Drain;

/// Returns the next step if some bookie of the group is on its way out.
pub(super) fn resume(situation: &Situation<'_>, disks: &Disks) -> Option<Verdict> {
    let group = situation.group;
    let figures = situation.figures;
    let stopped = Vec::from_iter(group.servers.iter().filter(|server| server.state == State::Stopped));
    if let Some(first) = stopped.first() {
        return Some(match stopped.iter().take_while(|server| must_restart(situation, server)).count() {
            0 => clean_up(situation, first),
            needed => {
                let reason = format!("{} is stopped, and the cluster still needs it", first.name);
                Verdict::act(Action::Restart(needed), reason)
            }
        });
    }
    if let Some(server) = situation.surplus_that_is_down()
        && server.bookie.as_ref().is_some_and(|id| !figures.known.contains(id))
    {
        // If the bookie joins just now, the next round finds it stopped and needed.
        let reason = format!("{}, and this bookie has never joined", situation.excess_reason());
        return Some(Verdict::act(Action::Stop(server.clone()), reason));
    }
    let drained = group.running().find(|server| drain_of(situation, server) == Some(Drain::ByController))?;
    Some(follow_drain(situation, disks, drained))
}

fn drain_of(situation: &Situation<'_>, server: &Server) -> Option<Drain> {
    situation.figures.drains.get(server.bookie.as_ref()?).copied()
}

/// Returns the number of ledgers that may need a bookie, or `None` if they were not counted.
fn ledgers_of(situation: &Situation<'_>, server: &Server) -> Option<u64> {
    situation.figures.ledgers.get(server.bookie.as_ref()?).copied()
}

/// Returns whether a stopped bookie can start with its data, and has not been drained for good.
fn must_restart(situation: &Situation<'_>, server: &Server) -> bool {
    let is_known = server.bookie.as_ref().is_some_and(|id| situation.figures.known.contains(id));
    let is_drained = drain_of(situation, server).is_some() && ledgers_of(situation, server) == Some(0);
    is_known && !is_drained
}

fn clean_up(situation: &Situation<'_>, server: &Server) -> Verdict {
    let figures = situation.figures;
    let name = &server.name;
    if figures.is_in_restore_mode {
        return Verdict::wait("the cluster is in restore mode".to_owned());
    }
    if server.bookie.as_ref().is_none_or(|id| figures.bookies.contains_key(id)) {
        return Verdict::wait(format!("{name} is still registered"));
    }
    if ledgers_of(situation, server) != Some(0) {
        return Verdict::wait(format!("{name} is forgotten, but its data is kept until no ledger lists it"));
    }
    if drain_of(situation, server).is_some() {
        return Verdict::act(Action::Forget(server.clone()), "it is drained and stopped".to_owned());
    }
    // An empty or foreign metadata store knows no bookie either, and so proves nothing about this one.
    if !situation.knows_the_fleet {
        return Verdict::wait(format!(
            "the cluster knows none of the other bookies, so the data of {name} is kept"
        ));
    }
    Verdict::act(Action::DeleteData(server.clone()), "it is forgotten, and no ledger lists it".to_owned())
}

fn follow_drain(situation: &Situation<'_>, disks: &Disks, server: &Server) -> Verdict {
    if let Some(reason) = reason_to_keep(situation, disks, server) {
        return Verdict::act(Action::CancelDrain(server.clone()), reason);
    }
    match (ledgers_of(situation, server), situation.trouble) {
        (Some(0), None) => Verdict::act(Action::Stop(server.clone()), "no ledger needs it".to_owned()),
        (_, Some(trouble)) => Verdict::wait(trouble.to_owned()),
        (ledgers, None) => Verdict::wait(format!(
            "{} ledgers still need {}",
            count(ledgers.unwrap_or_default()),
            server.name
        )),
    }
}

/// Returns why the pool cannot do without a bookie that is being drained, and therefore takes no writes.
fn reason_to_keep(situation: &Situation<'_>, disks: &Disks, server: &Server) -> Option<String> {
    let group = situation.group;
    let limits = &group.limits;
    if situation.size <= limits.min {
        return Some(format!("the pool's minimum is {}", limits.min));
    }
    if group.running().next_back() != Some(server) {
        return Some("another bookie was added after it".to_owned());
    }
    if limits.max == 0 {
        return None;
    }
    if let Some(trouble) = health::of_group(group, situation.figures) {
        return Some(trouble);
    }
    if !disks.are_writable {
        return Some("another bookie is read-only".to_owned());
    }
    let percent_max =
        if situation.is_above_maximum() { 100.0 * FULL_FRACTION } else { f64::from(limits.disk_percent) };
    let percent = disks.percent(disks.used);
    (percent > percent_max).then(|| format!("the disks of the other bookies are {percent:.0} % full"))
}
