//! Changes a managed ledger without waiting, for an owner that keeps polling it.

use magnetar_proto_base::ids::LedgerId;

use super::capture::Capture;
use super::error::MlError;
use super::indexing::Indexes;
use super::mark_delete::MarkDelete;
use super::shell::ManagedLedger;
use super::tail::Tail;

/// A `try` method is called again after each [`Owner::changed`](super::Owner::changed) until it succeeds. A change of the
/// record is durable after [`Owner::recorded`](super::Owner::recorded).
pub trait LogChanges {
    /// Returns whether appends are accepted, and otherwise opens a ledger. Fails once if no ledger could be created.
    fn try_open_ledger(&mut self) -> Result<bool, MlError>;

    /// Returns whether no ledger is open, and otherwise closes it after any rollover. The caller must not append meanwhile.
    /// The next append goes to a new ledger.
    fn try_close_ledger(&mut self) -> Result<bool, MlError>;

    /// Captures the log if all appends are confirmed and no rollover or write of the record is in progress.
    fn try_capture(&mut self) -> Result<Option<Capture>, MlError>;

    /// Terminates a log that has no open ledger, and returns its end.
    fn record_termination(&mut self) -> MarkDelete;

    /// Records the index ranges of closed ledgers and makes the log indexed, from `first` or later on. `counted` must cover
    /// all of [`ManagedLedger::uncounted`].
    fn record_indexes(&mut self, first: u64, counted: Vec<(LedgerId, Indexes)>);

    /// Makes `first` the first index of an indexed log that has never had an entry.
    fn record_first_index(&mut self, first: u64);

    /// Keeps the entries after `mark` on the bookies, even if they are offloaded. Returns whether that delays a release.
    fn keep_on_bookies(&mut self, mark: Option<MarkDelete>) -> bool;
}

impl LogChanges for ManagedLedger {
    fn try_open_ledger(&mut self) -> Result<bool, MlError> {
        self.check_alive()?;
        if let Some(error) = self.create_error.take() {
            return Err(error.into());
        }
        // This has no effect while the previous ledger is still being closed, so it is repeated in every call.
        self.start_writing();
        Ok(self.tail.is_writable() || self.stopping)
    }

    fn try_close_ledger(&mut self) -> Result<bool, MlError> {
        self.check_alive()?;
        if self.creating.is_some() || self.prepared.is_some() {
            return Ok(false);
        }
        self.info.record_mut().list.set_resumable(None);
        self.seal_without_rollover();
        Ok(matches!(self.tail, Tail::Idle))
    }

    fn try_capture(&mut self) -> Result<Option<Capture>, MlError> {
        self.check_alive()?;
        Ok(self.is_quiet().then(|| self.capture_quiet()))
    }

    fn record_termination(&mut self) -> MarkDelete {
        if let Some(end) = self.terminated() {
            return end;
        }
        assert!(
            matches!(self.tail, Tail::Idle) && self.creating.is_none() && self.prepared.is_none(),
            "no entry may follow the end of a terminated log"
        );
        self.stopping = true;
        let end = self.latest();
        self.info.change(|record| record.terminated = Some(end));
        end
    }

    fn record_indexes(&mut self, first: u64, counted: Vec<(LedgerId, Indexes)>) {
        self.info.change(|record| {
            record.list.index_from(first);
            for (id, indexes) in counted {
                record.list.set_indexes(id, indexes);
            }
        });
        assert!(self.uncounted().is_empty(), "every message of an indexed log must have an index");
    }

    fn record_first_index(&mut self, first: u64) {
        assert_eq!(self.ledgers().next_index(), Some(0), "the indexes of a log must have no gap");
        self.info.change(|record| record.list.index_from(first));
    }

    fn keep_on_bookies(&mut self, mark: Option<MarkDelete>) -> bool {
        if std::mem::replace(&mut self.kept_on_bookies, mark) != mark {
            self.advance_offloading();
        }
        self.offloader.as_ref().is_some_and(|offloader| offloader.is_release_delayed)
    }
}

impl ManagedLedger {
    pub(super) fn check_alive(&self) -> Result<(), MlError> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}
