//! Rates that the topics of several namespaces share.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use parking_lot::Mutex;

use super::throttle::Shared;
use crate::policies::ResourceGroup;

/// The groups that topics in memory belong to.
#[derive(Default)]
pub struct ResourceGroups(Mutex<HashMap<String, Group>>);

/// What the topics of a group share.
#[derive(Clone)]
pub(crate) struct Group {
    pub(crate) publishing: Shared,
    pub(crate) delivering: Shared,
}

impl ResourceGroups {
    /// Holds the topics of this group to its rates from now on.
    pub(crate) fn join(&self, group: &ResourceGroup) -> Group {
        let mut groups = self.0.lock();
        // Those that no topic belongs to any more.
        groups.retain(|name, held| *name == group.name || held.publishing.is_held());
        let held = groups.entry(group.name.clone()).or_insert_with_key(|name| Group {
            publishing: Shared::named(name),
            delivering: Shared::named(name),
        });
        held.publishing.set(group.publish);
        held.delivering.set(group.dispatch);
        held.clone()
    }

    /// Which part of each group's rates, of publishing and of delivery, was used since this was asked last.
    pub fn used(&self, now: Duration) -> BTreeMap<String, [f64; 2]> {
        let groups = self.0.lock();
        let used = |group: &Group| [group.publishing.used(now), group.delivering.used(now)];
        groups.iter().map(|(name, group)| (name.clone(), used(group))).collect()
    }

    /// Other brokers have the rest of these rates.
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
