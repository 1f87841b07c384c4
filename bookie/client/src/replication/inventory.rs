//! Asks the bookies of a ledger which of its entries they have. The replica census and the search for lost entries
//! use this module. A bookie that is not registered counts as having nothing.

use super::holdings::Holdings;
use super::repair::is_transient;
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::info::EntryLister;
use crate::last_segment::LastSegment;
use crate::protocol::fencing::Answer;
use crate::protocol::quorum::{Quorum, Slots};
use futures::future::{join_all, try_join_all};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::BookieId;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use std::collections::{BTreeMap, BTreeSet};

/// The entries of a ledger that share an ensemble.
#[derive(Clone, Copy)]
pub(crate) struct Segment<'a> {
    pub(crate) first: u64,
    /// The id after the segment's last entry, or `None` if the segment can still grow.
    pub(crate) end: Option<u64>,
    pub(super) ensemble: &'a [BookieId],
}

/// Returns the segments of a ledger in order.
pub(crate) fn segments(record: &LedgerMetadata) -> impl Iterator<Item = Segment<'_>> {
    let ledger_end = match record.state {
        LedgerState::Closed { last_entry, .. } => Some(last_entry.map_or(0, |last| last.0 + 1)),
        LedgerState::Open | LedgerState::InRecovery => None,
    };
    let ends = record.segments.keys().skip(1).map(|next| Some(next.0)).chain([ledger_end]);
    record.segments.iter().zip(ends).map(|((first, ensemble), end)| Segment { first: first.0, end, ensemble })
}

/// Returns the error for a registered bookie that gives no usable response.
pub(super) fn not_responding(ledger: LedgerId, bookie: &BookieId) -> LedgerError {
    LedgerError::NotEnoughBookies {
        ledger,
        reason: format!("bookie {bookie} is registered but does not respond"),
    }
}

/// The entries of one ledger for which its registered bookies vouch.
pub(super) struct Inventory {
    pub(super) quorum: Quorum,
    /// A bookie that cannot list its entries has an empty list.
    holdings: BTreeMap<BookieId, Holdings>,
}

impl Inventory {
    /// Lists the ledger's entries on each of its registered bookies. Fails if one of them is unreachable.
    pub(super) async fn take(
        client: &Client,
        lister: &EntryLister,
        ledger: LedgerId,
        record: &LedgerMetadata,
    ) -> Result<Self, LedgerError> {
        let bookies = client.directory().now();
        let members = BTreeSet::from_iter(record.segments.values().flatten());
        let mut lists = Vec::new();
        for bookie in members {
            let Some(address) = bookies.info(bookie).map(|info| info.address()) else { continue };
            lists.push(async move {
                let holdings = match lister.entries(client.pool().context(), bookie, &address, ledger).await {
                    Err(error) if is_transient(&error) => return Err(not_responding(ledger, bookie)),
                    Ok(Some(list)) => Holdings::decode(list).unwrap_or_default(),
                    Ok(None) | Err(_) => Holdings::default(),
                };
                Ok((bookie.clone(), holdings))
            });
        }
        let holdings = try_join_all(lists).await?.into_iter().collect();
        Ok(Self { quorum: quorum_of(ledger, record)?, holdings })
    }

    /// Returns whether the bookie was registered when the inventory was taken.
    pub(super) fn includes(&self, bookie: &BookieId) -> bool {
        self.holdings.contains_key(bookie)
    }

    /// Returns the number of bookies in the entry's write set that vouch for it.
    pub(super) fn replicas(&self, entry: EntryId, ensemble: &[BookieId]) -> usize {
        let has_entry =
            |slot: &usize| self.holdings.get(&ensemble[*slot]).is_some_and(|held| held.contains(entry));
        self.quorum.write_set(entry).filter(has_entry).count()
    }

    /// Returns the id after the segment's last entry. If the segment can still grow, that is its newest listed one.
    pub(super) fn end_of(&self, segment: Segment<'_>) -> u64 {
        let listed =
            segment.ensemble.iter().filter_map(|bookie| self.holdings.get(bookie)).map(Holdings::end);
        segment.end.unwrap_or_else(|| listed.fold(segment.first, u64::max))
    }

    /// Returns whether a recovery of the open ledger could find its end. `end` follows the newest known entry.
    pub(super) async fn can_find_end(
        &self,
        client: &Client,
        ledger: LedgerId,
        record: &LedgerMetadata,
        end: EntryId,
    ) -> Result<bool, LedgerError> {
        let last_segment = LastSegment::plain(client, ledger, record)?;
        let ensemble = record.last_segment().1;
        let slots = Vec::from_iter((0..ensemble.len()).filter(|slot| self.includes(&ensemble[*slot])));
        let last_segment = &last_segment;
        let ask = |slot: usize| async move {
            Ok::<_, LedgerError>((
                slot,
                last_segment.read_from(slot, None).await?,
                last_segment.read_from(slot, Some(end)).await?,
            ))
        };
        let mut conclusive = Slots::NONE;
        let mut denials = 0;
        let mut has_grown = false;
        for answers in join_all(slots.into_iter().map(ask)).await {
            let (slot, newest, next) = answers?;
            if newest != Answer::Unknown {
                conclusive.insert(slot);
            }
            denials += usize::from(next == Answer::Absent && self.quorum.keeps(end, slot));
            has_grown |= matches!(next, Answer::Entry(_));
        }
        Ok(self.quorum.is_covered(conclusive) && (has_grown || self.quorum.proves_absence(denials)))
    }
}
