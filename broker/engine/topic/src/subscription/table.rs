//! Stores a topic's subscriptions by name. A subscription that cannot receive anything is parked, so that it
//! adds no cost to a publish.

use std::collections::BTreeMap;

use super::state::Subscription;
use super::{Context, MarkDelete, Name, Position};

/// Subscriptions by name. They are boxed because the nodes of a B-tree map are about half empty.
type ByName = BTreeMap<Name, Box<Subscription>>;

/// The active and parked subscriptions of a topic. Invariant: neither a timer nor a new entry affects a
/// parked subscription. Every mutable access unparks it.
#[derive(Default)]
pub(super) struct Table {
    active: ByName,
    parked: ByName,
    /// Cached positions of the slowest parked subscriptions. `None` after the parked set has changed.
    slowest_parked: Option<Slowest>,
}

/// The lowest positions among the subscriptions that have consumers.
#[derive(Clone, Copy, Default)]
pub(super) struct Slowest {
    pub(super) mark_delete: Option<MarkDelete>,
    /// The lowest read position among the Exclusive and Failover subscriptions, which are the ones that
    /// receive runs.
    pub(super) streamed: Option<Position>,
}

impl Slowest {
    fn with(self, subscriptions: &ByName) -> Self {
        let present = || subscriptions.values().filter(|s| !s.consumers.is_empty());
        Slowest {
            mark_delete: present().map(|s| s.cursor.mark_delete()).chain(self.mark_delete).min(),
            streamed: present()
                .filter(|s| s.kind.is_single())
                .map(|s| s.read_position)
                .chain(self.streamed)
                .min(),
        }
    }
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.active.len() + self.parked.len()
    }

    pub(super) fn get(&self, name: &str) -> Option<&Subscription> {
        self.active.get(name).or_else(|| self.parked.get(name)).map(Box::as_ref)
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut Subscription> {
        self.unpark(name);
        self.active.get_mut(name).map(Box::as_mut)
    }

    pub(super) fn insert(&mut self, subscription: Subscription) {
        self.unpark(&subscription.name);
        self.active.insert(subscription.name.clone(), Box::new(subscription));
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.unpark(name);
        self.active.remove(name);
    }

    /// Iterates over all subscriptions, in no particular order.
    pub(super) fn values(&self) -> impl Iterator<Item = &Subscription> + Clone {
        self.active.values().chain(self.parked.values()).map(Box::as_ref)
    }

    /// Unparks all subscriptions and iterates over them in name order.
    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Subscription> {
        self.active.append(&mut self.parked);
        self.slowest_parked = None;
        self.active_mut()
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = Box<Subscription>> {
        self.active.into_values().chain(self.parked.into_values())
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &Subscription> {
        self.active.values().map(Box::as_ref)
    }

    /// Iterates over the active subscriptions in name order.
    pub(super) fn active_mut(&mut self) -> impl Iterator<Item = &mut Subscription> {
        self.active.values_mut().map(Box::as_mut)
    }

    pub(super) fn retain_active(&mut self, stays: impl Fn(&Subscription) -> bool) {
        self.active.retain(|_, subscription| stays(subscription));
    }

    /// Parks the subscriptions that dispatch has just found blocked, unless they have a pending deadline.
    pub(super) fn park_blocked(&mut self, cx: &Context<'_>) {
        let parks = |_: &Name, s: &mut Box<Subscription>| {
            std::mem::take(&mut s.is_blocked) && !s.due && s.deadline(cx.now, cx.now_ms).is_none()
        };
        for (name, subscription) in self.active.extract_if(.., parks) {
            self.parked.insert(name, subscription);
            self.slowest_parked = None;
        }
    }

    pub(super) fn slowest(&mut self) -> Slowest {
        self.slowest_parked.get_or_insert_with(|| Slowest::default().with(&self.parked)).with(&self.active)
    }

    fn unpark(&mut self, name: &str) {
        if let Some((name, subscription)) = self.parked.remove_entry(name) {
            self.active.insert(name, subscription);
            self.slowest_parked = None;
        }
    }
}
