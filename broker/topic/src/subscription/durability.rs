//! When a durable subscription's cursor is written, and who is told.
//!
//! One write is under way at a time; what changes meanwhile goes into the next one. An acknowledgement whose client
//! waits for the answer is written at once, others at most every [`PERSIST_EVERY`]. After a large write the next one
//! waits longer: a cursor with a million holes must not keep the bookies busy with nothing else.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_log::cursor::{Cursor, CursorError, CursorStore, Written};
use magnetar_broker_log::managed_ledger::{MarkDelete, Unused};
use magnetar_broker_log::trouble::Trouble;
use tokio::task::JoinHandle;

use crate::client::{AckError, Client};
use crate::error::TopicError;
use crate::event::Events;
use crate::request::Name;
use crate::upkeep::with_time_to_return;

/// Unconfirmed acknowledgements may be lost for this long by a crash: their messages are delivered again.
const PERSIST_EVERY: Duration = Duration::from_millis(100);

/// A cursor's share of what bookies can write, in bytes per second.
const BYTES_PER_SECOND: u64 = 32 << 20;

/// Pause after a write to the metadata store: all cursors do that at the same time, when there are no bookies.
const HEAD_EVERY: Duration = Duration::from_secs(1);

/// Pause after a write that failed.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// For this long an acknowledgement whose client waits for the answer is tried; well below what clients wait for an answer.
const PATIENCE: Duration = Duration::from_secs(10);

static UNWRITTEN: Trouble = Trouble::new("make acknowledgements durable");

/// Told by a write task: this subscription's write has ended.
pub(crate) struct Stored(pub Name);

/// A client that waits until its acknowledgement is durable. It hears an error if this is dropped, wherever that is: some do
/// nothing else, not even connect again, until they have their answer.
pub struct AckWaiter {
    client: Arc<dyn Client>,
    consumer_id: u64,
    request_id: u64,
    is_answered: bool,
}

impl AckWaiter {
    /// `request_id` is the client's own, and comes back with the answer.
    pub fn new(client: Arc<dyn Client>, consumer_id: u64, request_id: u64) -> Self {
        AckWaiter { client, consumer_id, request_id, is_answered: false }
    }

    pub(crate) fn answer(mut self, outcome: Result<(), AckError>) {
        self.send(outcome);
    }

    fn send(&mut self, outcome: Result<(), AckError>) {
        self.is_answered = true;
        self.client.acknowledged(self.consumer_id, self.request_id, outcome);
    }
}

impl Drop for AckWaiter {
    fn drop(&mut self) {
        if !self.is_answered {
            self.send(Err(AckError::Gone));
        }
    }
}

type Write = JoinHandle<(CursorStore, Result<Written, CursorError>)>;

/// Versions count changes of the cursor: `durable <= writing <= version`.
pub(crate) struct Durability {
    /// `None` exactly while `write` is under way.
    store: Option<CursorStore>,
    write: Option<Write>,
    version: u64,
    writing: u64,
    durable: u64,
    writing_mark: MarkDelete,
    durable_mark: MarkDelete,
    /// When the next write is wanted; `None`: nothing to write.
    due: Option<Duration>,
    /// No write begins earlier.
    not_before: Duration,
    /// In the order in which they came, with the version and the time at which they did.
    waiters: VecDeque<(u64, Duration, AckWaiter)>,
    /// Why the last write failed; `None` once one went well.
    last_error: Option<String>,
    /// When a consumer was connected last, in ms since 1970.
    last_active_ms: u64,
    /// When the previous owner last recorded that the cursor was unused, in ms since 1970.
    taken_at_ms: u64,
    /// The cursor's head may say that it is unused.
    is_recorded_as_unused: bool,
}

fn pause_after(written: Written) -> Duration {
    match written {
        Written::Ledger(bytes) => Duration::from_millis(bytes as u64 * 1_000 / BYTES_PER_SECOND),
        Written::Head => HEAD_EVERY,
    }
}

