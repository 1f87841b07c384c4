//! Tracks the bundles that this broker holds. The table is consulted before every topic load, so it never
//! waits.
//!
//! This module must never access the metadata store. Code that changes an ownership record also updates the
//! table, while it holds the bundle's lock.

use std::collections::{BTreeMap, HashMap};

use magnetar_common::bundles::BundleRange;
use magnetar_common::topic_name::NamespaceName;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

/// A bundle of a namespace.
pub(super) type Bundle = (NamespaceName, BundleRange);

/// The state of a bundle that this broker holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The bundle's topics are loaded on demand.
    Serving,
    /// The bundle's topics are being closed, and no further topic is loaded.
    Releasing,
}

/// The held bundles of one namespace, by their lowest hash.
type Ranges = BTreeMap<u32, (BundleRange, State)>;

/// The bundles that this broker holds. The ranges of one namespace never overlap.
pub(super) struct Table {
    held: Mutex<HashMap<NamespaceName, Ranges>>,
    changes: watch::Sender<u64>,
}

impl Default for Table {
    fn default() -> Self {
        Self { held: Mutex::default(), changes: watch::Sender::new(0) }
    }
}

impl Table {
    /// Returns the state of the bundle that contains the hash, if this broker holds it.
    pub(super) fn find(&self, namespace: &NamespaceName, hash: u32) -> Option<State> {
        let held = self.held();
        let (_, (range, state)) = held.get(namespace)?.range(..=hash).next_back()?;
        range.contains(hash).then_some(*state)
    }

    /// Returns the range of the bundle that contains the hash, if this broker holds it.
    pub(super) fn range(&self, namespace: &NamespaceName, hash: u32) -> Option<BundleRange> {
        let held = self.held();
        let (_, (range, _)) = held.get(namespace)?.range(..=hash).next_back()?;
        range.contains(hash).then_some(*range)
    }

    pub(super) fn state(&self, (namespace, range): &Bundle) -> Option<State> {
        let held = self.held();
        let (found, state) = held.get(namespace)?.get(&range.low())?;
        (found == range).then_some(*state)
    }

    /// Returns all held bundles, sorted.
    pub(super) fn all(&self) -> Vec<Bundle> {
        let held = self.held();
        let of = |(namespace, ranges): (&NamespaceName, &Ranges)| {
            ranges.values().map(|(range, _)| (namespace.clone(), *range)).collect::<Vec<_>>()
        };
        let mut all: Vec<Bundle> = held.iter().flat_map(of).collect();
        all.sort();
        all
    }

    pub(super) fn serve(&self, (namespace, range): &Bundle) {
        let mut held = self.held();
        held.entry(namespace.clone()).or_default().insert(range.low(), (*range, State::Serving));
        self.changed();
    }

    /// Marks a bundle as being released. Returns false if it is not held or is already being released.
    pub(super) fn begin_release(&self, (namespace, range): &Bundle) -> bool {
        let mut held = self.held();
        let found = held.get_mut(namespace).and_then(|ranges| ranges.get_mut(&range.low()));
        match found {
            Some((found, state @ State::Serving)) if found == range => {
                *state = State::Releasing;
                self.changed();
                true
            }
            _ => false,
        }
    }

    pub(super) fn remove(&self, (namespace, range): &Bundle) {
        let mut held = self.held();
        if let Some(ranges) = held.get_mut(namespace)
            && ranges.get(&range.low()).is_some_and(|(found, _)| found == range)
        {
            ranges.remove(&range.low());
            if ranges.is_empty() {
                held.remove(namespace);
            }
        }
        self.changed();
    }

    /// Atomically replaces a bundle with its parts, so that no hash is unserved in between.
    pub(super) fn split(&self, (namespace, whole): &Bundle, parts: &[BundleRange]) {
        let mut held = self.held();
        let ranges = held.entry(namespace.clone()).or_default();
        ranges.remove(&whole.low());
        ranges.extend(parts.iter().map(|part| (part.low(), (*part, State::Serving))));
        self.changed();
    }

    /// Returns a receiver that is notified of every later change to the table.
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    fn held(&self) -> MutexGuard<'_, HashMap<NamespaceName, Ranges>> {
        self.held.lock()
    }
}

#[cfg(test)]
mod tests {
    use magnetar_common::bundles::Bundles;

    use super::*;

    #[test]
    fn a_namespace_is_forgotten_with_its_last_bundle() {
        let namespace: NamespaceName = "a/b".parse().expect("a name");
        let bundles: Vec<Bundle> = Bundles::even(2).all().map(|range| (namespace.clone(), range)).collect();
        let table = Table::default();
        for bundle in &bundles {
            table.serve(bundle);
        }
        table.remove(&bundles[0]);
        assert_eq!(table.state(&bundles[1]), Some(State::Serving));
        table.remove(&bundles[1]);
        assert!(table.held().is_empty());
    }
}
