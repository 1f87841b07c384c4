//! Tracks a connection's long-lived requests, which receive repeated updates under ids that the client
//! chooses.
//!
//! Topic watchers, layout sessions and group memberships each have their own table.

use std::collections::HashMap;

use magnetar_common::shutdown::Signal;
use parking_lot::{Mutex, MutexGuard};

/// A connection's open long-lived requests of one kind, by id. Each has a signal that stops it.
pub(crate) struct OpenRequests {
    max: usize,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// Whether the connection has closed. New requests are then stopped immediately.
    ended: bool,
    open: HashMap<u64, Signal>,
}

impl OpenRequests {
    pub(crate) fn new(max: usize) -> Self {
        OpenRequests { max, table: Mutex::default() }
    }

    /// Registers a request and returns its stop signal, or `None` if too many are open. A request with the
    /// same id is stopped and replaced, because the client retries when it gets no response.
    pub(crate) fn begin(&self, id: u64) -> Option<Signal> {
        let mut table = self.table();
        if table.open.len() >= self.max && !table.open.contains_key(&id) {
            return None;
        }
        let stop = Signal::new();
        if table.ended {
            stop.trigger();
        } else if let Some(before) = table.open.insert(id, stop.clone()) {
            before.trigger();
        }
        Some(stop)
    }

    /// Stops and removes a request that the client has closed.
    pub(crate) fn stop(&self, id: u64) {
        let mut table = self.table();
        if let Some(stop) = table.open.remove(&id) {
            stop.trigger();
        }
    }

    /// Removes a request that ended by itself. `stop` is the signal from [`Self::begin`]; if it has fired,
    /// the id may already belong to a newer request and is left alone.
    pub(crate) fn done(&self, id: u64, stop: &Signal) {
        let mut table = self.table();
        if !stop.is_triggered() {
            table.open.remove(&id);
        }
    }

    /// Stops all requests because the connection has closed.
    pub(crate) fn end(&self) {
        let mut table = self.table();
        table.ended = true;
        for (_, stop) in table.open.drain() {
            stop.trigger();
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reusing_an_id_stops_the_previous_request() {
        let requests = OpenRequests::new(1);
        let first = requests.begin(1).expect("the limit is not reached");
        let second = requests.begin(1).expect("the same id");
        assert!(first.is_triggered() && !second.is_triggered());
        requests.done(1, &first);
        assert!(requests.begin(2).is_none(), "the second request is still open");
        requests.done(1, &second);
        assert!(requests.begin(2).is_some());
    }

    #[test]
    fn all_requests_stop_when_the_connection_ends() {
        let requests = OpenRequests::new(9);
        let before = requests.begin(1).expect("the limit is not reached");
        requests.end();
        assert!(before.is_triggered());
        assert!(requests.begin(2).expect("the limit is not reached").is_triggered());
    }
}
