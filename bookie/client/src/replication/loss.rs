//! Finds entries that no running bookie has, and lets an operator give them up.
//!
//! A lost entry is replaced by a placeholder with the same id, whose payload the caller supplies. The ledger then has
//! no hole, so copying, offloading and reading it need no special case. Its metadata records which entries are
//! placeholders. Only an operator's command may call the functions that change a ledger.

use super::census::{Select, Suspicions};
use super::copy::EntryCopier;
use super::inventory::{Inventory, not_responding, segments};
use super::metrics::Metrics;
use super::queue::Queue;
use super::{Settings, drain};
use crate::client::{Client, quorum_of};
use crate::error::LedgerError;
use crate::info::EntryLister;
use crate::metadata;
use crate::placement::{self, Constraints};
use crate::protocol::record;
use crate::reader::Reader;
use crate::{restore, reused_ids};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use magnetar_common::bookies::Bookies;
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::{BodyHeader, Digest};
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::v2::Flags;
use magnetar_proto_bookkeeper::{BookieId, Code, master_key};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The key in a ledger's custom metadata whose value lists the accepted losses, such as `5-9,120-`. A range without
/// an end says that the ledger was closed by force, and may have had further entries.
pub const LOST_ENTRIES: &str = "magnetar/lost-entries";

/// Maximum length of the value of [`LOST_ENTRIES`]. A longer list ends with an ellipsis.
const RECORD_BYTES_MAX: usize = 4096;
/// Maximum number of entries that are read or written concurrently.
const WINDOW_ENTRIES: usize = 256;
/// Maximum number of ledgers that are examined concurrently.
const CONCURRENCY_MAX: usize = 8;

/// The entries of one ledger that no running bookie returns.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The id of the ledger.
    pub ledger: LedgerId,
    /// The ledger's metadata at the time of the search.
    pub record: LedgerMetadata,
    /// The ids of the lost entries, in ascending order.
    pub entries: Vec<Range<u64>>,
    /// If the ledger is open and its end cannot be found, the id after its newest surviving entry.
    pub unknown_from: Option<u64>,
    /// The ledger's bookies that are not registered. They may still have the entries.
    pub unavailable: BTreeSet<BookieId>,
    /// The id after the newest entry that is known to exist.
    end: u64,
}

impl Loss {
    /// Returns the ranges of lost entries in the form of [`LOST_ENTRIES`].
    pub fn ranges(&self) -> Vec<String> {
        let known = self.entries.iter().map(|lost| format!("{}-{}", lost.start, lost.end - 1));
        known.chain(self.unknown_from.map(|first| format!("{first}-"))).collect()
    }
}

/// Returns the losses of the ledgers that `select` names, ordered by ledger. Changes nothing. Fails if a registered
/// bookie does not respond, because it may have the entries.
#[magnetar_common::boxed]
pub async fn find(client: &Client, select: Select<'_>) -> Result<Vec<Loss>, LedgerError> {
    let suspicions = Suspicions::read(client).await?;
    let bookies = client.directory().now();
    let mut scan = LedgerScan::new(client.metadata_store().clone(), client.env().clock.clone());
    let mut losses = Vec::new();
    let mut responding = BTreeSet::new();
    while let Some(page) = scan.next().await? {
        let mut searches = Vec::new();
        for (ledger, record) in page {
            if select(&record).is_none() {
                continue;
            }
            if suspicions.is_at_risk(ledger, &record) {
                searches.push(examine(client, ledger, record));
            } else {
                check_survivors(client, &bookies, ledger, &record, &mut responding).await?;
            }
        }
        let found: Vec<Loss> = stream::iter(searches).buffered(CONCURRENCY_MAX).try_collect().await?;
        losses
            .extend(found.into_iter().filter(|loss| !loss.entries.is_empty() || loss.unknown_from.is_some()));
    }
    Ok(losses)
}

