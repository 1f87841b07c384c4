//! Requests that are answered again and again: what a client has open on its connection under ids of its own choice.
//!
//! Watchers of topics, sessions for a topic's layout and memberships of groups are kept here, each kind by itself.

use std::collections::HashMap;

use magnetar_common::shutdown::Signal;
use parking_lot::{Mutex, MutexGuard};

/// One kind of them on one connection, by their ids; giving the signal ends one.
pub(crate) struct OpenRequests {
    max: usize,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// The connection is gone: nothing stands any more.
    ended: bool,
    open: HashMap<u64, Signal>,
}

impl OpenRequests {
    pub(crate) fn new(max: usize) -> Self {
        OpenRequests { max, table: Mutex::default() }
    }

    /// `None`: there are too many. An id that is in use is taken over: its client asks again because it got no answer.
    pub(crate) fn begin(&self, id: u64) -> Option<Signal> {
        let mut table = self.table();
        if table.open.len() >= self.max && !table.open.contains_key(&id) {
            return None;
        }
        let stop = Signal::new();
        if table.ended {
            stop.give();
        } else if let Some(before) = table.open.insert(id, stop.clone()) {
            before.give();
        }
        Some(stop)
    }

    /// The client closed it.
    pub(crate) fn stop(&self, id: u64) {
        let mut table = self.table();
        if let Some(stop) = table.open.remove(&id) {
            stop.give();
        }
    }

    /// It ended by itself; `stop` is what it began with. Its id may stand for another one by now.
    pub(crate) fn done(&self, id: u64, stop: &Signal) {
        let mut table = self.table();
        if !stop.is_given() {
            table.open.remove(&id);
        }
    }

    /// The connection is gone.
    pub(crate) fn end(&self) {
        let mut table = self.table();
        table.ended = true;
        table.open.drain().for_each(|(_, stop)| stop.give());
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_that_is_opened_again_ends_what_it_stood_for() {
        let requests = OpenRequests::new(1);
        let first = requests.begin(1).expect("room");
        let second = requests.begin(1).expect("the same id");
        assert!(first.is_given() && !second.is_given());
        requests.done(1, &first);
        assert!(requests.begin(2).is_none(), "the second still stands");
        requests.done(1, &second);
        assert!(requests.begin(2).is_some());
    }

    #[test]
    fn nothing_stands_after_the_end() {
        let requests = OpenRequests::new(9);
        let before = requests.begin(1).expect("room");
        requests.end();
        assert!(before.is_given());
        assert!(requests.begin(2).expect("room").is_given());
    }
}
