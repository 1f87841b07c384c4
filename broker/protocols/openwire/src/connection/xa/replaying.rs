//! Detects a branch whose acknowledgements a failover may have lost.

use std::time::Duration;

use magnetar_proto_openwire::commands::{Head, MessageAck};

use crate::connection::Connection;

/// Time after a failover in which a client replays its branches, and the number of commands that are noted meanwhile.
const REPLAY_TIME: Duration = Duration::from_secs(10);
const REPLAYED_MAX: usize = 16_384;

/// Number of branches that are rolled back for one restored consumer. They may belong to other sessions, which must not fail
/// for as long as that consumer is idle.
const ROLLBACKS_MAX: u32 = 3;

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

    /// Notes the consumers at the first command about a branch. A failover client restores its consumers before that.
    pub(super) fn note_restored_consumers(&mut self) {
        if self.client.returned_at.is_some() {
            self.branches.unproven = self.consumers.keys().map(|number| (*number, ROLLBACKS_MAX)).collect();
        }
    }

    /// Notes that a consumer has ended or rolled back a transaction, after which it withholds no acknowledgement.
    pub(in crate::connection) fn note_acknowledgement(&mut self, consumer: u64, ack: &MessageAck) {
        if matches!(ack.kind, MessageAck::STANDARD | MessageAck::INDIVIDUAL | MessageAck::REDELIVERED) {
            self.branches.unproven.remove(&consumer);
        }
    }

    /// Returns whether a branch without acknowledgements may have received messages, and counts its rollback if so.
    ///
    /// After a failover, Java's client ends a consumer's first branch without its acknowledgements unless the application has
    /// received all messages that were prefetched before. It reports that only as a failure of `end`, which Atomikos ignores.
    pub(super) fn suspect_withheld_acknowledgements(&mut self) -> bool {
        let consumers = &mut self.consumers;
        let mut is_suspected = false;
        self.branches.unproven.retain(|number, rollbacks| {
            let Some(consumer) = consumers.get_mut(number) else { return false };
            if consumer.window.iter_mut().next().is_some() {
                is_suspected = true;
                *rollbacks -= 1;
            }
            *rollbacks > 0
        });
        is_suspected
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