/// Fails if the ledger has an unregistered bookie and another one that does not respond. A bookie that has crashed stays
/// registered until its session expires. The bookies in `responding` are not asked again.
async fn check_survivors(
    client: &Client,
    bookies: &Bookies,
    ledger: LedgerId,
    record: &LedgerMetadata,
    responding: &mut BTreeSet<BookieId>,
) -> Result<(), LedgerError> {
    let members = Vec::from_iter(record.segments.values().flatten());
    if members.iter().all(|bookie| bookies.is_registered(bookie)) {
        return Ok(());
    }
    for bookie in members {
        if !bookies.is_registered(bookie) || responding.contains(bookie) {
            continue;
        }
        let response = client.pool().get(bookie, ledger).read(ledger, None, Flags::NONE, None).await;
        if !matches!(response, Some((Code::Ok | Code::NoEntry | Code::NoLedger | Code::Io, _))) {
            return Err(not_responding(ledger, bookie));
        }
        responding.insert(bookie.clone());
    }
    Ok(())
}

async fn examine(client: &Client, ledger: LedgerId, record: LedgerMetadata) -> Result<Loss, LedgerError> {
    let inventory = Inventory::take(client, &EntryLister::default(), ledger, &record).await?;
    let is_readable = |entry: u64| is_readable(client, ledger, &record, &inventory, EntryId(entry));
    let mut entries: Vec<Range<u64>> = Vec::new();
    let mut unknown_from = None;
    let mut end = 0;
    for segment in segments(&record) {
        end = inventory.end_of(segment);
        // A bookie may still return an entry for which it does not vouch.
        let unlisted =
            (segment.first..end).filter(|entry| inventory.replicas(EntryId(*entry), segment.ensemble) == 0);
        for window in Vec::from_iter(unlisted).chunks(WINDOW_ENTRIES) {
            let readable = try_join_all(window.iter().copied().map(is_readable)).await?;
            for (entry, _) in window.iter().zip(readable).filter(|(_, is_readable)| !is_readable) {
                match entries.last_mut() {
                    Some(last) if last.end == *entry => last.end += 1,
                    _ => entries.push(*entry..entry + 1),
                }
            }
        }
        if segment.end.is_none() {
            let can_find_end = inventory.can_find_end(client, ledger, &record, EntryId(end)).await?;
            // While the ledger is open and usable, its writer may stay ahead of this loop.
            while (!can_find_end || record.state == LedgerState::InRecovery) && is_readable(end).await? {
                end += 1;
            }
            unknown_from = (!can_find_end).then_some(end);
        }
    }
    let members = record.segments.values().flatten();
    let unavailable = members.filter(|bookie| !inventory.includes(bookie)).cloned().collect();
    Ok(Loss { ledger, record, entries, unknown_from, unavailable, end })
}

/// Returns whether a registered bookie returns the entry.
async fn is_readable(
    client: &Client,
    ledger: LedgerId,
    record: &LedgerMetadata,
    inventory: &Inventory,
    entry: EntryId,
) -> Result<bool, LedgerError> {
    let digest = Digest::new(record.digest, &record.password);
    let ensemble = record.ensemble_of(entry);
    for slot in inventory.quorum.write_set(entry) {
        let bookie = &ensemble[slot];
        if !inventory.includes(bookie) {
            continue;
        }
        match client.pool().get(bookie, ledger).read(ledger, Some(entry), Flags::NONE, None).await {
            Some((Code::Ok, Some(body))) => {
                if digest.open(body, ledger, Some(entry)).is_ok() {
                    return Ok(true);
                }
            }
            Some((Code::NoEntry | Code::NoLedger | Code::Io, _)) => {}
            _ => return Err(not_responding(ledger, bookie)),
        }
    }
    Ok(false)
}

