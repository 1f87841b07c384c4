//! Finds a reason for which the cluster is unhealthy. What is unknown counts as unhealthy. No IO.

use magnetar_common::pools::Layer;
use magnetar_common::text::printable;

use crate::backend::{Fleet, Group, Server, State};
use crate::figures::{Drain, Figures};

pub(super) fn of_cluster(fleet: &Fleet, figures: &Figures) -> Option<String> {
    let of_groups = fleet.groups.iter().find_map(|group| of_group(group, figures));
    of_groups.or_else(|| fleet.disruption.clone()).or_else(|| figures.fault.clone())
}

/// Returns a reason for which the figures of this group cannot be trusted.
pub(super) fn of_group(group: &Group, figures: &Figures) -> Option<String> {
    if figures.is_in_restore_mode {
        return Some("the cluster is in restore mode".to_owned());
    }
    let written_off = Vec::from_iter(written_off(group, figures));
    for server in group.servers.iter().filter(|server| !written_off.contains(server)) {
        let name = &server.name;
        match server.state {
            State::NotReady => return Some(format!("{name} is not ready")),
            State::Stopping => return Some(format!("{name} is stopping")),
            State::Stopped => continue,
            State::Ready => {}
        }
        let Some(id) = &server.bookie else { continue };
        if figures.bookies.get(id).is_none_or(|bookie| bookie.pool != group.pool) {
            return Some(format!("{name} is not registered as {id} in the pool {}", group.pool));
        }
    }
    match group.layer {
        Layer::Brokers => {
            let registered = figures.broker_loads.get(&group.pool).map_or(0, Vec::len);
            let running = group.running().count() - written_off.len();
            (registered < running).then(|| {
                format!("only {registered} of {running} brokers are registered in the pool {}", group.pool)
            })
        }
        Layer::Bookies => {
            let mut members = figures.bookies.iter().filter(|(_, bookie)| bookie.pool == group.pool);
            let (silent, _) = members.find(|(_, bookie)| bookie.disk.is_none())?;
            Some(format!("bookie {} does not report its disks", printable(silent.as_str())))
        }
    }
}

/// Iterates over the servers that are not ready, but are to leave anyway. They may never start, as when no node has room for
/// them or their disk has failed, and must not keep the group from shrinking.
pub(super) fn written_off<'a>(group: &'a Group, figures: &'a Figures) -> impl Iterator<Item = &'a Server> {
    group.running().enumerate().filter_map(|(index, server)| {
        let drain = server.bookie.as_ref().and_then(|id| figures.drains.get(id));
        let is_leaving = index >= group.limits.max || drain == Some(&Drain::ByController);
        (server.state == State::NotReady && is_leaving).then_some(server)
    })
}
