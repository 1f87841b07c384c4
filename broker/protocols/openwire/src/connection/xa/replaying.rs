//! Detects a branch whose acknowledgements a failover may have lost.

use std::time::Duration;

use magnetar_proto_openwire::commands::Head;

use crate::connection::Connection;

/// Time after a failover in which a client replays its branches, and the number of commands that are noted meanwhile.
const REPLAY_TIME: Duration = Duration::from_secs(10);
const REPLAYED_MAX: usize = 16_384;

impl Connection<'_> {
    fn is_replaying(&self) -> bool {
        self.client.returned_at.is_some_and(|at| self.broker.service.clock.now() < at + REPLAY_TIME)
    }

    pub(in crate::connection) fn note_command(&mut self, head: Head) {
        if !self.is_replaying() {
            self.branches.replayed.clear();
        } else if self.branches.replayed.len() < REPLAYED_MAX {
            self.branches.replayed.insert(head.id);
        }
    }

    /// Returns whether acknowledgements may be among the commands that a failover has lost. The client numbers its commands,
    /// and replays a branch without its acknowledgements.
    pub(super) fn may_lack_acknowledgements(&self, first: i32, last: i32) -> bool {
        let replayed = &self.branches.replayed;
        let is_noted = first < last && !replayed.is_empty() && replayed.len() < REPLAYED_MAX;
        is_noted
            && !self.consumers.is_empty()
            && replayed.contains(&first)
            && replayed.range(first..last).count() < last.abs_diff(first) as usize
    }
}
