//! Keeps the messages for which a consumer has room in its prefetch, while its client is too busy to read them.
//!
//! RabbitMQ would have sent them already, so they neither expire nor count against a length limit.

use crate::dispatch::Amount;
use crate::subscription::Context;
use crate::subscription::state::Subscription;

/// Maximum number of messages that are reserved. RabbitMQ buffers about as many for a channel.
const RESERVED_MAX: u64 = 256;
/// Time by which a reserved message may outlive its time to live. It limits the effect of a client that never reads again.
pub(super) const OVERTIME_MS: u64 = 30_000;

/// The next messages of a queue, which count as delivered.
#[derive(Clone, Copy)]
pub(super) struct Reservation {
    messages: u64,
    since_ms: u64,
}

impl Reservation {
    /// Returns when a reserved message expires. One that had expired before the reservation gains no time.
    pub(super) fn extend(self, expires_ms: u64) -> u64 {
        if expires_ms > self.since_ms { expires_ms.saturating_add(OVERTIME_MS) } else { expires_ms }
    }

    /// Returns the part of the ready messages that is not reserved, assuming that all have the same size.
    pub(super) fn rest_of(self, ready: Amount) -> Amount {
        let messages = ready.messages.saturating_sub(self.messages);
        Amount { messages, bytes: ready.bytes / ready.messages.max(1) * messages }
    }

    pub(super) fn after_delivery(self) -> Option<Reservation> {
        (self.messages > 1).then_some(Reservation { messages: self.messages - 1, ..self })
    }
}

impl Subscription {
    /// Returns how many more messages the consumers that are served may hold.
    pub(super) fn room_in_prefetches(&self) -> u64 {
        let queue = self.queue();
        // A consumer with room may not want the first message.
        if queue.sorting.is_some() {
            return 0;
        }
        let members = &self.dispatcher.pool().members;
        let mut room = 0;
        for (id, prefetch) in &queue.prefetches {
            if queue.active.is_none_or(|active| active == *id)
                && let Some(member) = members.get(*id)
            {
                room += u64::from(prefetch.saturating_sub(member.unacked));
            }
        }
        room
    }

    /// Begins, shrinks or ends the reservation, when no consumer can take the first message now.
    pub(super) fn review_reservation(&mut self, cx: &Context<'_>) {
        let room = if self.may_lend(cx) { self.room_in_prefetches() } else { 0 };
        let queue = self.queue_mut();
        let known = queue.reservation.unwrap_or(Reservation { messages: RESERVED_MAX, since_ms: cx.now_ms });
        queue.reservation = (room > 0).then_some(Reservation { messages: known.messages.min(room), ..known });
    }
}
