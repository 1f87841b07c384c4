//! Manages the rate limits that the topics of several namespaces share through a resource group.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use parking_lot::Mutex;

use super::throttle::SharedThrottle;
use crate::policies::ResourceGroup;

/// The rate limiters of the resource groups that this broker's loaded topics belong to.
#[derive(Default)]
pub struct ResourceGroups(Mutex<HashMap<String, Group>>);

/// The publish and dispatch rate limiters that the topics of one resource group share.
#[derive(Clone)]
pub struct Group {
    pub publishing: SharedThrottle,
    pub delivering: SharedThrottle,
}

impl Group {
    /// Returns the shared rate limiters of a group, after creating them or updating them to the group's
    /// current rates.
    pub fn join(all: &ResourceGroups, group: &ResourceGroup) -> Group {
        let mut groups = all.0.lock();
        // Drop the groups that no loaded topic uses.
        groups.retain(|name, held| *name == group.name || held.publishing.is_held());
        let held = groups.entry(group.name.clone()).or_insert_with_key(|name| Group {
            publishing: SharedThrottle::named(name),
            delivering: SharedThrottle::named(name),
        });
        held.publishing.set(group.publish);
        held.delivering.set(group.dispatch);
        held.clone()
    }
}

impl ResourceGroups {
    /// Returns the fraction of each group's publish and dispatch rate that was used since the previous call.
    pub fn used(&self, now: Duration) -> BTreeMap<String, [f64; 2]> {
        let groups = self.0.lock();
        let used = |group: &Group| [group.publishing.used(now), group.delivering.used(now)];
        groups.iter().map(|(name, group)| (name.clone(), used(group))).collect()
    }

    /// Sets this broker's fraction of each group's publish and dispatch rate. Other brokers get the rest.
    pub fn set_parts(&self, parts: &BTreeMap<String, [f64; 2]>, now: Duration) {
        let groups = self.0.lock();
        for (name, [publishing, delivering]) in parts {
            if let Some(group) = groups.get(name) {
                group.publishing.set_part(*publishing, now);
                group.delivering.set_part(*delivering, now);
            }
        }
    }
}
