//! Drops a ledger as soon as a rebalance has moved it off this bookie, without the quiet period of `overreplicated`.
//!
//! The rebalance writes a notice together with the ledger's new metadata, and holds the ledger's repair lock for as
//! long as the notice exists. Nobody can therefore be copying the ledger back to this bookie. The bookie deletes the
//! notice when it is done.

use std::time::Duration;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError};
use magnetar_common::runtime::spawn_blocking;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::paths::ledger_path;

use super::{Collector, GcError, RETRY_DELAY};
use crate::engine::background::blocking;
use crate::restore_check::Raise;
use crate::shards::layout::shard_of;

/// Delay before a ledger is checked again whose entries have changed during the check.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

impl<T: Send + 'static> Collector<T> {
    /// Acts on the notices for this bookie. Never returns.
    pub(super) async fn drop_moved_ledgers(&self) {
        let parent = layout::moved_from(&self.identity.bookie);
        loop {
            let mut watch = self.metadata.watch(&format!("{parent}/"));
            while watch.next().await.is_some() {
                loop {
                    match self.drop_moved(&parent).await {
                        Ok(true) => break,
                        Ok(false) => self.clock.sleep(RECHECK_DELAY).await,
                        Err(error) => {
                            tracing::debug!(%error, "could not drop the ledgers that have moved; a later sweep drops them");
                            break;
                        }
                    }
                }
            }
            self.clock.sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether no notice is left for the ledgers of this shard.
    async fn drop_moved(&self, parent: &str) -> Result<bool, GcError> {
        let mut is_done = true;
        for ledger in self.metadata.children(parent).await?.iter().filter_map(|name| name.parse().ok()) {
            if shard_of(LedgerId(ledger), self.shard_count) == self.shard {
                is_done &= self.drop_if_moved(LedgerId(ledger), &format!("{parent}/{ledger}")).await?;
            }
        }
        Ok(is_done)
    }

    /// Returns false if the ledger must be checked again.
    async fn drop_if_moved(&self, ledger: LedgerId, key: &str) -> Result<bool, GcError> {
        if self.engine.holding(ledger).is_some_and(|holding| !holding.is_at_rest()) {
            // Only flushed entries can be dropped. A flush that fails ends the bookie.
            if let Ok(Err(error)) = blocking(&self.engine, |engine| engine.flush_now()).await {
                self.engine.fail(error);
            }
        }
        // The entries are compared again when they are dropped, which detects a copy that begins after the notice is read.
        let holding = self.engine.holding(ledger);
        let record = self.metadata.get(&ledger_path(ledger)).await?;
        let Some(notice) = self.metadata.get(key).await? else { return Ok(true) };
        if let Some(holding) = holding
            && record.is_some_and(|record| self.is_overreplicated(&record.bytes))
        {
            self.check_may_drop(Raise::Always).await?;
            let engine = self.engine.clone();
            let now_ms = self.clock.unix_ms();
            let dropped =
                spawn_blocking(move || engine.drop_overreplicated_durably(&[(ledger, holding)], now_ms));
            if dropped.await.unwrap_or(0) == 0 {
                return Ok(false);
            }
            *self.engine.last_move() = Some(self.clock.now());
            self.freed.notify_one();
        }
        match self.metadata.delete(key, Expect::Version(notice.version)).await {
            Ok(()) | Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}