/// Begins to accept a loss that an operator has seen. Closes the ledger after its newest surviving entry, records the
/// loss, and replaces the unavailable bookies where others can take their place. Returns the entries that
/// [`write_placeholders`] must replace. Fails if a further bookie has become unavailable. Can be repeated after a failure.
///
/// If the ledger's end is unknown, `padding` further entries are added and returned. They stand for the unknown ones.
#[magnetar_common::boxed]
pub async fn accept(client: &Client, seen: &Loss, padding: u64) -> Result<Vec<Range<u64>>, LedgerError> {
    let store = client.metadata_store();
    let ledger = seen.ledger;
    restore::check_may_accept_loss(client, ledger).await?;
    let begin = |record: &LedgerMetadata| Ok(record::begin_recovery(record));
    let current = metadata::update(store, ledger, metadata::read(store, ledger).await?, begin).await?;
    if current.metadata.state == LedgerState::InRecovery {
        fence(client, ledger, &current.metadata).await?;
    }
    let loss = examine(client, ledger, current.metadata.clone()).await?;
    if let Some(bookie) = loss.unavailable.difference(&seen.unavailable).next() {
        let reason = format!("bookie {bookie} has become unavailable, so more may be lost than was shown");
        return Err(LedgerError::NotEnoughBookies { ledger, reason });
    }
    let mut accepted = loss.record.clone();
    let mut lost = loss.entries.clone();
    if accepted.state == LedgerState::InRecovery {
        let end = loss.end + if loss.unknown_from.is_some() { padding } else { 0 };
        match lost.last_mut() {
            Some(last) if last.end == loss.end => last.end = end,
            _ if end > loss.end => lost.push(loss.end..end),
            _ => {}
        }
        let last_entry = EntryId(end).prev();
        accepted.state =
            LedgerState::Closed { last_entry, length: length_before(client, &loss, loss.end).await? };
    }
    note_loss(&mut accepted, &loss);
    replace_unavailable(client, &loss, &mut accepted).await?;
    // The mark comes first, so that no new or lagging member is ever taken for complete.
    let members = accepted.segments.values().flatten().cloned().collect();
    Queue::new(store.clone()).mark(ledger, &members, true, client.env().clock.unix_ms()).await?;
    let change = |record: &LedgerMetadata| {
        if *record == accepted {
            return Ok(None);
        }
        if *record == loss.record {
            return Ok(Some(accepted.clone()));
        }
        let reason =
            "its metadata changed while the loss was being accepted; run the command again".to_owned();
        Err(LedgerError::DamagedMetadata { ledger, reason })
    };
    metadata::update(store, ledger, current, change).await?;
    tracing::warn!(%ledger, entries = loss.ranges().join(","), "an operator has accepted the loss of entries");
    Ok(lost)
}

/// Fences the ledger on every registered bookie of its last ensemble.
async fn fence(client: &Client, ledger: LedgerId, record: &LedgerMetadata) -> Result<(), LedgerError> {
    let bookies = client.directory().now();
    let key = Some(master_key(&record.password));
    for bookie in record.last_segment().1.iter().filter(|bookie| bookies.is_registered(bookie)) {
        match client.pool().get(bookie, ledger).read(ledger, None, Flags::RECOVERY_READ, key).await {
            Some((Code::Ok | Code::NoEntry | Code::NoLedger | Code::Io, _)) => {}
            _ => return Err(not_responding(ledger, bookie)),
        }
    }
    Ok(())
}

/// Returns the ledger's length up to the last surviving entry before `end`.
async fn length_before(client: &Client, loss: &Loss, mut end: u64) -> Result<u64, LedgerError> {
    if let Some(lost) = loss.entries.iter().find(|lost| lost.start < end && end <= lost.end) {
        end = lost.start;
    }
    let Some(last) = EntryId(end).prev() else { return Ok(0) };
    Reader::from_metadata(client.clone(), loss.ledger, loss.record.clone())?.length_at(last).await
}

