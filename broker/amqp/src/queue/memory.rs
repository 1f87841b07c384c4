//! Decides how many messages a queue may hold, given its tenant's memory.
//!
//! Half of the tenant's share is for any queue, and a further quarter for queues that clients are waiting for. Each queue
//! may always hold a little, so that it goes on working. An unused queue gives back what it has read ahead.

use std::time::Duration;

use magnetar_broker_topic::accounts::Purpose;

use super::log::Reader;
use super::messages::Amount;
use super::requests::OpenRequest;
use super::task::Task;

/// Number of ready messages that a queue keeps in memory without consumers, and with them.
const IDLE_WINDOW: Amount = Amount { messages: 8, bytes: 64 << 10 };
const BUSY_WINDOW: Amount = Amount { messages: 512, bytes: 2 << 20 };
/// The window of a queue with priorities or a length limit. A topic lets one consumer hold 50,000 messages.
const DEEP_WINDOW: Amount = Amount { messages: 40_000, bytes: 32 << 20 };

/// The memory that a queue may hold although its tenant's is scarce, and although it is exhausted.
const SCARCE_BYTES: usize = 64 << 10;
const EXHAUSTED_BYTES: usize = 16 << 10;

/// Time without a use after which a queue gives back its memory if that is scarce.
const UNUSED_TIME: Duration = Duration::from_secs(2);
/// Interval at which an unused queue checks whether it must do so.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Task {
    fn is_awaited(&self) -> bool {
        self.messages.consumers() > 0 || !self.requests.is_empty()
    }

    /// Returns whether the queue must take no further message into its memory.
    pub(super) fn is_out_of_memory(&self) -> bool {
        let held_bytes = self.held_bytes();
        if held_bytes <= EXHAUSTED_BYTES || !self.charge.is_scarce() {
            return false;
        }
        if self.charge.is_exhausted() {
            return true;
        }
        let share = self.amqp.service.accounts.share(Purpose::Queues);
        let has_reserve = self.is_awaited() && self.charge.account().held(Purpose::Queues) < share / 4 * 3;
        held_bytes > SCARCE_BYTES && !has_reserve
    }

    /// Returns whether a queue in memory has room for a message of this cost.
    pub(super) fn has_room_for(&self, bytes: usize) -> bool {
        self.held_bytes() + bytes <= EXHAUSTED_BYTES
            || !(self.is_out_of_memory() || self.charge.is_exhausted())
    }

    /// Returns the number of further messages that the queue should read from its topic now.
    pub(super) fn wanted(&self) -> u64 {
        let settings = &self.queue.settings;
        let is_busy = self.messages.consumers() > 0 || self.requests.iter().any(OpenRequest::is_purging);
        let window = if settings.priority_max > 0 || settings.has_length_limit() {
            DEEP_WINDOW
        } else if !is_busy {
            IDLE_WINDOW
        } else if self.charge.is_scarce() {
            Amount { bytes: SCARCE_BYTES as u64, ..BUSY_WINDOW }
        } else {
            BUSY_WINDOW
        };
        let ready = self.messages.ready();
        if self.is_out_of_memory() || self.has_too_many_dead_letters() || ready.bytes >= window.bytes {
            0
        } else {
            window.messages.saturating_sub(ready.messages)
        }
    }

    /// Works like [`Self::wanted`], but a queue that nobody waits for reads nothing ahead while memory is scarce.
    pub(super) fn readable(&self) -> u64 {
        let is_needed = self.is_awaited() || self.queue.settings.needs_attention();
        if is_needed || !self.charge.is_scarce() { self.wanted() } else { 0 }
    }

    /// Returns the queue's reader if closing the queue would only drop what it has read ahead.
    fn unused_reader(&self) -> Option<&Reader> {
        let log = self.log.as_ref().filter(|log| log.writer.is_empty() && self.acknowledging.is_empty())?;
        let is_used = self.consumers() > 0 || !self.requests.is_empty() || self.messages.unacknowledged() > 0;
        log.reader
            .as_ref()
            .filter(|_| !is_used && self.delete_at.is_none() && !self.queue.settings.needs_attention())
    }

    /// Returns whether the queue must close, because others need the memory of its messages. They stay in its topic.
    pub(super) fn must_give_back(&self) -> bool {
        self.charge.is_scarce()
            && self
                .unused_reader()
                .is_some_and(|reader| self.held_bytes() + reader.buffered_bytes() > SCARCE_BYTES)
            && self.amqp.service.clock.now() >= self.used_at + UNUSED_TIME
    }

    /// Returns the time at which [`Self::must_give_back`] should be asked again.
    pub(super) fn memory_check_at(&self) -> Option<Duration> {
        // Entries arrive without waking the queue while it wants none.
        let may_hold_much = || self.held_bytes() > SCARCE_BYTES || self.readable() == 0;
        (self.messages.consumers() == 0 && may_hold_much() && self.unused_reader().is_some())
            .then(|| self.amqp.service.clock.now() + CHECK_INTERVAL)
    }
}
