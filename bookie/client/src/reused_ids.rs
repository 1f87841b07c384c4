//! Prevents two ledgers with the same id from being mixed. A metadata store that is restored from a backup
//! allocates ids again while bookies still hold entries under those ids.
//!
//! Before a bookie joins an ensemble or receives replicas, it must confirm that it has no ledger with that
//! id. An inconclusive response is not a confirmation. The responses are cached until the ledger is created.

use crate::client::Client;
use crate::error::LedgerError;
use crate::reader::Reader;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use magnetar_common::layout;
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::entry::Digest;
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::v2::Flags;
use magnetar_proto_bookkeeper::{BookieId, Code};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Timeout for asking a bookie whether it has a ledger id. A bookie that times out is not chosen for the
/// ledger.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Maximum number of ledger ids whose eligible bookies are cached. The bookies are queried again for an
/// evicted id.
const REMEMBERED_MAX: usize = 16_384;
/// Number of entries that are compared to decide whether a bookie's data belongs to this ledger. In an
/// ensemble of up to this size, every bookie stores at least one of them.
const COMPARED: u64 = 16;

/// A bookie's response to the question whether it has a ledger with a given id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Word {
    /// The bookie has no ledger with this id.
    Free,
    /// The bookie has, or had, a ledger with this id.
    Taken,
    /// The bookie cannot determine whether it had the ledger, for example because it has lost data.
    Unsure,
    /// The bookie did not respond.
    Silent,
}

/// A cache of the bookies that confirmed that a newly allocated ledger id is unused.
#[derive(Default)]
pub(crate) struct ReusedIds {
    /// The bookies that may store each new ledger, keyed by ledger id.
    fit: Mutex<BTreeMap<LedgerId, Arc<[BookieId]>>>,
    /// Whether the one-time check for a reset id counter has been done; see [`is_behind`].
    has_looked_ahead: AtomicBool,
}

impl ReusedIds {
    /// Returns the sorted list of bookies that may store the new ledger, or `None` if the id has not been
    /// checked.
    pub(crate) fn fit(&self, ledger: LedgerId) -> Option<Arc<[BookieId]>> {
        self.remembered().get(&ledger).cloned()
    }

    fn remember(&self, ledger: LedgerId, fit: Vec<BookieId>) {
        let mut remembered = self.remembered();
        // The list usually equals the previous id's list, so the allocation is shared.
        let last = remembered.last_key_value().map(|(_, last)| last);
        let fit = last.filter(|last| ***last == *fit).cloned().unwrap_or_else(|| fit.into());
        remembered.insert(ledger, fit);
        if remembered.len() > REMEMBERED_MAX {
            remembered.pop_first();
        }
    }

    /// Removes the cached bookies of a ledger after the ledger has been created.
    pub(crate) fn forget(&self, ledger: LedgerId) {
        self.remembered().remove(&ledger);
    }

    fn remembered(&self) -> MutexGuard<'_, BTreeMap<LedgerId, Arc<[BookieId]>>> {
        self.fit.lock()
    }
}

/// The result of checking a ledger id on all bookies with [`look`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// No responding bookie has the id. `fit` is the number of bookies that may store the ledger, and
    /// `unsure` the number whose response was inconclusive.
    Free { fit: usize, unsure: usize },
    /// Another ledger has, or had, this id.
    Taken,
}

/// Allocates a ledger id that no responding bookie has. Starts a new id range if the allocated id turns out
/// to be in use.
pub(crate) async fn new_id(client: &Client) -> Result<LedgerId, LedgerError> {
    loop {
        let id = client.ids().take().await?;
        if is_behind(client, id).await? || look(client, id, false).await == Found::Taken {
            client.ids().leap_over(id).await?;
        } else {
            return Ok(id);
        }
    }
}

/// Checks on all bookies whether a ledger id is in use, and caches the bookies that may store the ledger.
/// Waits for recently failed bookies only if `patient` is set.
pub(crate) async fn look(client: &Client, id: LedgerId, patient: bool) -> Found {
    let bookies = client.directory().now();
    let all = bookies.writable().chain(bookies.read_only()).map(|(bookie, _)| bookie);
    let mut awaited = 0;
    let mut answers = FuturesUnordered::new();
    for bookie in all {
        let is_awaited = patient || !client.pool().has_failed(bookie);
        awaited += usize::from(is_awaited);
        answers.push(async move { (bookie, is_awaited, ask(client, bookie, id).await) });
    }
    let (mut fit, mut unsure) = (Vec::new(), 0);
    while awaited > 0
        && let Some((bookie, is_awaited, word)) = answers.next().await
    {
        awaited -= usize::from(is_awaited);
        match word {
            Word::Taken => return Found::Taken,
            Word::Unsure if !client.ids().is_certain(id) => unsure += 1,
            Word::Free | Word::Unsure => fit.push(bookie.clone()),
            Word::Silent => {}
        }
    }
    fit.sort_unstable();
    let found = Found::Free { fit: fit.len(), unsure };
    client.reused_ids().remember(id, fit);
    found
}