impl Durability {
    /// Over a store that holds the cursor as it is.
    pub(crate) fn new(store: CursorStore, mark: MarkDelete) -> Self {
        Durability {
            last_active_ms: store.unused_since_ms(),
            taken_at_ms: store.taken_written_ms(),
            is_recorded_as_unused: false,
            store: Some(store),
            write: None,
            version: 0,
            writing: 0,
            durable: 0,
            writing_mark: mark,
            durable_mark: mark,
            due: None,
            not_before: Duration::ZERO,
            waiters: VecDeque::new(),
            last_error: None,
        }
    }

    pub(crate) fn last_active_ms(&self) -> u64 {
        self.last_active_ms
    }

    /// Written when the cursor is closed.
    pub(crate) fn note_active(&mut self, now_ms: u64) {
        self.last_active_ms = now_ms;
    }

    pub(crate) fn give_time_to_return(&mut self, age: Duration, now_ms: u64) {
        let unused = Unused { since_ms: self.last_active_ms, closed_ms: self.taken_at_ms };
        self.last_active_ms = with_time_to_return(unused, age, now_ms);
    }

    pub(crate) fn is_recorded_as_unused(&self) -> bool {
        self.is_recorded_as_unused
    }

    /// Records since when the cursor has had no consumer, or with `None` that it may have one. Durable when this returns.
    pub(crate) async fn record_unused(
        &mut self,
        since_ms: Option<u64>,
        cursor: &Cursor,
    ) -> Result<(), TopicError> {
        self.on_stored(Duration::ZERO).await?;
        let Some(store) = &mut self.store else { return Err(TopicError::closed()) };
        // A write that fails may have happened.
        self.is_recorded_as_unused = true;
        let recorded = store.record_unused(since_ms, cursor.snapshot()).await;
        recorded.map_err(|error| TopicError::Metadata(error.to_string()))?;
        self.is_recorded_as_unused = since_ms.is_some();
        Ok(())
    }

    /// What a crash would fall back to: ledgers below it are not needed for this subscription.
    pub(crate) fn durable_mark_delete(&self) -> MarkDelete {
        self.durable_mark
    }

    /// The cursor changed; `waiter` is answered when that is durable.
    pub(crate) fn changed(&mut self, waiter: Option<AckWaiter>, now: Duration) {
        self.version += 1;
        match waiter {
            Some(waiter) => {
                self.waiters.push_back((self.version, now, waiter));
                self.due = Some(now);
            }
            None => {
                self.due.get_or_insert(now + PERSIST_EVERY);
            }
        }
    }

    /// The cursor changed, and that is to be written at once. Answers which version it is now.
    pub(crate) fn changed_now(&mut self, now: Duration) -> u64 {
        self.version += 1;
        self.due = Some(now);
        self.version
    }

    /// The version that a crash would fall back to.
    pub(crate) fn durable_version(&self) -> u64 {
        self.durable
    }

    /// Everything is durable.
    pub(crate) fn is_settled(&self) -> bool {
        self.write.is_none() && self.due.is_none()
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        let write = self.due.filter(|_| self.write.is_none()).map(|due| due.max(self.not_before));
        let overdue = self.waiters.front().map(|(_, since, _)| *since + PATIENCE);
        write.into_iter().chain(overdue).min()
    }

    /// Begins a write if one is due.
    pub(crate) fn write_if_due(&mut self, cursor: &Cursor, name: &Name, events: &Events, now: Duration) {
        if self.due.is_none_or(|due| due.max(self.not_before) > now) {
            return;
        }
        let Some(mut store) = self.store.take() else { return };
        self.due = None;
        self.begin(cursor);
        let (snapshot, name, events) = (cursor.snapshot(), name.clone(), events.clone());
        self.write = Some(tokio::spawn(async move {
            let result = store.persist(snapshot).await;
            // The topic may be gone by now.
            events.tell(Stored(name));
            (store, result)
        }));
    }

    fn begin(&mut self, cursor: &Cursor) {
        self.writing = self.version;
        self.writing_mark = cursor.mark_delete();
    }

