//! Deletes the ledgers that nobody needs behind an entry that a subscription still holds. Without this, one message that
//! is held or due next year would keep all later traffic on disk.
//!
//! Release 6abd530 miscounts the backlog of a log with such holes, so they are made only after an upgrade is finalised.

use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::managed_ledger::LogHoles;
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::{TopicParts, Upkeep};
use crate::base::Base;
use crate::event::Event;

/// Minimum time between two reads of the cluster's format version.
const FORMAT_CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Holes {
    are_allowed: bool,
    next_check: Duration,
    /// Whether the cursors may still have acknowledgements in deleted ledgers.
    are_in_cursors: bool,
}

impl Upkeep {
    /// Returns the ledgers that may be deleted from the middle of the log now.
    pub(super) fn consumed_ledgers(&mut self, parts: &TopicParts<'_>) -> Vec<LedgerId> {
        let list = parts.base.log.ledgers();
        let mut consumed = parts.subscriptions.consumed_ledgers(list);
        // A compacted ledger still has entries of the deleted ones, which a cursor could not acknowledge.
        let is_compacted = parts.compaction.is_some() || parts.base.policies.compacts();
        if consumed.is_empty()
            || is_compacted
            || self.waits_for_readers(parts.base)
            || !self.may_make_holes(parts.base)
        {
            return Vec::new();
        }
        let newest = list.last_confirmed().map(|last| last.ledger_id).filter(|_| !self.is_read_by_all(parts));
        let first_needed = parts.slowest_internal().into_iter().chain(parts.base.groups_mark()).min();
        let first_needed = first_needed.map(|mark| list.next_after(mark));
        let last_of = |id| Position::new(id, EntryId(list.confirmed_count(id).saturating_sub(1)));
        consumed.retain(|id| Some(*id) != newest && first_needed.is_none_or(|first| first > last_of(*id)));
        parts.base.log.stored().map(|ml| ml.releasable(&consumed)).unwrap_or_default()
    }

    /// Returns false while the format version is too low or unknown, and then reads it in the background.
    fn may_make_holes(&mut self, base: &Base) -> bool {
        if !self.holes.are_allowed && base.now() >= self.holes.next_check {
            self.holes.next_check = base.now() + FORMAT_CHECK_INTERVAL;
            let metadata = Arc::clone(&base.env.managed_ledgers.metadata);
            let events = base.events.clone();
            tokio::spawn(async move {
                if format_version::read(&metadata)
                    .await
                    .is_ok_and(|version| version >= FormatVersion::RECORD_PARTS)
                {
                    events.send(Event::HolesAllowed);
                }
            });
        }
        self.holes.are_allowed
    }

    pub(crate) fn allow_holes(&mut self, base: &mut Base) {
        self.holes.are_allowed = true;
        base.due.trim = true;
    }

    pub(super) fn make_holes(&mut self, parts: &mut TopicParts<'_>) {
        let consumed = self.consumed_ledgers(parts);
        let Ok(ml) = parts.base.log.stored_mut() else { return };
        if self.holes.are_in_cursors && ml.is_at_rest() {
            self.holes.are_in_cursors = false;
            parts.subscriptions.forget_deleted_ledgers(ml.ledgers());
        }
        if let Some(&newest) = consumed.last()
            && ml.trim_consumed(&consumed) > 0
        {
            self.holes.are_in_cursors = true;
            parts.base.cache.expire(Position::new(newest, EntryId(u64::MAX)));
        }
    }
}