/// Waits up to `registration_wait` until `count` bookies may store the ledger. Returns false if the caller
/// must allocate another id.
pub(crate) async fn wait_for_fit(client: &Client, id: LedgerId, count: usize) -> Result<bool, LedgerError> {
    /// Delay before the bookies are queried again.
    const PAUSE: Duration = Duration::from_millis(100);
    if client.reused_ids().fit(id).is_none() {
        client.reused_ids().remember(id, Vec::new());
    }
    let enough = async {
        while client.reused_ids().fit(id).is_none_or(|fit| fit.len() < count) {
            client.directory().wait_for_writable(count).await;
            match look(client, id, true).await {
                Found::Taken => {
                    client.ids().leap_over(id).await?;
                    return Ok(false);
                }
                Found::Free { fit, .. } if fit >= count => {}
                // Bookies that lost data stay inconclusive until they are repaired. An id from a new range is
                // known to be unused, so those bookies can store it.
                Found::Free { fit, unsure } if fit + unsure >= count => {
                    client.ids().leap_over(id).await?;
                    return Ok(false);
                }
                Found::Free { .. } => client.env().clock.sleep(PAUSE).await,
            }
        }
        Ok::<bool, LedgerError>(true)
    };
    // After a timeout, the caller goes on to choose bookies, which fails with a more specific error.
    tokio::time::timeout(client.config().registration_wait, enough).await.unwrap_or(Ok(true))
}

/// Returns the candidates that must not replace a failed bookie: those outside the ledger's ensembles that do
/// not confirm that they have no ledger with this id.
pub(crate) async fn unfit(
    client: &Client,
    id: LedgerId,
    record: &LedgerMetadata,
    bookies: Vec<BookieId>,
) -> Vec<BookieId> {
    let asked = bookies.into_iter().filter(|bookie| !is_named(record, bookie));
    let words = asked.map(|bookie| async move {
        let word = ask(client, &bookie, id).await;
        let fit = word == Word::Free || (word == Word::Unsure && client.ids().is_certain(id));
        (!fit).then_some(bookie)
    });
    join_all(words).await.into_iter().flatten().collect()
}

/// Returns whether replicas of the ledger may be written to the bookie. They may if the bookie is in one of
/// the ledger's ensembles, has no entries under this id, or has entries that match the ledger's.
pub(crate) async fn takes_copies(
    client: &Client,
    ledger: LedgerId,
    record: &LedgerMetadata,
    bookie: &BookieId,
) -> bool {
    if is_named(record, bookie) {
        return true;
    }
    let digest = Digest::new(record.digest, &record.password);
    // `None` means that the bookie has lost data and cannot report its newest entry. In that case all entries
    // are copied anyway.
    let newest = match read(client, bookie, ledger, None).await {
        Some((Code::NoLedger | Code::NoEntry, _)) => return true,
        Some((Code::Ok, Some(newest))) => match digest.open(newest, ledger, None) {
            Ok((newest, _)) => Some(newest.entry_id),
            Err(_) => return false,
        },
        Some((Code::Io, _)) => None,
        _ => return false,
    };
    let Ok(reader) = Reader::of_record(client.clone(), ledger, record.clone()) else { return false };
    let last = match (&record.state, newest) {
        // The bookie may hold unacknowledged entries past the end of a closed ledger, and those cannot be
        // compared.
        (LedgerState::Closed { last_entry: Some(last), .. }, newest) => {
            newest.map_or(*last, |newest| newest.min(*last))
        }
        (LedgerState::Open | LedgerState::InRecovery, Some(newest)) => newest,
        _ => return false,
    };
    let mut compared = 0;
    for entry in (last.0.saturating_sub(COMPARED - 1)..=last.0).map(EntryId) {
        let theirs = match read(client, bookie, ledger, Some(entry)).await {
            // The bookie has lost data but is sure that this entry is absent, so its entries may belong to
            // another ledger.
            Some((Code::NoEntry, _)) if newest.is_none() => return false,
            Some((Code::NoEntry, _)) => continue,
            Some((Code::Io, _)) if newest.is_none() => continue,
            Some((Code::Ok, Some(body))) => digest.open(body, ledger, Some(entry)),
            _ => return false,
        };
        let (Ok((theirs, copy)), Ok((ours, payload))) = (theirs, reader.read_one(entry).await) else {
            return false;
        };
        if (theirs.length, copy) != (ours.length, payload) {
            tracing::warn!(%ledger, %bookie, %entry, "the bookie holds a different ledger with the same id; not copying entries to it");
            return false;
        }
        compared += 1;
    }
    compared > 0 || newest.is_none()
}

