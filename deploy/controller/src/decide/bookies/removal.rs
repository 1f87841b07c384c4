//! Finds the next step of a bookie's removal from the state of the cluster alone. No IO.
//!
//! ```text
//! running -> drained -> stopped -> forgotten -> deleted
//!    ^----------+----------+   while the bookie is needed
//! ```

use magnetar_common::text::count;

use super::{Disks, FULL_FRACTION};
use crate::backend::{Server, State};
use crate::decide::trend::Trend;
use crate::decide::{Action, Situation, Verdict, health};
use crate::figures::Drain;

/// The state of a stopped bookie in the cluster's records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leftover {
    Needed,
    Drained,
    Forgotten,
    /// It has never joined, or the metadata store has lost its records. Its data stays, and it starts when the pool grows.
    Unknown,
}

/// Returns the next step if some bookie of the group is on its way out.
pub(super) fn resume(situation: &Situation<'_>, trend: &mut Trend, disks: &Disks) -> Option<Verdict> {
    let group = situation.group;
    // Stopped bookies start in their order, so those in front of a needed one are dealt with first.
    let stopped = group.servers.iter().filter(|server| server.state == State::Stopped);
    let leftovers = Vec::from_iter(stopped.map(|server| (server, leftover(situation, server))));
    let can_start = |kind: &Leftover| matches!(kind, Leftover::Needed | Leftover::Unknown);
    let startable = &leftovers[..leftovers.iter().take_while(|(_, kind)| can_start(kind)).count()];
    if let Some(index) = startable.iter().rposition(|(_, kind)| *kind == Leftover::Needed) {
        let reason = format!("{} is stopped, and the cluster still needs it", startable[index].0.name);
        return Some(Verdict::act(Action::Restart(index + 1), reason));
    }
    if let Some((server, kind)) = leftovers.get(startable.len()) {
        return Some(clean_up(situation, server, *kind));
    }
    let last = group.running().next_back()?;
    let has_joined = last.bookie.as_ref().is_some_and(|id| situation.figures.known.contains(id));
    if !has_joined && health::written_off(group, situation.figures).any(|server| server == last) {
        // If the bookie joins just now, the next round finds it stopped and needed.
        let reason = format!("{}, and this bookie has never joined", situation.excess_reason());
        return Some(Verdict::act(Action::Stop(last.clone()), reason));
    }
    let drained = group.running().find(|server| drain_of(situation, server) == Some(Drain::ByController))?;
    Some(follow_drain(situation, trend, disks, drained))
}

fn drain_of(situation: &Situation<'_>, server: &Server) -> Option<Drain> {
    situation.figures.drains.get(server.bookie.as_ref()?).copied()
}

/// Returns the number of ledgers that may need a bookie, or `None` if they were not counted.
fn ledgers_of(situation: &Situation<'_>, server: &Server) -> Option<u64> {
    situation.figures.ledgers.get(server.bookie.as_ref()?).copied()
}

fn leftover(situation: &Situation<'_>, server: &Server) -> Leftover {
    let figures = situation.figures;
    let Some(id) = &server.bookie else { return Leftover::Unknown };
    let is_drained = figures.drains.contains_key(id) && ledgers_of(situation, server) == Some(0);
    if is_drained && !figures.is_in_restore_mode {
        Leftover::Drained
    } else if figures.known.contains(id) {
        Leftover::Needed
    } else if figures.forgotten.contains(id) {
        Leftover::Forgotten
    } else {
        Leftover::Unknown
    }
}

fn clean_up(situation: &Situation<'_>, server: &Server, kind: Leftover) -> Verdict {
    let figures = situation.figures;
    let name = &server.name;
    if figures.is_in_restore_mode {
        Verdict::wait("the cluster is in restore mode".to_owned())
    } else if server.bookie.as_ref().is_some_and(|id| figures.bookies.contains_key(id)) {
        Verdict::wait(format!("{name} is still registered"))
    } else if kind == Leftover::Drained {
        Verdict::act(Action::Forget(server.clone()), "it is drained and stopped".to_owned())
    } else if ledgers_of(situation, server) == Some(0) {
        Verdict::act(Action::DeleteData(server.clone()), "it is forgotten, and no ledger lists it".to_owned())
    } else {
        Verdict::wait(format!("{name} is forgotten, but its data is kept until no ledger lists it"))
    }
}

fn follow_drain(situation: &Situation<'_>, trend: &mut Trend, disks: &Disks, server: &Server) -> Verdict {
    if let Some(reason) = reason_to_keep(situation, trend, disks, server) {
        trend.note_growth(situation.now, &situation.group.limits);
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
fn reason_to_keep(
    situation: &Situation<'_>,
    trend: &mut Trend,
    disks: &Disks,
    server: &Server,
) -> Option<String> {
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
        return trend.note_trouble(situation.now, limits).then_some(trouble);
    }
    if !disks.are_writable {
        return Some("another bookie is read-only".to_owned());
    }
    let percent_max =
        if situation.is_above_maximum() { 100.0 * FULL_FRACTION } else { f64::from(limits.disk_percent) };
    let percent = disks.percent(disks.used);
    (percent > percent_max).then(|| format!("the disks of the other bookies are {percent:.0} % full"))
}
