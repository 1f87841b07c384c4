//! Reads entries across the ledgers of a topic.

use std::ops::Bound;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::channel::mpsc;
use magnetar_ledger::replication::loss::LOST_ENTRIES;
use magnetar_ledger::{Client, LedgerError, Reader};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};
use parking_lot::{Mutex, MutexGuard};

use super::error::MlError;
use super::ledger_list::{LedgerInfo, LedgerList, LedgerState};
use crate::offload::{BookieCopy, ObjectError, ObjectRef, Shape, Tier, is_complete, is_released};

/// Maximum number of closed ledgers whose readers are cached. This usually covers all subscriptions of a
/// topic that read at different positions. Each reader takes a few hundred bytes.
const MAX_CACHED_READERS: usize = 16;

/// Capacity of the channel that reports missing ledgers to the managed ledger. If the channel is full, the
/// next failed read reports the ledger again.
const MISSING_REPORTS_MAX: usize = 16;

/// A reader of confirmed entries. It is cheap to clone, and stays valid across rollovers and trims for the
/// life of the managed ledger.
#[derive(Clone)]
pub struct MlReader {
    shared: Arc<Shared>,
    skips_expired: bool,
}

/// The state that a managed ledger shares with its readers. Locks are held only for a lookup, never across an
/// await.
pub(super) struct Shared {
    client: Client,
    password: Bytes,
    view: Mutex<View>,
    /// Cached readers of closed ledgers, least recently used first.
    cache: Mutex<Vec<Reader>>,
    missing_ledgers: Mutex<mpsc::Sender<LedgerId>>,
    /// The broker's object stores, if it has any, and the managed ledger's name.
    pub(super) tier: OnceLock<(Arc<Tier>, String)>,
}

struct View {
    list: Arc<LedgerList>,
    /// Readers of the ledgers that are still being written. They get the last confirmed entry from the
    /// writer, without a request to a bookie.
    open: Vec<Reader>,
}

impl Shared {
    /// Creates the shared state and a channel that reports ledgers that no bookie stores. The managed ledger
    /// must remove the reported ledgers from its list.
    pub(super) fn new(
        client: Client,
        password: Bytes,
        list: LedgerList,
    ) -> (Arc<Self>, mpsc::Receiver<LedgerId>) {
        let view = View { list: Arc::new(list), open: Vec::new() };
        let (missing_ledgers, receiver) = mpsc::channel(MISSING_REPORTS_MAX);
        (
            Arc::new(Self {
                client,
                password,
                view: Mutex::new(view),
                cache: Mutex::default(),
                missing_ledgers: Mutex::new(missing_ledgers),
                tier: OnceLock::new(),
            }),
            receiver,
        )
    }

