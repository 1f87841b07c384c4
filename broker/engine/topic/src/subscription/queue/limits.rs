//! Keeps what a queue's limits mean for the time in which no queue is attached, and for the messages that are older than a
//! limit. It also lets the topic's own limits remove messages through the queue's exits.

use magnetar_broker_log::managed_ledger::MarkDelete;
use magnetar_proto_base::ids::Position;

use super::Exit;
use crate::state::TopicState;
use crate::subscription::mode::Mode;
use crate::subscription::state::Subscription;

/// The time to live of a queue without one.
const NO_TTL_MS: u64 = u64::MAX;

/// Maximum number of earlier times to live that a queue remembers. Beyond it, the oldest messages share the longer one.
const EARLIER_MAX: usize = 32;

/// The time to live under which a range of a queue's messages was stored. They live at least that long, as in RabbitMQ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::subscription) struct EarlierTtl {
    pub(in crate::subscription) through: Position,
    pub(in crate::subscription) ms: u64,
}

/// The time to live of the last queue that has used a subscription.
#[derive(Debug)]
pub(in crate::subscription) struct QueueTtl {
    /// It is unknown if an earlier release has written the cursor last.
    pub(in crate::subscription) ms: Option<u64>,
    /// The ranges in the order of the log. Each begins after the previous one.
    pub(in crate::subscription) earlier: Vec<EarlierTtl>,
}

impl QueueTtl {
    /// Sets the time to live of the entries after `last`. Returns whether it has changed.
    fn set(&mut self, ms: u64, last: Option<Position>, acknowledged: MarkDelete) -> bool {
        let former_ms = self.ms.replace(ms);
        if former_ms == Some(ms) {
            return false;
        }
        if let Some((ms, through)) = former_ms.zip(last)
            && self.earlier.last().is_none_or(|range| range.through < through)
        {
            self.earlier.push(EarlierTtl { through, ms });
        }
        self.earlier.retain(|range| !acknowledged.covers(range.through));
        if self.earlier.len() > EARLIER_MAX {
            let oldest = self.earlier.remove(0);
            self.earlier[0].ms = self.earlier[0].ms.max(oldest.ms);
        }
        true
    }
}

impl Subscription {
    /// Saves the options of the attached queue that matter without it.
    pub(super) fn note_options(&mut self, state: &TopicState) {
        let options = &self.queue().options;
        let refuses_when_full = options.refuses_when_full();
        let has_dead_letters = options.is_always_attached && options.dead_letters.is_some();
        let ttl_ms = options.message_ttl_ms.unwrap_or(NO_TTL_MS);
        let mut is_changed = false;
        if let Some(history) = &mut self.history {
            is_changed = (history.refuses_when_full, history.has_dead_letters)
                != (refuses_when_full, has_dead_letters);
            history.refuses_when_full = refuses_when_full;
            history.has_dead_letters = has_dead_letters;
        }
        let has_new_ttl = self.queue_ttl.set(ttl_ms, state.log.last_confirmed(), self.cursor.mark_delete());
        let Some(durability) = &mut self.durability else { return };
        if has_new_ttl {
            // After a crash, the messages that were stored before this write would keep the former time to live.
            durability.changed_now(state.now());
        } else if is_changed {
            durability.changed(None, state.now());
        }
    }

    /// Returns the queue's time to live for the entry at this position.
    pub(super) fn queue_ttl_ms(&self, position: Position) -> Option<u64> {
        let ttl_ms = self.queue().options.message_ttl_ms?;
        let earlier = self.queue_ttl.earlier.iter().find(|earlier| position <= earlier.through);
        Some(ttl_ms.max(earlier.map_or(0, |earlier| earlier.ms))).filter(|ms| *ms != NO_TTL_MS)
    }

    /// Has the queue remove the entries up to `last`, if it makes dead letters of them. Returns false if the caller must
    /// remove them itself.
    pub(in crate::subscription) fn remove_through_queue(
        &mut self,
        last: Position,
        exit: Exit,
        now_ms: u64,
    ) -> bool {
        let Some(history) = self.history.as_mut().filter(|history| history.has_dead_letters) else {
            return false;
        };
        if history.overdue.is_none_or(|(through, _)| through < last) {
            history.overdue = Some((last, exit));
            self.due = true;
            if let Mode::Queue(queue) = &mut self.mode {
                queue.note_expiry_aside(Some(now_ms));
            }
        }
        true
    }

    /// Returns the reason if one of the topic's limits has removed the entry at this position.
    pub(super) fn overdue_exit(&self, position: Position) -> Option<Exit> {
        let (through, exit) = self.history.as_ref()?.overdue?;
        (position <= through).then_some(exit)
    }
}
