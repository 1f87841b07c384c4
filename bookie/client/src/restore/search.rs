//! Compares one ledger of a bookie with its restored metadata, and makes the metadata list the bookies that have the
//! entries now.

use super::relocation::{self, Inventories};
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::protocol::record;
use crate::replication::holdings::Holdings;
use crate::replication::loss::LOST_ENTRIES;
use crate::replication::queue::Queue;
use crate::{info, metadata, reused_ids};
use bytes::Bytes;
use futures::future::join_all;
use magnetar_common::metadata::{Expect, MetadataError};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::Digest;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_proto_bookkeeper::v2::Flags;
use magnetar_proto_bookkeeper::{BookieId, Code, master_key};
use std::collections::BTreeSet;

/// Maximum number of immediate attempts. The other bookies that have the ledger change its metadata at the same time.
const ATTEMPTS_MAX: usize = 8;

/// The search for the entries of one ledger that the bookie `me` has.
pub(super) struct Search<'a> {
    pub(super) client: &'a Client,
    pub(super) me: &'a BookieId,
    /// Every bookie that may have entries, whether it runs or not.
    pub(super) bookies: &'a BTreeSet<String>,
    pub(super) ledger: LedgerId,
}

impl Search<'_> {
    /// Succeeds once the metadata leads to every entry of the ledger that this bookie has. Idempotent and cancel-safe.
    pub(super) async fn run(&self) -> Result<(), LedgerError> {
        let mut outcome = Ok(());
        for _ in 0..ATTEMPTS_MAX {
            outcome = self.attempt().await;
            if !matches!(outcome, Err(LedgerError::Metadata(MetadataError::Conflict { .. }))) {
                break;
            }
        }
        match outcome {
            // The backup lacks the ledger, or has a damaged record, with which nothing is dropped or recovered.
            Err(LedgerError::NoSuchLedger(_) | LedgerError::DamagedMetadata { .. }) => Ok(()),
            other => other,
        }
    }

    async fn attempt(&self) -> Result<(), LedgerError> {
        let store = self.client.metadata_store();
        let mut current = metadata::read(store, self.ledger).await?;
        let restored = current.metadata.clone();
        // A copy from before an accepted loss must not be mixed with the placeholders.
        if restored.segments.values().all(|ensemble| ensemble.contains(self.me))
            || restored.custom.contains_key(LOST_ENTRIES)
        {
            return Ok(());
        }
        let quorum = quorum_of(self.ledger, &restored)?;
        let Some(own_end) = self.own_end().await? else { return Ok(()) };
        let listed = restored.segments.values().flatten();
        let mut inventories =
            self.survey(&restored, listed.chain([self.me]).cloned().collect(), false).await?;
        if inventories[self.me].end() == 0 {
            return Ok(());
        }

        let (start, last_ensemble) = restored.last_segment();
        let is_closed = matches!(restored.state, LedgerState::Closed { .. });
        let has_unlisted_tail = !is_closed && !last_ensemble.contains(self.me) && own_end > start.0;
        let mut found = restored.clone();
        if has_unlisted_tail {
            // The writer may still be adding entries to the unlisted bookies, which a recovery would not fence.
            let begin = |record: &LedgerMetadata| Ok(record::begin_recovery(record));
            current = metadata::update(store, self.ledger, current, begin).await?;
            if current.metadata.state != LedgerState::InRecovery {
                return Err(MetadataError::Conflict { key: ledger_path(self.ledger) }.into());
            }
            found = current.metadata.clone();
            inventories = self.survey(&found, self.registered(), true).await?;
            relocation::complete_last_segment(&mut found, quorum, &inventories);
        }
        let mut lacking = relocation::reassign(&mut found, quorum, &inventories);
        if !lacking.is_empty() && !has_unlisted_tail {
            inventories = self.survey(&restored, self.registered(), false).await?;
            lacking = relocation::reassign(&mut found, quorum, &inventories);
        }

        if found != current.metadata {
            store.put(&ledger_path(self.ledger), found.encode(), Expect::Version(current.version)).await?;
            tracing::info!(ledger = %self.ledger, "found a ledger on bookies that its restored metadata did not list");
        }
        // The auditor decides about the bookies that do not run, which may be about to start.
        lacking.retain(|bookie| inventories.contains_key(bookie));
        if !lacking.is_empty() {
            Queue::new(store.clone())
                .mark(self.ledger, &lacking, true, self.client.env().clock.unix_ms())
                .await?;
        }
        // This bookie has entries behind a gap. They were never acknowledged, unless a silent bookie can fill it.
        if has_unlisted_tail && own_end > found.last_segment().0.0 {
            let answered = BTreeSet::from_iter(inventories.keys().map(BookieId::to_string));
            if let Some(silent) = self.bookies.difference(&answered).next() {
                return Err(self.no_answer(silent));
            }
        }
        Ok(())
    }

    /// Returns the id after this bookie's last entry of the ledger, or `None` if it has none.
    async fn own_end(&self) -> Result<Option<u64>, LedgerError> {
        let own = self.list(self.me).await.ok_or_else(|| self.no_answer(self.me.as_str()))?;
        Ok(Some(own.end()).filter(|end| *end > 0))
    }

    fn registered(&self) -> BTreeSet<BookieId> {
        let bookies = self.client.directory().now();
        bookies.writable().chain(bookies.read_only()).map(|(bookie, _)| bookie.clone()).collect()
    }

    /// Returns the entries of those bookies that answer, which must include this one. A bookie that has another ledger
    /// with the same id counts as having no entries.
    async fn survey(
        &self,
        record: &LedgerMetadata,
        bookies: BTreeSet<BookieId>,
        fences: bool,
    ) -> Result<Inventories, LedgerError> {
        let answers = join_all(bookies.iter().map(|bookie| self.ask(record, bookie, fences))).await;
        let mut inventories = Inventories::new();
        for (bookie, answer) in bookies.into_iter().zip(answers) {
            if let Some(holdings) = answer {
                inventories.insert(bookie, holdings);
            }
        }
        if !inventories.contains_key(self.me) {
            return Err(self.no_answer(self.me.as_str()));
        }
        let listed = BTreeSet::from_iter(record.segments.values().flatten());
        let unlisted = Vec::from_iter(inventories.keys().filter(|bookie| !listed.contains(bookie)).cloned());
        for bookie in unlisted {
            if self.has_other_ledger(record, &inventories, &bookie).await? {
                tracing::warn!(ledger = %self.ledger, %bookie, "the bookie holds a different ledger with the same id; ignoring its entries");
                inventories.insert(bookie, Holdings::default());
            }
        }
        Ok(inventories)
    }

    /// Returns a bookie's entries, or `None` if they are unknown.
    async fn ask(&self, record: &LedgerMetadata, bookie: &BookieId, fences: bool) -> Option<Holdings> {
        if !self.client.directory().now().is_registered(bookie) {
            return None;
        }
        // A list needs a connection of its own, so a plain read first rules out the bookies without the ledger.
        if let (Code::NoLedger, _) = reused_ids::read(self.client, bookie, self.ledger, None).await? {
            return Some(Holdings::default());
        }
        if fences {
            let key = Some(master_key(&record.password));
            let connection = self.client.pool().get(bookie, self.ledger);
            let (code, _) = connection.read(self.ledger, None, Flags::RECOVERY_READ, key).await?;
            if !matches!(code, Code::Ok | Code::NoEntry | Code::NoLedger | Code::Io) {
                return None;
            }
        }
        self.list(bookie).await
    }

    async fn list(&self, bookie: &BookieId) -> Option<Holdings> {
        let address = self.client.directory().now().info(bookie)?.address();
        match info::entries(self.client.pool().context(), bookie, &address, self.ledger).await.ok()? {
            Some(list) => Holdings::decode(list).ok(),
            None => Some(Holdings::default()),
        }
    }

    /// Returns whether an entry of an unlisted bookie differs from the same entry on a listed one.
    async fn has_other_ledger(
        &self,
        record: &LedgerMetadata,
        inventories: &Inventories,
        unlisted: &BookieId,
    ) -> Result<bool, LedgerError> {
        let theirs = &inventories[unlisted];
        for listed in BTreeSet::from_iter(record.segments.values().flatten()) {
            let Some(ours) = inventories.get(listed) else { continue };
            let mut entries = (0..ours.end().min(theirs.end())).map(EntryId);
            if let Some(entry) = entries.find(|entry| ours.contains(*entry) && theirs.contains(*entry))
                && let Some(expected) = self.content(record, listed, entry).await?
            {
                return Ok(self.content(record, unlisted, entry).await? != Some(expected));
            }
        }
        Ok(false)
    }

    /// Returns the ledger's length at an entry and the entry's payload, or `None` if its digest is not this ledger's.
    async fn content(
        &self,
        record: &LedgerMetadata,
        bookie: &BookieId,
        entry: EntryId,
    ) -> Result<Option<(u64, Bytes)>, LedgerError> {
        let Some((Code::Ok, Some(body))) =
            reused_ids::read(self.client, bookie, self.ledger, Some(entry)).await
        else {
            return Err(self.no_answer(bookie.as_str()));
        };
        let opened = Digest::new(record.digest, &record.password).open(body, self.ledger, Some(entry));
        Ok(opened.ok().map(|(header, payload)| (header.length, payload)))
    }

    fn no_answer(&self, bookie: &str) -> LedgerError {
        let reason = format!("bookie {bookie} has not said which entries it has");
        LedgerError::NotEnoughBookies { ledger: self.ledger, reason }
    }
}
