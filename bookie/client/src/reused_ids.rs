//! Keeps ledgers apart that have the same id. When the metadata store is restored from a backup, it gives out
//! ids a second time, while bookies still hold entries written under them.
//!
//! Before a bookie is named in a ledger's record, or given copies, it must have said that it knows no ledger
//! of that id. "Cannot tell" does not count as "no". The answers are remembered until the ledger is created.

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

/// A bookie that takes longer to answer is not chosen.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// Ids whose answers are remembered. For older ones the bookies are asked again.
const REMEMBERED_MAX: usize = 16_384;
/// Entries to compare before what a bookie holds counts as copies of this ledger. With an ensemble of up to
/// this size, each bookie has one of them.
const COMPARED: u64 = 16;

/// What a bookie knows of an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Word {
    /// No ledger of this id.
    Free,
    /// A ledger of this id.
    Taken,
    /// It has lost data and cannot tell.
    Unsure,
    /// It did not answer.
    Silent,
}

/// The answers of the bookies for ids that are about to be used.
#[derive(Default)]
pub(crate) struct ReusedIds {
    /// By id: the bookies that may hold the new ledger.
    fit: Mutex<BTreeMap<LedgerId, Arc<[BookieId]>>>,
    /// Whether bookies were asked about ids after the next one; see [`is_behind`].
    has_looked_ahead: AtomicBool,
}

impl ReusedIds {
    /// The bookies that may hold this new ledger, sorted; `None` if they have not been asked.
    pub(crate) fn fit(&self, ledger: LedgerId) -> Option<Arc<[BookieId]>> {
        self.remembered().get(&ledger).cloned()
    }

    fn remember(&self, ledger: LedgerId, fit: Vec<BookieId>) {
        let mut remembered = self.remembered();
        // Mostly the list is the last one: share it.
        let last = remembered.last_key_value().map(|(_, last)| last);
        let fit = last.filter(|last| ***last == *fit).cloned().unwrap_or_else(|| fit.into());
        remembered.insert(ledger, fit);
        if remembered.len() > REMEMBERED_MAX {
            remembered.pop_first();
        }
    }

    /// The ledger was made.
    pub(crate) fn forget(&self, ledger: LedgerId) {
        self.remembered().remove(&ledger);
    }

    fn remembered(&self) -> MutexGuard<'_, BTreeMap<LedgerId, Arc<[BookieId]>>> {
        self.fit.lock()
    }
}

/// The outcome of [`look`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// No bookie that answered knows the id. `fit` bookies may hold the ledger, `unsure` ones cannot tell.
    Free { fit: usize, unsure: usize },
    /// There is, or was, another ledger of this id.
    Taken,
}

/// An id that no bookie knows.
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

/// Asks all bookies about an id, and remembers which may hold its ledger. Waits for bookies that have failed
/// lately only if `patient`.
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

/// Waits for a while until enough bookies may hold the ledger. False: take another id.
pub(crate) async fn wait_for_fit(client: &Client, id: LedgerId, count: usize) -> Result<bool, LedgerError> {
    /// Between two rounds of questions.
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
                // The unsure ones stay so until they are repaired. For an id of a new upper half no answer is
                // needed.
                Found::Free { fit, unsure } if fit + unsure >= count => {
                    client.ids().leap_over(id).await?;
                    return Ok(false);
                }
                Found::Free { .. } => client.env().clock.sleep(PAUSE).await,
            }
        }
        Ok::<bool, LedgerError>(true)
    };
    // If time is up, choosing bookies fails with the right error.
    tokio::time::timeout(client.config().registration_wait, enough).await.unwrap_or(Ok(true))
}

/// The bookies that must not take the place of a failed one: they know the id although the record does not
/// name them, or they do not answer.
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

/// Whether a bookie may be given copies of a ledger: the record names it, or all that it holds under this id,
/// if anything, are copies already.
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
    // `None`: it has lost data and cannot tell. Then everything is copied anyway.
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
        // Behind the end there may be entries that were sent and never acknowledged.
        (LedgerState::Closed { last_entry: Some(last), .. }, newest) => {
            newest.map_or(*last, |newest| newest.min(*last))
        }
        (LedgerState::Open | LedgerState::InRecovery, Some(newest)) => newest,
        _ => return false,
    };
    let mut compared = 0;
    for entry in (last.0.saturating_sub(COMPARED - 1)..=last.0).map(EntryId) {
        let theirs = match read(client, bookie, ledger, Some(entry)).await {
            // It has lost data, but knows this entry to be absent: what it holds may be of another ledger.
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
            tracing::warn!(%ledger, %bookie, %entry, "a bookie holds another ledger under the same number; it gets no copies");
            return false;
        }
        compared += 1;
    }
    compared > 0 || newest.is_none()
}

/// Whether every bookie of the cluster, and every one that the record names, says that it knows no such
/// ledger. The record alone may be out of date, because re-replication moves copies.
pub(crate) async fn is_gone(client: &Client, ledger: LedgerId) -> Result<bool, LedgerError> {
    let record = client.metadata(ledger).await?;
    let known = client.metadata_store().children(layout::COOKIES).await?;
    let known = known.iter().filter_map(|name| BookieId::new(name).ok());
    let all: BTreeSet<BookieId> = record.segments.into_values().flatten().chain(known).collect();
    // Asked for the newest entry of a ledger that it has deleted, a bookie says that the id is taken. Asked
    // for any other, that the ledger is gone.
    let words = all.iter().map(|bookie| read(client, bookie, ledger, Some(EntryId(0))));
    Ok(join_all(words).await.iter().all(|answer| matches!(answer, Some((Code::NoLedger, _)))))
}

fn is_named(record: &LedgerMetadata, bookie: &BookieId) -> bool {
    record.segments.values().any(|ensemble| ensemble.contains(bookie))
}

/// Whether bookies know ids that the metadata store has yet to give out. Asked once, with the first id: later
/// the ids themselves show it.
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
        // Another client may have been given that id meanwhile: then the next one is above it.
        Some(known) => Ok(client.ids().take().await? <= known),
        None => Ok(false),
    }
}

/// Ids after this one at growing distances. If ledgers were created since the backup, some of these are among
/// them, even if the first were deleted.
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
