//! Counts the messages that a policy removes unread or that vanish with their ledger, and reports them in a diagnosis.

use std::time::Duration;

use magnetar_broker_log::managed_ledger::SKIPPED_PROPERTY;
use magnetar_proto_base::ids::Position;

use super::millis;
use crate::Why;
use crate::retention::{Decision, Role};
use crate::state::TopicState;
use crate::timestamp::iso8601;

/// The topic property that stores the number of such messages and the time of the last removal, as `count ms`.
pub(super) const PROPERTY: &str = "magnetar.removed-unread";

/// Time for which a diagnosis mentions a removal.
const REPORT_TIME: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The start of a log. In an indexed topic it is an index, and in another topic it is the number of entries after it.
#[derive(Clone, Copy)]
pub(crate) enum LogStart {
    Index(u64),
    EntriesAfter(u64),
    /// The number of entries up to the place at which the first subscription has started.
    EntriesUpTo(Position, u64),
}

impl TopicState {
    /// Returns the start of the log if no subscription has read it. Compaction removes only replaced values.
    pub(crate) fn unread_start(&self, decision: &Decision) -> Option<LogStart> {
        if self.policies.compacts() {
            return None;
        }
        let list = self.log.ledgers();
        if decision.unread_through <= list.latest() {
            let last = decision.unread_through.position().filter(|_| self.record.role != Role::Stream)?;
            return Some(LogStart::EntriesUpTo(last, list.count_between(list.earliest(), last)));
        }
        Some(match &self.index {
            Some(index) => LogStart::Index(index.first_in_log(list)),
            None => LogStart::EntriesAfter(list.count_after(list.earliest())),
        })
    }

    /// Records the messages that retention has removed since [`Self::unread_start`] returned `before`.
    pub(crate) fn note_retention(&mut self, before: Option<LogStart>) {
        let list = self.log.ledgers();
        let removed = match (before, &self.index) {
            (Some(LogStart::Index(first)), Some(index)) => {
                let read = self.env.readers.as_ref().and_then(|readers| readers.fastest_reported(&self.name));
                index.first_in_log(list).saturating_sub(first.max(read.unwrap_or(0)))
            }
            (Some(LogStart::EntriesAfter(entries)), _) => {
                entries.saturating_sub(list.count_after(list.earliest()))
            }
            (Some(LogStart::EntriesUpTo(last, entries)), _) => {
                entries.saturating_sub(list.count_between(list.earliest(), last))
            }
            _ => 0,
        };
        self.count_unread("retention", removed);
        let total = self.removals(PROPERTY).map_or(0, |(count, _)| count) + removed;
        let now_ms = self.now_ms();
        if let (1.., Ok(ml)) = (removed, self.log.stored_mut()) {
            ml.set_property_in_background(PROPERTY, Some(format!("{total} {now_ms}")));
        }
    }

    /// Counts unread messages in the metrics, under the kind of policy that has removed them.
    pub(crate) fn count_unread(&self, policy: &'static str, messages: u64) {
        if let (1.., Some(meters)) = (messages, &self.meters) {
            meters.count_unread(&self.name, policy, messages);
        }
    }

    /// Reports the entries that the log has skipped because no bookie had their ledger.
    pub(crate) fn note_skipped(&mut self) {
        let Ok(ml) = self.log.stored_mut() else { return };
        let entries = ml.take_skipped();
        // A system topic has no meters of its own, but its losses matter too.
        if let (1.., Some(meters)) = (entries, &self.env.meters) {
            meters.count_skipped(&self.name, entries, self.now_ms());
        }
    }

    fn removals(&self, property: &str) -> Option<(u64, u64)> {
        self.log.stored().ok()?.counted_property(property)
    }

    /// Completes a diagnosis with the messages that were lately removed unread or skipped.
    pub(crate) fn explain_unread(&self, mut why: Why) -> Why {
        if let Some((count, at_ms)) = self.removals(PROPERTY)
            && self.now_ms() < at_ms + millis(REPORT_TIME)
        {
            why.evidence["removedUnread"] = count.into();
            why.because += &format!(
                "; retention has removed {count} messages that no subscription or group had read, the last at {}",
                iso8601(at_ms)
            );
        }
        if let Some((count, at_ms)) = self.removals(SKIPPED_PROPERTY)
            && self.now_ms() < at_ms + millis(REPORT_TIME)
        {
            why.evidence["skippedEntries"] = count.into();
            why.because += &format!(
                "; {count} entries were skipped because no bookie had their ledger, the last at {}; they are \
                 lost, unless they had been trimmed before etcd was restored",
                iso8601(at_ms)
            );
        }
        why
    }
}
