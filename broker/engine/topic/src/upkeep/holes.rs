//! Deletes the ledgers that nobody needs behind an entry that is still held or unread. Without this, one message that
//! is unread or due next year would keep all later traffic on disk.

use magnetar_broker_log::managed_ledger::{LedgerList, LogHoles};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::{TopicParts, Upkeep};
use crate::retention::Decision;

#[derive(Default)]
pub(super) struct Holes {
    /// Whether the cursors may still have acknowledgements in deleted ledgers.
    are_in_cursors: bool,
}

impl TopicParts<'_> {
    /// Returns the ledgers behind the oldest one that all subscriptions have consumed and that no retention keeps.
    pub(super) fn hole_candidates(&self, decision: &Decision) -> Vec<LedgerId> {
        let Ok(ml) = self.state.log.stored() else { return Vec::new() };
        // A compacted ledger still has entries of the deleted ones, which a cursor could not acknowledge.
        if decision.is_compacted {
            return Vec::new();
        }
        let list = ml.ledgers();
        let mut consumed = decision.consumed_behind_unread(list);
        consumed.extend(self.subscriptions.consumed_ledgers(list));
        ml.releasable(&consumed, decision.consumed_retention)
    }
}

fn last_of(list: &LedgerList, id: LedgerId) -> Position {
    Position::new(id, EntryId(list.confirmed_count(id).saturating_sub(1)))
}

impl Upkeep {
    /// Returns the ledgers that may be deleted from the middle of the log now.
    pub(super) fn consumed_ledgers(&mut self, parts: &TopicParts<'_>, decision: &Decision) -> Vec<LedgerId> {
        let list = parts.state.log.ledgers();
        let mut consumed = parts.hole_candidates(decision);
        if consumed.is_empty() || self.waits_for_readers(parts.state) {
            return Vec::new();
        }
        let newest = list.last_confirmed().map(|last| last.ledger_id).filter(|_| !self.is_read_by_all(parts));
        let first_needed = decision.needed_by(|kind| !kind.has_backlog_in_cursor());
        let first_needed = first_needed.map(|mark| list.next_after(mark));
        consumed
            .retain(|id| Some(*id) != newest && first_needed.is_none_or(|first| first > last_of(list, *id)));
        consumed.sort_unstable();
        consumed.dedup();
        consumed
    }

    pub(super) fn make_holes(&mut self, parts: &mut TopicParts<'_>, decision: &Decision) {
        let consumed = self.consumed_ledgers(parts, decision);
        let Ok(ml) = parts.state.log.stored_mut() else { return };
        if self.holes.are_in_cursors && ml.is_at_rest() {
            self.holes.are_in_cursors = false;
            parts.subscriptions.forget_deleted_ledgers(ml.ledgers());
        }
        if let Some(&newest) = consumed.last()
            && ml.trim_consumed(&consumed, decision.consumed_retention) > 0
        {
            self.holes.are_in_cursors = true;
            parts.state.cache.expire(Position::new(newest, EntryId(u64::MAX)));
        }
    }
}
