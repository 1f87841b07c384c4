//! Deletes a managed ledger. Each ledger's metadata is deleted in the transaction that removes it from the
//! ledger list, so a crash leaves no orphaned ledger whose messages would stay on the bookies.

use magnetar_common::metadata::{MetadataError, Op, SharedMetadata, Version};
use magnetar_ledger::Client;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_pulsar::managed_ledger::OffloadContext;

use super::error::MlError;
use super::ledger_list::LedgerList;
use super::shell::ManagedLedger;
use super::tail::Tail;
use crate::offload::{BookieCopy, is_borrowed, is_released};

/// Maximum number of ledgers deleted in one transaction. By default etcd accepts 128 operations per
/// transaction.
pub(super) const LEDGERS_PER_TRANSACTION: usize = 100;

impl ManagedLedger {
    /// Applies `op` only if no other broker has taken the topic over.
    #[magnetar_common::boxed]
    pub async fn write_as_owner(&mut self, op: Op) -> Result<(), MlError> {
        self.stop_changes().await?;
        self.env.metadata.transact(vec![self.info.unchanged(), op]).await?;
        Ok(())
    }

    /// Deletes the topic's record and all its ledgers, including unconfirmed entries. The caller must delete
    /// the cursors first.
    ///
    /// # Errors
    ///
    /// Returns [`MlError::Fenced`] if another broker has taken the topic over. Nothing more is deleted in
    /// that case.
    #[magnetar_common::boxed]
    pub async fn delete(mut self) -> Result<(), MlError> {
        self.stop_changes().await?;
        self.tail = Tail::Idle;
        let ledgers: Vec<LedgerId> = self.ledgers().iter().map(|(id, _)| id).collect();
        let mut batches = ledgers.chunks(LEDGERS_PER_TRANSACTION);
        let last = batches.next_back().unwrap_or_default();
        for batch in batches {
            self.info.delete_ledgers(batch).await?;
        }
        self.env.failing_jobs.forget_subject(&self.topic_name());
        self.info.delete(last).await
    }

    /// Waits until the stored record is up to date and no new ledger will be added to it.
    async fn stop_changes(&mut self) -> Result<(), MlError> {
        self.stopping = true;
        self.offloader = None;
        while self.creating.is_some() {
            let step = self.step().await;
            self.on_step(step);
        }
        self.settle().await
    }
}

/// Returns the copies of the listed `ledgers` that are on the bookies, and the objects that the topic owns for them.
pub(super) fn copies_of(
    list: &LedgerList,
    ledgers: &[LedgerId],
) -> (Vec<LedgerId>, Vec<(LedgerId, OffloadContext)>) {
    let listed = || ledgers.iter().filter_map(|id| Some((*id, list.get(*id)?)));
    let objects = listed().filter_map(|(id, info)| Some((id, info.offload.clone()?)));
    let on_bookies = listed().filter_map(|(id, info)| {
        if is_released(info) { BookieCopy::of(info).map(|copy| copy.id) } else { Some(id) }
    });
    (on_bookies.collect(), objects.filter(|(_, context)| !is_borrowed(context)).collect())
}

/// Applies `ops` and deletes the ledgers in one transaction. Ledgers that are already gone are skipped.
pub(crate) async fn transact_deleting(
    metadata: &SharedMetadata,
    mut ops: Vec<Op>,
    ledgers: &[LedgerId],
) -> Result<Vec<Option<Version>>, MetadataError> {
    let first_deletion = ops.len();
    ops.extend(ledgers.iter().copied().map(Client::deletion));
    loop {
        let outcome = metadata.transact(ops.clone()).await;
        let Err(MetadataError::NotFound { key }) = &outcome else { return outcome };
        match ops.iter().position(|op| op.key() == key) {
            Some(missing) if missing >= first_deletion => drop(ops.remove(missing)),
            _ => return outcome,
        }
    }
}
