//! Counts the load on the simulated metadata store.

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

/// The load in each second since the start.
#[derive(Default)]
pub(crate) struct Traffic(Vec<Load>);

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
    pub(crate) fn since(&mut self, first: u64) -> &[Load] {
        self.0.resize(now().as_secs() as usize + 1, Load::default());
        &self.0[first as usize..self.0.len() - 1]
    }

    fn current(&mut self, bytes: usize) -> &mut Load {
        self.0.resize(now().as_secs() as usize + 1, Load::default());
        let load = self.0.last_mut().expect("the current second has been added");
        load.bytes += (OVERHEAD_BYTES + bytes) as u64;
        load
    }
}

/// Returns the size of a record in a response or a watch event.
pub(super) fn record_bytes(key: &str, value: Option<&Value>) -> usize {
    OVERHEAD_BYTES + key.len() + value.map_or(0, |value| value.bytes.len())
}
