//! Closes a managed ledger when its topic is unloaded.

use magnetar_common::metadata::MetadataError;
use magnetar_ledger::Client;

use super::changes::LogChanges;
use super::error::MlError;
use super::ledger_list::LedgerState;
use super::mark_delete::MarkDelete;
use super::resuming::LastLedgerUse;
use super::shell::ManagedLedger;
use super::tail::Tail;
use super::trim::{self, LastLedger};

impl ManagedLedger {
    /// Waits for all pending appends, closes the current ledger and records its end, so that the next owner
    /// has nothing to recover.
    ///
    /// # Errors
    ///
    /// Fails if the managed ledger has failed before or during the close. The next owner then recovers the
    /// ledger, and no confirmed entry is lost.
    pub async fn close(self) -> Result<(), MlError> {
        self.close_read(None, LastLedgerUse::Finished).await
    }

    /// Closes like [`Self::close`], but deletes the current ledger if it is the only one, fully consumed and
    /// not retained. `slowest` is the lowest durable mark-delete position. `None` keeps the ledger for
    /// readers without a durable cursor.
    pub async fn close_read(
        mut self,
        slowest: Option<MarkDelete>,
        later: LastLedgerUse,
    ) -> Result<(), MlError> {
        self.stopping = true;
        self.offloader = None;
        if later == LastLedgerUse::Finished && self.ledgers().resumable().is_some() {
            self.info.change(|record| record.list.set_resumable(None));
        }
        self.quiesce().await?;
        if !self.close_in_one_transaction(slowest, later).await? {
            // Without an open ledger this writes nothing, so a ledger that an earlier owner has closed stays resumable.
            self.stop().await?;
            self.settle().await?;
        }
        Ok(())
    }

    /// Waits until all appends are confirmed and no rollover or metadata write is in progress.
    pub(super) async fn quiesce(&mut self) -> Result<(), MlError> {
        loop {
            self.check_alive()?;
            if self.is_quiet() {
                return Ok(());
            }
            let step = self.step().await;
            self.on_step(step);
        }
    }

    pub(super) fn is_quiet(&self) -> bool {
        let is_confirmed = match &self.tail {
            Tail::Idle => true,
            Tail::Writing { writer, .. } => writer.last_add_confirmed() == writer.last_add_pushed(),
            _ => false,
        };
        is_confirmed && self.creating.is_none() && self.prepared.is_none() && self.info.is_settled()
    }

    /// Closes the current ledger and records its end in one transaction, or deletes the ledger if it is empty
    /// or consumed. Returns false if the caller must close it step by step instead.
    async fn close_in_one_transaction(
        &mut self,
        slowest: Option<MarkDelete>,
        later: LastLedgerUse,
    ) -> Result<bool, MlError> {
        let Tail::Writing { writer, .. } = &self.tail else { return Ok(false) };
        let Some((closed, close)) = writer.closing() else { return Ok(false) };
        let id = writer.id();
        let now_ms = self.env.clock.unix_ms();
        let (put, end) = match closed.last_entry {
            None => (self.info.last_put(|record| record.list.remove(id)), Client::deletion(id)),
            Some(last) => {
                let state = self.closed_state(id, last.0 + 1, closed.length);
                let mut list = self.ledgers().clone();
                list.set_state(id, state);
                let released = |slowest| {
                    trim::trimmable(
                        &list,
                        Some(slowest),
                        self.config.retention,
                        LastLedger::MayDelete,
                        now_ms,
                    )
                };
                let is_last = list.iter().next_back().is_some_and(|(last, _)| last == id);
                if is_last && list.len() == 1 && slowest.is_some_and(|slowest| released(slowest) == [id]) {
                    (self.info.last_put(|record| record.list.remove(id)), Client::deletion(id))
                } else {
                    let resumable =
                        self.lifetime_if_resumable().filter(|_| is_last && later == LastLedgerUse::Resumable);
                    let put = self.info.last_put(|record| {
                        record.list.set_state(id, state);
                        record.list.set_resumable(resumable);
                    });
                    (put, close)
                }
            }
        };
        match self.env.metadata.transact(vec![put, end]).await {
            Ok(_) => Ok(true),
            // The transaction wrote nothing. Either re-replication changed the ledger's metadata, or another
            // broker owns the topic.
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for any rollover in progress to finish, then closes the current ledger.
    pub(super) async fn stop(&mut self) -> Result<(), MlError> {
        self.stopping = true;
        while !self.try_close_ledger()? {
            let step = self.step().await;
            self.on_step(step);
        }
        Ok(())
    }

    pub(super) fn seal_without_rollover(&mut self) {
        if let Some((id, entries)) = self.tail.seal(None) {
            self.info.record_mut().list.set_state(id, LedgerState::Sealed { entries });
        }
    }

    pub(super) async fn settle(&mut self) -> Result<(), MlError> {
        while !self.info.is_settled() {
            if let Some(error) = &self.failed {
                return Err(error.clone());
            }
            let step = self.step().await;
            self.on_step(step);
        }
        Ok(())
    }
}
