//! Delivers to a share group the messages that only the compacted ledger still has.
//!
//! The cursor cannot tell which positions of that ledger hold an entry. The queue therefore remembers the entries that it
//! has passed, and moves the cursor to the last one that is acknowledged together with all before it.

use magnetar_broker_log::cursor::AckOutcome;
use magnetar_broker_message::Entry;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use crate::compaction::surviving_messages;
use crate::delivery::{ReadAhead, Source, after};
use crate::subscription::Context;
use crate::subscription::dispatching::Outcome;
use crate::subscription::mode::Mode;
use crate::subscription::state::Subscription;

/// Number of remembered entries from which the acknowledged ones are dropped whenever their memory is used up.
const PASSED_ENTRIES_MIN: usize = 1_024;

impl Subscription {
    /// Returns the source of the entries before the log, if the subscription is a queue that reads them.
    pub(in crate::subscription) fn compacted_part<'a>(&self, cx: &Context<'a>) -> Option<Source<'a>> {
        if !self.read_compacted || self.mode.is_plain() {
            return None;
        }
        let compacted = cx.compacted.as_ref()?;
        let first = cx.ledgers().next_after(cx.ledgers().earliest());
        let before_log = match first.entry_id.prev() {
            Some(entry_id) => Position { entry_id, ..first },
            None => Position::new(LedgerId(first.ledger_id.0.checked_sub(1)?), EntryId(u32::MAX.into())),
        };
        Some(Source { up_to: compacted.up_to.min(before_log), ..*compacted })
    }

    /// Offers the next entry of the compacted ledger. Returns false if no progress is possible now.
    pub(in crate::subscription) fn offer_compacted(&mut self, source: &Source<'_>, cx: &Context<'_>) -> bool {
        match self.reads.ahead(self.read_position, source) {
            ReadAhead::Wait => return false,
            ReadAhead::NothingUpTo(last) => self.read_position = after(last),
            ReadAhead::Entry(entry) => {
                if self.dispatch_entry(&entry, cx) == Outcome::Refused {
                    return false;
                }
                self.note_passed(entry.position);
                self.read_position = after(entry.position);
            }
        }
        true
    }

    /// Acknowledges the messages that compaction has removed from a batch. Returns true if no other message of it is left.
    pub(super) fn skip_compacted_parts(&mut self, entry: &Entry, cx: &Context<'_>) -> bool {
        let Some(surviving) = surviving_messages(&entry.bytes) else { return false };
        let position = entry.position;
        if self.cursor.ack_batch(position, &surviving, entry.summary.num_messages, cx.ledgers())
            != AckOutcome::Entry
        {
            return false;
        }
        self.forget_entry(position, cx);
        self.note_change(cx);
        true
    }

    /// Remembers an entry that the read position passes, if the queue reads the compacted ledger.
    pub(in crate::subscription) fn note_passed(&mut self, position: Position) {
        let Some(queue) = self.mode.queue_mut().filter(|_| self.read_compacted) else { return };
        if queue.passed.len() >= PASSED_ENTRIES_MIN && queue.passed.len() == queue.passed.capacity() {
            queue.passed.retain(|passed| !self.cursor.is_acked(*passed));
            queue.passed.reserve(queue.passed.len());
        }
        queue.passed.push_back(position);
    }

    /// Moves the cursor over the acknowledged entries at the front, and over the gaps between them.
    pub(super) fn close_gaps(&mut self, cx: &Context<'_>) {
        let Mode::Queue(queue) = &mut self.mode else { return };
        let mut last = None;
        while let Some(position) = queue.passed.pop_front_if(|first| self.cursor.is_acked(*first)) {
            last = Some(position);
        }
        if let Some(last) = last.filter(|last| !self.cursor.mark_delete().covers(*last)) {
            self.skip_through(last, cx.ledgers());
            self.note_change(cx);
        }
    }
}
