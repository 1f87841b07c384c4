//! Finds a reason for which the cluster is unhealthy. What is unknown counts as unhealthy. No IO.

use magnetar_common::pools::Layer;
use magnetar_common::text::printable;

use crate::backend::{Fleet, Group, State};
use crate::figures::Figures;

pub(super) fn of_cluster(fleet: &Fleet, figures: &Figures) -> Option<String> {
    let of_groups = fleet.groups.iter().find_map(|group| of_group(group, figures));
    of_groups.or_else(|| fleet.disruption.clone()).or_else(|| figures.fault.clone())
}

/// Returns a reason for which the figures of this group cannot be trusted.
pub(super) fn of_group(group: &Group, figures: &Figures) -> Option<String> {
    if figures.is_in_restore_mode {
        return Some("the cluster is in restore mode".to_owned());
    }
    for server in &group.servers {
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
            let running = group.running().count();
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

pub(super) fn knows_the_fleet(fleet: &Fleet, figures: &Figures) -> bool {
    let mut ids = fleet.groups.iter().flat_map(Group::running).filter_map(|server| server.bookie.as_ref());
    ids.any(|id| figures.bookies.contains_key(id))
}
