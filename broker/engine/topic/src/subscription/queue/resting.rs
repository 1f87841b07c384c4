//! Spares a queue without consumers from examining its first message again for each new one. That message may have to be
//! read from the bookies every time, because such a queue gives up what it has read when memory is scarce.

use crate::subscription::Context;
use crate::subscription::state::Subscription;

impl Subscription {
    /// Returns whether the entry at the read position is known to stay, because nothing can take or remove it now. The
    /// queue then counts it as seen.
    pub(in crate::subscription) fn keeps_known_head(&mut self, cx: &Context<'_>) -> bool {
        let Some(queue) = self.mode.queue() else { return false };
        let Some(head) = queue.lasting_head.filter(|_| self.consumers.is_empty()) else { return false };
        let has_requests = !(queue.pulls.is_empty() && queue.watchers.is_empty() && queue.waiting.is_empty());
        let is_plain = queue.ranking.is_none() && queue.sorting.is_none() && !self.read_compacted;
        let may_expire = queue.options.message_ttl_ms.is_some()
            || cx.topic.policies.message_ttl.is_some()
            || self.overdue_exit(head).is_some();
        if has_requests || !is_plain || may_expire || queue.reservation.is_some() {
            return false;
        }
        let is_untouched = head == cx.ledgers().valid_from(self.read_position)
            && !self.cursor.is_acked(head)
            && !self.is_taken(head.into())
            && self.dispatcher.attempts().returns_of(head.into()).is_new();
        if !is_untouched {
            return false;
        }
        let queue = self.queue_mut();
        queue.has_seen_head = true;
        if cx.now_ms >= queue.succession.consumers_expected_until_ms {
            queue.unserved_ms = cx.now_ms;
        }
        true
    }
}
