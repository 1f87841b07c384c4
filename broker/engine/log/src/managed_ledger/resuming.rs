//! Continues a topic's last ledger after the topic was unloaded, so that a quiet topic needs no ledger for each message.
//!
//! The owner that closes the ledger records until when it may be resumed. The permission ends with the next ledger, even an
//! empty one, because a cursor may point into that. The transaction that reopens the ledger also removes the permission
//! from the topic's record, so only one owner can use it.

use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use magnetar_ledger::{ClosedLedger, Draft, LedgerError};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::info::Record;
use super::ledger_list::{LedgerState, Resumable};
use super::pages;
use super::rollover;
use super::shell::ManagedLedger;
use super::tail::Tail;

/// The future of a topic's last ledger when the topic is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastLedgerUse {
    /// The next owner starts a new ledger.
    Finished,
    /// The next owner continues the ledger if it is small and not due for a rollover.
    Resumable,
}

/// The ledger that this owner has reopened.
pub(super) struct Resumed {
    id: LedgerId,
    created_ms: u64,
    /// The state in which the ledger was found.
    state: LedgerState,
}

/// Returns whether a stored record permits to resume its last ledger.
pub(super) fn is_resumable(name: &str, record: &[u8], now_ms: u64) -> bool {
    let record = pages::split(name, record).and_then(|(info, _)| Record::from_wire(name, info));
    record.is_ok_and(|record| record.list.resumable().is_some_and(|resumable| now_ms < resumable.until_ms))
}

impl ManagedLedger {
    /// Keeps a closed ledger from getting further entries. Call it before a later step may delete that ledger as a whole.
    pub fn finish_ledger(&mut self, id: LedgerId) {
        self.info.record_mut().list.end_resumability_of(id);
    }

    /// Returns the lifetime of the current ledger, if it may be resumed after it is closed now.
    pub(super) fn lifetime_if_resumable(&self) -> Option<Resumable> {
        let usage = self.tail.usage(self.env.clock.now()).filter(|usage| usage.is_small())?;
        let limits = self.rollover_limits(usage);
        if rollover::is_due(usage, limits) {
            return None;
        }
        let millis = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let created_ms = self.env.clock.unix_ms().saturating_sub(millis(usage.age));
        Some(Resumable { created_ms, until_ms: created_ms.saturating_add(millis(limits.age)) })
    }

    /// Returns the last ledger and its end, if the next append may go to it.
    pub(super) fn resumable_ledger(&self) -> Option<(LedgerId, ClosedLedger)> {
        let list = self.ledgers();
        let until_ms = list.resumable()?.until_ms;
        let (id, info) = list.iter().next_back()?;
        let LedgerState::Closed { entries, size, .. } = info.state else { return None };
        let last = Position::new(id, EntryId(entries.checked_sub(1)?));
        // Each new entry's stamp continues the count and the indexes of the entry before it.
        let has_stamps = info.tally.is_some_and(|tally| tally.is_stamped)
            && info.indexes.map(|indexes| (indexes.is_stamped, indexes.end))
                == list.next_index().map(|next| (true, next));
        let is_resumable = matches!(self.tail, Tail::Idle)
            && self.env.clock.unix_ms() < until_ms
            && list.last_confirmed() == Some(last)
            && list.expired().is_none_or(|expired| expired.ledger_id < id)
            && info.offload.is_none()
            && has_stamps
            && self.terminated().is_none();
        is_resumable.then_some((id, ClosedLedger { last_entry: Some(last.entry_id), length: size }))
    }

    /// Starts to prepare the ledger for the next appends, which is the last one if possible, and otherwise a new one.
    pub(super) fn draft_next_ledger(&self) -> BoxFuture<'static, Result<Draft, LedgerError>> {
        let client = self.env.ledgers.clone();
        let options = self.config.ledger_options(&self.name, None);
        let resumable = self.resumable_ledger();
        let drafting = async move {
            if let Some((id, end)) = resumable {
                match client.draft_reopened(id, end, &options).await {
                    Ok(Some(draft)) => return Ok(draft),
                    Ok(None) => {}
                    Err(error) => {
                        tracing::debug!(ledger = %id, %error, "could not resume a ledger; starting a new one");
                    }
                }
            }
            client.new_draft(options).await
        };
        drafting.boxed()
    }

    /// Reopens the last ledger, unless a trim, an expiry or an upload has taken it while the draft was prepared.
    pub(super) fn on_reopening_drafted(&mut self, draft: Draft) {
        let id = draft.id();
        if self.resumable_ledger().is_some_and(|(resumable, _)| resumable == id)
            && let Some(Resumable { created_ms, .. }) = self.ledgers().resumable()
            && let Some(state) = self.state_of(id)
        {
            self.resumed = Some(Box::new(Resumed { id, created_ms, state }));
            self.info.reopen_ledger(&draft);
            self.prepared = Some(Box::new(draft));
        } else {
            self.info.record_mut().list.set_resumable(None);
            self.create_ledger();
        }
    }

    /// Returns the age of a ledger that has just been opened, which is zero unless it was resumed.
    pub(super) fn earlier_age(&self, id: LedgerId) -> Duration {
        let resumed = self.resumed.as_ref().filter(|resumed| resumed.id == id);
        let now_ms = self.env.clock.unix_ms();
        Duration::from_millis(resumed.map_or(0, |resumed| now_ms.saturating_sub(resumed.created_ms)))
    }

    /// Returns the state of a ledger that is closed now. A resumed ledger without new entries keeps its earlier closing time,
    /// so that a producer that sends nothing prolongs no retention and causes no backup.
    pub(super) fn closed_state(&self, id: LedgerId, entries: u64, size: u64) -> LedgerState {
        match self.resumed.as_deref() {
            Some(&Resumed {
                id: resumed,
                state: state @ LedgerState::Closed { entries: earlier, .. },
                ..
            }) if resumed == id && earlier == entries => state,
            _ => LedgerState::Closed { entries, size, closed_at_ms: self.env.clock.unix_ms() },
        }
    }

    /// Returns the bytes of the entries that are in no closed ledger.
    pub(super) fn open_bytes(&self) -> u64 {
        self.tail.open_bytes() + self.prepared.as_ref().map_or(0, |draft| draft.length())
    }
}
