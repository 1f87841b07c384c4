//! Runs a retention review, which reads a few entries outside the topic's task to find the entries that have
//! expired or may be compacted.

use magnetar_broker_log::managed_ledger::{MarkDelete, Retention};
use magnetar_proto_base::ids::{EntryId, Position};

use super::age::millis;
use super::age_search::AgeSearch;
use crate::compaction::{Compacted, CompactedExpiry};
use crate::error::TopicError;
use crate::index::{EntryIndex, Locator};

/// The last entry whose retention has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ExpiryBoundary {
    pub(super) position: Position,
    /// The message index that follows the entry, if the topic is indexed.
    pub(super) end_index: Option<u64>,
}

pub(super) struct Review {
    pub(super) log: AgeSearch,
    pub(super) locator: Option<Locator>,
    /// The retention limits to apply, or `None` if this review expires nothing.
    pub(super) limits: Option<Retention>,
    /// The last expired entry that the previous review found.
    pub(super) expired: Option<ExpiryBoundary>,
    /// The position after which no entry of the log may expire.
    pub(super) up_to: MarkDelete,
    /// The compacted ledger, if retention applies to it.
    pub(super) compacted: Option<Compacted>,
    /// The start of the uncompacted log, and the minimum age in ms of an entry that may be compacted. `None`
    /// if compaction is not due.
    pub(super) dirty: Option<(MarkDelete, u64)>,
}

/// The result of a retention review. Times are in ms since 1970.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) expired: Option<ExpiryBoundary>,
    /// Storage time of the next entry that can expire.
    pub(super) oldest_ms: Option<u64>,
    pub(super) compacted: Option<CompactedExpiry>,
    /// Storage time of the first uncompacted entry.
    pub(super) dirty_since_ms: Option<u64>,
    /// The last entry that is old enough to be compacted.
    pub(super) cleanable: Option<Position>,
}

impl Review {
    /// Returns the last entry of the offloaded ledgers whose retention has ended as a whole. It needs no read, so those
    /// ledgers expire on time while their object store is down.
    pub(super) fn expired_by_closing_time(&self) -> Option<ExpiryBoundary> {
        let list = &self.log.list;
        let before_ms = (self.log.now_ms + 1).saturating_sub(millis(self.limits?.time?));
        let old =
            list.iter().take_while(|(id, _)| list.span(*id).1.is_some_and(|closed_ms| closed_ms < before_ms));
        let boundaries = old.filter(|(_, info)| info.is_released()).filter_map(|(id, info)| {
            let position = Position::new(id, EntryId(info.entries()?.checked_sub(1)?));
            Some(ExpiryBoundary { position, end_index: info.indexes.map(|indexes| indexes.end) })
        });
        boundaries.filter(|boundary| self.up_to.covers(boundary.position) && self.compacted.is_none()).last()
    }

    pub(super) async fn run(&self) -> Result<Findings, TopicError> {
        let mut found = Findings { expired: self.expired, ..Findings::default() };
        if let Some(limits) = self.limits {
            self.find_expired(limits, &mut found).await?;
        }
        if let Some((mark, lag_ms)) = self.dirty {
            let from = self.log.list.next_after(mark);
            found.dirty_since_ms = self.log.at(from).await?.map(|(_, since)| since);
            found.cleanable = self.log.last_older(from, lag_ms).await?;
        }
        Ok(found)
    }

    async fn find_expired(&self, limits: Retention, found: &mut Findings) -> Result<(), TopicError> {
        let list = &self.log.list;
        let passed = self.expired.map(|expired| MarkDelete::after(expired.position));
        let from = list.next_after(passed.map_or(list.earliest(), |passed| passed.max(list.earliest())));
        let mut last = None;
        let mut bytes_left = None;
        if let Some(bytes) = limits.size_bytes {
            // The compacted ledger replaces the log up to its horizon, so only later entries of the log are
            // counted.
            let counted =
                self.compacted.as_ref().map_or(from, |compacted| list.next_valid(compacted.horizon()));
            let (beyond, left) = self.log.beyond(from.max(counted), bytes).await?;
            last = beyond;
            bytes_left = Some(left);
        }
        let before_ms = limits.time.map(|time| (self.log.now_ms + 1).saturating_sub(millis(time)));
        if let Some(before_ms) = before_ms {
            let young = self.log.first_since(from, before_ms).await?;
            found.oldest_ms = young.filter(|(young, _)| self.up_to.covers(*young)).map(|(_, since)| since);
            last = last.max(young.map_or(list.last_confirmed(), |(young, _)| list.previous(young)));
        }
        if let Some(position) =
            last.min(self.up_to.position()).filter(|last| from <= *last && list.holds(*last))
        {
            found.expired = Some(ExpiryBoundary { position, end_index: self.end_index(position).await? });
        }
        if let Some(compacted) = &self.compacted {
            let expiry = compacted.expiry(before_ms, bytes_left).await?;
            let last = expiry.last.map(|(position, end_index)| ExpiryBoundary { position, end_index });
            found.expired = found.expired.max(last);
            found.oldest_ms = found.oldest_ms.into_iter().chain(expiry.next_ms).min();
            found.compacted = Some(expiry);
        }
        Ok(())
    }

    async fn end_index(&self, position: Position) -> Result<Option<u64>, TopicError> {
        let Some(locator) = &self.locator else { return Ok(None) };
        let known = self
            .expired
            .and_then(|known| Some(EntryIndex { position: known.position, end_index: known.end_index? }));
        Ok(Some(locator.locate(position, known).await?.end_index))
    }
}
