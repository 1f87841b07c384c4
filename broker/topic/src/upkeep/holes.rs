//! Deletes the ledgers that nobody needs behind an entry that is still held or unread. Without this, one message that
//! is unread or due next year would keep all later traffic on disk.
//!
//! Release 6abd530 miscounts the backlog of a log with such holes, so they are made only after an upgrade is finalised.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::{LedgerList, LogHoles};
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::{TopicParts, Upkeep};
use crate::base::Base;
use crate::event::Event;
use crate::retention::Decision;

/// Minimum time between two reads of the cluster's format version.
const FORMAT_CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Holes {
    are_allowed: bool,
    next_check: Duration,
    is_checking: bool,
    /// Whether the cursors may still have acknowledgements in deleted ledgers.
    are_in_cursors: bool,
}

impl TopicParts<'_> {
    /// Returns the ledgers behind the oldest one that all subscriptions have consumed and that no retention keeps.
    pub(super) fn hole_candidates(&self, decision: &Decision) -> Vec<LedgerId> {
        let Ok(ml) = self.base.log.stored() else { return Vec::new() };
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
        let list = parts.base.log.ledgers();
        let mut consumed = parts.hole_candidates(decision);
        if consumed.is_empty() || self.waits_for_readers(parts.base) || !self.may_make_holes(parts.base) {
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

    /// Returns false while the format version is too low or unknown, and then reads it in the background.
    fn may_make_holes(&mut self, base: &Base) -> bool {
        if !self.holes.are_allowed && base.now() >= self.holes.next_check {
            self.holes.next_check = base.now() + FORMAT_CHECK_INTERVAL;
            self.holes.is_checking = true;
            let metadata = Arc::clone(&base.env.managed_ledgers.metadata);
            let events = base.events.clone();
            tokio::spawn(async move {
                let version = format_version::read(&metadata).await;
                events.send(Event::HolesAllowed(
                    version.is_ok_and(|version| version >= FormatVersion::RECORD_PARTS),
                ));
            });
        }
        self.holes.are_allowed
    }

    pub(super) fn is_checking_format(&self) -> bool {
        self.holes.is_checking
    }

    pub(crate) fn allow_holes(&mut self, are_allowed: bool, base: &mut Base) {
        self.holes.is_checking = false;
        self.holes.are_allowed = are_allowed;
        base.due.trim |= are_allowed;
    }

    pub(super) fn make_holes(&mut self, parts: &mut TopicParts<'_>, decision: &Decision) {
        let consumed = self.consumed_ledgers(parts, decision);
        let Ok(ml) = parts.base.log.stored_mut() else { return };
        if self.holes.are_in_cursors && ml.is_at_rest() {
            self.holes.are_in_cursors = false;
            parts.subscriptions.forget_deleted_ledgers(ml.ledgers());
        }
        if let Some(&newest) = consumed.last()
            && ml.trim_consumed(&consumed, decision.consumed_retention) > 0
        {
            self.holes.are_in_cursors = true;
            parts.base.cache.expire(Position::new(newest, EntryId(u64::MAX)));
        }
    }
}