    /// Publishes a changed ledger list to the readers. Called when a ledger is added, closed or removed, not
    /// for each entry.
    pub(super) fn set_view(&self, list: LedgerList, open: Vec<Reader>) {
        // A ledger that is open again may get further ensembles, which its cached reader would not know.
        let is_current = |info: &LedgerInfo| !is_released(info) && info.state != LedgerState::Open;
        self.cache().retain(|reader| list.get(reader.id()).is_some_and(is_current));
        *self.view() = View { list: Arc::new(list), open };
    }

    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock()
    }

    fn cache(&self) -> MutexGuard<'_, Vec<Reader>> {
        self.cache.lock()
    }

    fn cached(&self, id: LedgerId) -> Option<Reader> {
        if let Some(open) = self.view().open.iter().find(|reader| reader.id() == id) {
            return Some(open.clone());
        }
        let mut cache = self.cache();
        let at = cache.iter().position(|reader| reader.id() == id)?;
        let reader = cache.remove(at);
        cache.push(reader.clone());
        Some(reader)
    }

    async fn reader_of(&self, id: LedgerId) -> Result<Reader, LedgerError> {
        if let Some(reader) = self.cached(id) {
            return Ok(reader);
        }
        let reader = self.client.open(id, &self.password).await?;
        let mut cache = self.cache();
        if cache.len() >= MAX_CACHED_READERS {
            cache.remove(0);
        }
        cache.push(reader.clone());
        Ok(reader)
    }

    /// Reads from the bookies while they have the ledger, and otherwise from its objects. The objects also serve a read
    /// that fails on the bookies, as one does when the ledger is released meanwhile.
    async fn read_either<T, B, F>(
        &self,
        at: Position,
        on_bookies: impl FnOnce(Reader) -> B,
        in_objects: impl FnOnce(Arc<Tier>, ObjectRef, Shape) -> F,
    ) -> Result<T, MlError>
    where
        B: Future<Output = Result<T, LedgerError>>,
        F: Future<Output = Result<T, ObjectError>>,
    {
        let ledger = at.ledger_id;
        let mut list = self.view().list.clone();
        let mut failure_of_copy = None;
        if let Some(id) = id_on_bookies(ledger, list.get(ledger).ok_or(LedgerError::NoSuchLedger(ledger))?) {
            let error = match async { on_bookies(self.reader_of(id).await?).await }.await {
                Ok(read) => return Ok(read),
                Err(error) => error,
            };
            if id == ledger {
                self.on_failed(ledger, &error).await;
            } else {
                self.cache().retain(|reader| reader.id() != id);
                failure_of_copy = Some(error.to_string());
            }
            list = self.view().list.clone();
            if !list.get(ledger).is_some_and(is_complete) {
                return Err(error.into());
            }
        }
        let info = list.get(ledger).expect("the ledger was found above");
        let unreadable = |reason: String| {
            let reason = failure_of_copy.clone().unwrap_or(reason);
            LedgerError::Unreadable { ledger, entry: at.entry_id, reason }
        };
        let no_store = || unreadable("the ledger is offloaded, and this broker has no --object-store".into());
        let (tier, name) = self.tier.get().ok_or_else(no_store)?;
        let streaming = || unreadable("Pulsar's streaming offload format is not supported".into());
        let object = objects_of(ledger, info).ok_or_else(streaming)?;
        let read = Box::pin(in_objects(Arc::clone(tier), object, Shape::of(info))).await;
        // The backup of a ledger that has a copy may have been deleted.
        if failure_of_copy.is_none() && !matches!(read, Err(ObjectError::Unavailable(_))) {
            tier.note_unreadable(name, ledger, read.is_err());
        }
        Ok(read.map_err(|error| unreadable(error.to_string()))?)
    }

    /// Handles a failed read: evicts the cached reader. Reports a closed ledger if no bookie stores it, and an open one
    /// if an operator has closed it by accepting a loss.
    async fn on_failed(&self, id: LedgerId, error: &LedgerError) {
        // The reader's metadata may be stale, because re-replication moves entries to other bookies.
        self.cache().retain(|reader| reader.id() != id);
        let is_open = self.view().open.iter().any(|reader| reader.id() == id);
        let is_missing = if is_open {
            self.client.metadata(id).await.is_ok_and(|record| record.custom.contains_key(LOST_ENTRIES))
        } else {
            matches!(error, LedgerError::NoSuchEntry(..)) && matches!(self.client.is_gone(id).await, Ok(true))
        };
        if is_missing {
            // If the channel is full, the next failed read reports the ledger again.
            _ = self.missing_ledgers.lock().try_send(id);
        }
    }
}

