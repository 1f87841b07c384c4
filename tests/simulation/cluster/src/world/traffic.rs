//! Counts the load on the simulated metadata store.

use std::collections::BTreeMap;

use magnetar_common::metadata::Value;

use super::now;

/// The bytes that etcd's framing, header and revisions add to a response or a record, approximately.
const OVERHEAD_BYTES: usize = 40;

/// The load in one second.
#[derive(Clone, Copy, Default)]
pub(crate) struct Load {
    /// Reads and renewals of leases.
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) watch_events: u64,
    /// The bytes that the store has sent.
    pub(crate) bytes: u64,
}

/// The load in each second that had any. A run may skip days.
#[derive(Default)]
pub(crate) struct Traffic(BTreeMap<u64, Load>);

impl Traffic {
    pub(super) fn add_read(&mut self, bytes: usize) {
        self.current(bytes).reads += 1;
    }

    pub(super) fn add_write(&mut self) {
        self.current(0).writes += 1;
    }

    pub(super) fn add_watch_event(&mut self, bytes: usize) {
        self.current(bytes).watch_events += 1;
    }

    /// Returns the load in each second from `first` to the last complete one.
    pub(crate) fn since(&self, first: u64) -> Vec<Load> {
        (first..now().as_secs()).map(|second| self.0.get(&second).copied().unwrap_or_default()).collect()
    }

    fn current(&mut self, bytes: usize) -> &mut Load {
        let load = self.0.entry(now().as_secs()).or_default();
        load.bytes += (OVERHEAD_BYTES + bytes) as u64;
        load
    }
}

/// Returns the size of a record in a response or a watch event.
pub(super) fn record_bytes(key: &str, value: Option<&Value>) -> usize {
    OVERHEAD_BYTES + key.len() + value.map_or(0, |value| value.bytes.len())
}