fn note_loss(record: &mut LedgerMetadata, loss: &Loss) {
    let earlier = record.custom.get(LOST_ENTRIES).map(|text| String::from_utf8_lossy(text).into_owned());
    let mut text = earlier.unwrap_or_default();
    for range in loss.ranges() {
        if text.ends_with("...") || text.split(',').any(|known| known == range) {
            continue;
        }
        if !text.is_empty() {
            text.push(',');
        }
        text.push_str(if text.len() < RECORD_BYTES_MAX { &range } else { "..." });
    }
    if !text.is_empty() {
        record.custom.insert(LOST_ENTRIES.to_owned(), text.into());
    }
}

/// Replaces the unavailable bookies in `record`, as far as there are others. If one of them returns, readers then do
/// not get a mix of its entries and placeholders.
async fn replace_unavailable(
    client: &Client,
    loss: &Loss,
    record: &mut LedgerMetadata,
) -> Result<(), LedgerError> {
    let constraints = Constraints::from_metadata(record);
    let mut ineligible = Vec::from_iter(drain::draining(client.metadata_store()).await?);
    for ensemble in record.segments.values_mut() {
        for slot in 0..ensemble.len() {
            while loss.unavailable.contains(&ensemble[slot])
                && let Ok(by) = placement::replacement(client, &constraints, ensemble, slot, &ineligible)
            {
                if reused_ids::can_receive_replicas(client, loss.ledger, &loss.record, &by).await {
                    ensemble[slot] = by;
                } else {
                    ineligible.push(by);
                }
            }
        }
    }
    Ok(())
}

/// Stores placeholders with these payloads for consecutive lost entries from `first` on, on every registered bookie
/// of their write sets. The entries must be a range that [`accept`] has returned.
#[magnetar_common::boxed]
pub async fn write_placeholders(
    client: &Client,
    ledger: LedgerId,
    first: EntryId,
    payloads: Vec<Bytes>,
) -> Result<(), LedgerError> {
    let record = client.metadata(ledger).await?;
    assert!(matches!(record.state, LedgerState::Closed { .. }), "only a closed ledger may get placeholders");
    let quorum = quorum_of(ledger, &record)?;
    let length = match first.prev() {
        Some(before) => {
            Reader::from_metadata(client.clone(), ledger, record.clone())?.length_at(before).await?
        }
        None => 0,
    };
    let digest = Digest::new(record.digest, &record.password);
    let metrics = Metrics::default();
    let limiter = Mutex::new(Settings::default().limiter());
    let copier = EntryCopier::new(client, &metrics, &limiter, ledger, quorum, &record);
    let bookies = client.directory().now();
    let placeholders = Vec::from_iter((first.0..).map(EntryId).zip(payloads));
    for window in placeholders.chunks(WINDOW_ENTRIES) {
        let mut bodies: BTreeMap<&BookieId, Vec<_>> = BTreeMap::new();
        for (entry, payload) in window {
            let header =
                BodyHeader { ledger_id: ledger, entry_id: *entry, last_add_confirmed: entry.prev(), length };
            let head = Bytes::copy_from_slice(digest.seal(&header, payload).as_ref());
            let ensemble = record.ensemble_of(*entry);
            let write_set = quorum.write_set(*entry).map(|slot| &ensemble[slot]);
            let targets = Vec::from_iter(write_set.filter(|bookie| bookies.is_registered(bookie)));
            if targets.is_empty() {
                let reason = "no running bookie can take the place of the lost ones".to_owned();
                return Err(LedgerError::NotEnoughBookies { ledger, reason });
            }
            for bookie in targets {
                bodies.entry(bookie).or_default().push((*entry, (head.clone(), payload.clone())));
            }
        }
        for (bookie, bodies) in bodies {
            let written = copier.write(bodies, bookie).await;
            written.map_err(|error| LedgerError::NotEnoughBookies { ledger, reason: error.to_string() })?;
        }
    }
    // A worker that has failed on the lost entries retries at once.
    let members = record.segments.values().flatten().cloned().collect();
    Queue::new(client.metadata_store().clone())
        .mark(ledger, &members, true, client.env().clock.unix_ms())
        .await?;
    Ok(())
}