impl MlReader {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, skips_expired: true }
    }

    /// Returns a reader that also reads expired entries. Use it for internal searches, never to serve
    /// clients.
    pub fn with_expired(self) -> Self {
        Self { skips_expired: false, ..self }
    }

    /// Reads consecutive entries, from the first one at or after `from` up to and including `up_to`.
    ///
    /// `from` may be in a deleted ledger or past a ledger's end. `up_to` must be confirmed. Reading stops
    /// after `max_entries`, at about `max_bytes`, or before an offloaded ledger, but returns at least one
    /// entry if there is one. A large last entry can exceed `max_bytes`. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Fails only if the first entry cannot be read. The caller may retry.
    #[magnetar_common::boxed]
    pub async fn read(
        &self,
        from: Position,
        max_entries: usize,
        max_bytes: usize,
        up_to: Position,
    ) -> Result<Vec<(Position, Bytes)>, MlError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut next = from;
        while entries.len() < max_entries && (entries.is_empty() || bytes < max_bytes) {
            let Some((ledger, first, last)) = self.range_at(next, max_entries - entries.len(), up_to) else {
                break;
            };
            // Each offloaded ledger may take a slow request, which must not delay the entries before it.
            let is_offloaded = || self.shared.view().list.get(ledger).is_some_and(is_released);
            if !entries.is_empty() && first == EntryId::ZERO && is_offloaded() {
                break;
            }
            match self.read_ledger(ledger, first, last, max_bytes.saturating_sub(bytes).max(1)).await {
                Ok(batch) => {
                    let Some((end, _)) = batch.last() else { break };
                    next = Position::new(ledger, end.next());
                    let is_cut_short = *end < last;
                    bytes += batch.iter().map(|(_, payload)| payload.len()).sum::<usize>();
                    entries
                        .extend(batch.into_iter().map(|(id, payload)| (Position::new(ledger, id), payload)));
                    // The next entry would exceed the limit, and a caller that drops it would read it twice.
                    if is_cut_short && bytes >= max_bytes / 2 {
                        break;
                    }
                }
                // The entries read so far are returned. The next read reports the error.
                Err(_) if !entries.is_empty() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(entries)
    }

    /// Returns the size in bytes of a ledger up to and including the entry at `position`, which must be
    /// confirmed. Cancel-safe.
    #[magnetar_common::boxed]
    pub async fn length_at(&self, position: Position) -> Result<u64, MlError> {
        let entry = position.entry_id;
        let on_bookies = |reader: Reader| async move { reader.length_at(entry).await };
        let in_objects =
            |tier: Arc<Tier>, object, shape| async move { tier.length_at(&object, shape, entry).await };
        self.shared.read_either(position, on_bookies, in_objects).await
    }

    /// Returns the ledger and the inclusive range of entries to read next.
    fn range_at(&self, from: Position, max: usize, up_to: Position) -> Option<(LedgerId, EntryId, EntryId)> {
        let list = self.shared.view().list.clone();
        let mut first = list.valid_from(from);
        if let Some(expired) = list.expired().filter(|_| self.skips_expired) {
            first = first.max(list.next_valid(expired));
        }
        if first > up_to || max == 0 {
            return None;
        }
        let end = if first.ledger_id == up_to.ledger_id {
            up_to.entry_id
        } else {
            EntryId(list.get(first.ledger_id)?.entries()?.checked_sub(1)?)
        };
        let last = end.0.min(first.entry_id.0.saturating_add(max as u64 - 1));
        Some((first.ledger_id, first.entry_id, EntryId(last)))
    }

    /// Reads consecutive confirmed entries of one ledger, at least one.
    pub(crate) async fn read_ledger(
        &self,
        id: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    ) -> Result<Vec<(EntryId, Bytes)>, MlError> {
        let on_bookies = |reader: Reader| async move { reader.read(first, last, max_bytes).await };
        let in_objects = |tier: Arc<Tier>, object, shape| async move {
            let read = tier.read(&object, shape, first, last, max_bytes).await?;
            let list = self.shared.view().list.clone();
            let mut ahead = read.ahead;
            for (next, info) in list.shared((Bound::Excluded(id), Bound::Unbounded)) {
                let Some(object) = objects_of(*next, info)
                    .filter(|_| ahead.blocks > 0 && id_on_bookies(*next, info).is_none())
                else {
                    break;
                };
                ahead = tier.read_ahead(object, Shape::of(info), ahead);
            }
            Ok(read.entries)
        };
        self.shared.read_either(Position::new(id, first), on_bookies, in_objects).await
    }
}

/// Returns the id under which the bookies have all entries of a ledger.
fn id_on_bookies(id: LedgerId, info: &LedgerInfo) -> Option<LedgerId> {
    if is_released(info) {
        BookieCopy::of(info).filter(|copy| copy.is_complete).map(|copy| copy.id)
    } else {
        Some(id)
    }
}

fn objects_of(id: LedgerId, info: &LedgerInfo) -> Option<ObjectRef> {
    ObjectRef::of(id, info.offload.as_ref()?)
}