/// Returns whether every bookie in the cluster and in the ledger's ensembles reports that it does not have
/// the ledger. Checking only the ensembles is not enough, because re-replication may have moved entries since
/// the metadata was written.
pub(crate) async fn is_gone(client: &Client, ledger: LedgerId) -> Result<bool, LedgerError> {
    let record = client.metadata(ledger).await?;
    let known = client.metadata_store().children(layout::COOKIES).await?;
    let known = known.iter().filter_map(|name| BookieId::new(name).ok());
    let all: BTreeSet<BookieId> = record.segments.into_values().flatten().chain(known).collect();
    // The read requests entry 0. For a deleted ledger, a bookie answers a read of the newest entry with "id
    // in use", and a read of any specific entry with `NoLedger`.
    let words = all.iter().map(|bookie| read(client, bookie, ledger, Some(EntryId(0))));
    Ok(join_all(words).await.iter().all(|answer| matches!(answer, Some((Code::NoLedger, _)))))
}

fn is_named(record: &LedgerMetadata, bookie: &BookieId) -> bool {
    record.segments.values().any(|ensemble| ensemble.contains(bookie))
}

/// Returns whether the id counter has been reset, which shows as bookies having ids that are not yet
/// allocated. The check runs once, with the first id; a later reset shows in the allocated ids themselves.
async fn is_behind(client: &Client, id: LedgerId) -> Result<bool, LedgerError> {
    if client.reused_ids().has_looked_ahead.load(Ordering::Relaxed) {
        return Ok(false);
    }
    let bookies = client.directory().now();
    let looks = bookies.writable().map(|(bookie, _)| async move {
        let looks = to_come(id).map(|later| async move { (later, ask(client, bookie, later).await) });
        join_all(looks).await
    });
    let words: Vec<(LedgerId, Word)> = join_all(looks).await.into_iter().flatten().collect();
    if words.iter().any(|(_, word)| *word != Word::Silent) {
        client.reused_ids().has_looked_ahead.store(true, Ordering::Relaxed);
    }
    match words.iter().filter(|(_, word)| *word == Word::Taken).map(|(later, _)| *later).max() {
        // Another client may have just allocated that id legitimately. In that case the next id from the
        // counter is higher.
        Some(known) => Ok(client.ids().take().await? <= known),
        None => Ok(false),
    }
}

/// Returns a sample of the ids after `id`, at growing distances. If ledgers were created after the backup,
/// the sample hits some of them even if the earliest were deleted.
fn to_come(id: LedgerId) -> impl Iterator<Item = LedgerId> {
    let end = (id.0 >> 32 << 32) + i32::MAX as u64;
    let distances = std::iter::successors(Some(1_u64), |distance| Some(distance + 1 + distance / 32));
    distances.map(move |distance| LedgerId(id.0 + distance)).take_while(move |later| later.0 < end)
}

async fn ask(client: &Client, bookie: &BookieId, ledger: LedgerId) -> Word {
    match read(client, bookie, ledger, None).await {
        Some((Code::NoLedger, _)) => Word::Free,
        Some((Code::Ok | Code::NoEntry, _)) => Word::Taken,
        Some(_) => Word::Unsure,
        None => {
            client.pool().note_failure(bookie);
            Word::Silent
        }
    }
}

async fn read(
    client: &Client,
    bookie: &BookieId,
    ledger: LedgerId,
    entry: Option<EntryId>,
) -> crate::connection::ReadAnswer {
    tokio::select! {
        answer = client.pool().get(bookie).read(ledger, entry, Flags::NONE, None) => answer,
        () = client.env().clock.sleep(ANSWER_MAX) => None,
    }
}