    /// Takes the result of the write under way, waiting for it. Answers whether the cursor became more durable.
    pub(crate) async fn on_stored(&mut self, now: Duration) -> Result<bool, TopicError> {
        let Some(write) = self.write.take() else { return Ok(false) };
        let (store, result) =
            write.await.map_err(|error| TopicError::Persistence(format!("write the cursor: {error}")))?;
        self.store = Some(store);
        match result {
            Ok(written) => {
                self.not_before = now + pause_after(written);
                self.written();
                Ok(true)
            }
            Err(error) if error.is_final() => Err(TopicError::Persistence(error.to_string())),
            Err(error) => {
                let whose = self.store.as_ref().map_or("", CursorStore::key);
                UNWRITTEN.failed(now, whose, &error);
                if matches!(error, CursorError::TooLarge { .. }) {
                    self.refuse(&error.to_string());
                }
                self.last_error = Some(error.to_string());
                self.due = Some(now + RETRY_AFTER);
                Ok(false)
            }
        }
    }

    /// Answers those who have waited too long with an error. What they acknowledged is acknowledged, may be durable, and is
    /// tried further; asked again, they wait again.
    pub(crate) fn refuse_overdue(&mut self, now: Duration) {
        while self.waiters.front().is_some_and(|(_, since, _)| *since + PATIENCE <= now) {
            let Some((.., waiter)) = self.waiters.pop_front() else { return };
            let reason = self.last_error.as_deref().unwrap_or("the bookies did not answer yet");
            let text = format!("not known to be durable within {PATIENCE:?}: {reason}; acknowledge it again");
            waiter.answer(Err(AckError::NotDurable(text)));
        }
    }

    fn written(&mut self) {
        UNWRITTEN.worked();
        self.last_error = None;
        (self.durable, self.durable_mark) = (self.writing, self.writing_mark);
        self.answer(&Ok(()));
    }

    /// What was to be written cannot be: clients that wait for it must know that it may come undone.
    fn refuse(&mut self, text: &str) {
        self.answer(&Err(AckError::NotDurable(text.to_owned())));
    }

    /// Answers those who wait for what was written last.
    fn answer(&mut self, outcome: &Result<(), AckError>) {
        while self.waiters.front().is_some_and(|(version, ..)| *version <= self.writing) {
            if let Some((.., waiter)) = self.waiters.pop_front() {
                waiter.answer(outcome.clone());
            }
        }
    }

    /// Writes the cursor as it is now, after the write under way.
    pub(crate) async fn persist_now(&mut self, cursor: &Cursor) -> Result<(), TopicError> {
        self.on_stored(Duration::ZERO).await?;
        self.version += 1;
        self.begin(cursor);
        let Some(store) = &mut self.store else { return Err(TopicError::closed()) };
        if let Err(error) = store.persist(cursor.snapshot()).await {
            // The cursor has moved all the same.
            self.due = Some(self.not_before);
            return Err(TopicError::Persistence(error.to_string()));
        }
        self.due = None;
        self.written();
        Ok(())
    }

    /// Keeps these properties with the cursor, after the write under way; durable when this returns.
    pub(crate) async fn change_properties(
        &mut self,
        properties: BTreeMap<String, String>,
        cursor: &Cursor,
    ) -> Result<(), TopicError> {
        self.on_stored(Duration::ZERO).await?;
        let Some(store) = &mut self.store else { return Err(TopicError::closed()) };
        let changed = store.change_properties(properties, cursor.snapshot()).await;
        changed.map_err(|error| TopicError::Metadata(error.to_string()))
    }

    /// Writes the cursor for the last time, where the next owner finds it quickest.
    pub(crate) async fn close(mut self, cursor: &Cursor) -> Result<(), TopicError> {
        self.on_stored(Duration::ZERO).await?;
        self.begin(cursor);
        let Some(store) = self.store.take() else { return Err(TopicError::closed()) };
        let result = store.close(cursor.snapshot(), self.last_active_ms).await;
        result.map_err(|error| TopicError::Persistence(error.to_string()))?;
        self.version = self.version.max(self.writing);
        self.written();
        Ok(())
    }

    /// Deletes the cursor; durable when this returns. After an error it may be there still: then it counts as before, and
    /// this may be tried again.
    pub(crate) async fn delete(&mut self) -> Result<(), TopicError> {
        // Whether the last write succeeded does not matter any more.
        let _ = self.on_stored(Duration::ZERO).await;
        let Some(store) = &mut self.store else { return Err(TopicError::closed()) };
        store.delete().await.map_err(|error| TopicError::Persistence(error.to_string()))
    }
}
