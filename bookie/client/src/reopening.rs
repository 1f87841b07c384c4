//! Reopens a ledger that its writer has closed, so that a writer with long pauses needs no new ledger after each.
//!
//! BookKeeper's protocol never reopens a ledger. It is safe here because of two facts that the caller guarantees: the
//! last writer closed the ledger itself with [`Writer::closing`](crate::Writer::closing), and only one client learns
//! that it may reopen the ledger. No bookie then has an entry behind the end, and no writer is left. The
//! existing entries never change, and the change of the metadata fails every repair or move that was planned for the
//! closed ledger.
//!
//! A metadata store that was restored from a backup can show an earlier end, while the bookies have later entries. Such a
//! ledger is never reopened: each restore begins a new range of ledger ids, and the bookies are asked in case nobody has
//! noticed the restore yet. They are also asked whether they have fenced the ledger, as a bookie does after it has lost data.

use std::time::Duration;

use futures::future::{join, join_all};
use magnetar_common::ledger_id_ranges;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::v2::Flags;
use magnetar_proto_bookkeeper::{BookieId, Code};

use crate::client::{Client, LedgerOptions, quorum_of};
use crate::draft::Draft;
use crate::error::LedgerError;
use crate::guards::REOPENING_NEEDS_CONFIRMED_END;
use crate::placement::{self, Constraints};
use crate::writer::ClosedLedger;
use crate::{metadata, restore};

/// Timeout for asking the bookies about the ledger's end. A publisher is waiting, and a new ledger serves it as well.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

impl Client {
    /// Prepares to reopen a ledger that its writer has closed at `end`. Returns `None` if the caller needs a new ledger,
    /// because this one has changed, does not match `options`, or has a bookie that a new ledger would avoid.
    #[magnetar_common::boxed]
    pub async fn draft_reopened(
        &self,
        id: LedgerId,
        end: ClosedLedger,
        options: &LedgerOptions,
    ) -> Result<Option<Draft>, LedgerError> {
        let (current, is_in_current_range) =
            join(metadata::read(self.metadata_store(), id), self.is_in_current_range(id)).await;
        let current = current?;
        let record = &current.metadata;
        let closed = LedgerState::Closed { last_entry: end.last_entry, length: end.length };
        let ensemble = record.last_segment().1;
        let may_reopen = is_in_current_range?
            && record.state == closed
            && has_options(record, options)
            && placement::may_write_to(self, &Constraints::from_options(options), ensemble)
            && self.accept_next_entry(id, end, ensemble, record.ack_quorum).await;
        if !may_reopen {
            return Ok(None);
        }
        Ok(Some(Draft::reopened(id, quorum_of(id, record)?, current, end)))
    }

    /// Returns whether no range of ledger ids has begun since the ledger was created.
    async fn is_in_current_range(&self, id: LedgerId) -> Result<bool, LedgerError> {
        // This read begins the restore mode, and with it a new range, if this process has noticed a restore.
        restore::read(self).await?;
        Ok(ledger_id_ranges::registered(self.metadata_store()).await? == id.0 >> 32)
    }

    /// Returns whether every bookie is sure that it has no fence and no entry after `end`, and an ack quorum still has the ledger.
    async fn accept_next_entry(
        &self,
        id: LedgerId,
        end: ClosedLedger,
        ensemble: &[BookieId],
        ack_quorum: u32,
    ) -> bool {
        let next = end.last_entry.map_or(EntryId::ZERO, EntryId::next);
        let ask = |bookie: &BookieId| {
            let connection = self.pool().get(bookie, id);
            async move { connection.read(id, Some(next), Flags::UNLESS_FENCED, None).await.map(|(code, _)| code) }
        };
        let answers = tokio::select! {
            biased;
            answers = join_all(ensemble.iter().map(ask)) => answers,
            () = self.env().clock.sleep(QUERY_TIMEOUT) => return false,
        };
        let with_ledger = answers.iter().filter(|answer| **answer == Some(Code::NoEntry)).count();
        let without_ledger = answers.iter().filter(|answer| **answer == Some(Code::NoLedger)).count();
        let is_in_doubt = with_ledger < ack_quorum as usize || with_ledger + without_ledger < ensemble.len();
        !REOPENING_NEEDS_CONFIRMED_END.stops(is_in_doubt)
    }
}

/// Returns whether a new ledger with these options would have the same settings. An accepted loss adds a property.
fn has_options(record: &LedgerMetadata, options: &LedgerOptions) -> bool {
    record.ensemble_size == options.ensemble
        && record.write_quorum == options.write_quorum
        && record.ack_quorum == options.ack_quorum
        && record.password == options.password
        && record.custom == options.custom
}
