//! Schedules the writes of a durable cursor, and responds to the clients that wait for them.
//!
//! One write is in progress at a time, and changes made meanwhile go into the next one. An acknowledgement
//! whose client waits for a response is written at once; others are written about once per
//! [`PERSIST_INTERVAL`]. A large write delays the next one, so that a cursor with a million holes cannot
//! monopolise the bookies.
//!
//! The topic's task drives the write, as it drives the topic's own ledger. The cursors of all topics that are due at the
//! same step are therefore written in one turn, and share one write to each bookie's socket and one sync.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use magnetar_broker_log::cursor::{Cursor, CursorError, CursorHoles, CursorStore, Written};
use magnetar_broker_log::failure_log::FailureLog;
use magnetar_broker_log::managed_ledger::{MarkDelete, Unused};
use magnetar_proto_base::ids::LedgerId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::client::{AckError, Client};
use crate::error::TopicError;
use crate::event::Events;
use crate::mailbox::Reply;
use crate::request::Name;
use crate::upkeep::with_grace_period;

/// Maximum delay before acknowledgements without a waiting client are persisted. A crash within this time loses
/// them, and their messages are redelivered.
const PERSIST_INTERVAL: Duration = Duration::from_millis(100);

/// Writes without a waiting client start at multiples of this time. The cursors of many quiet topics then share one
/// wake-up and one sync of each journal.
const PERSIST_STEP_MS: u64 = 25;

/// Maximum rate at which one cursor writes to bookies, in bytes per second.
const BYTES_PER_SECOND: u64 = 32 << 20;

/// Minimum interval after a cursor write to the metadata store. When no bookie is available, all cursors
/// write there at the same time.
const METADATA_WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before a failed cursor write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Timeout after which a client that waits for its acknowledgement to become durable gets an error. It is
/// well below the clients' request timeout.
const ACK_TIMEOUT: Duration = Duration::from_secs(10);

static WRITE_FAILURES: FailureLog = FailureLog::new("make acknowledgements durable");

/// The event that the write of the named cursor can continue; see [`Durability::advance_write`].
pub(crate) struct CursorWriteReady(pub Name);

/// A client that waits for its acknowledgement to become durable. Dropping the waiter sends the client an
/// error, because some clients block, and do not even reconnect, until they get a response.
pub struct AckWaiter(Option<Recipient>);

enum Recipient {
    Client {
        client: Arc<dyn Client>,
        consumer_id: u64,
        request_id: u64,
    },
    Callback(Box<dyn FnOnce(Result<(), AckError>) + Send + Sync>),
    /// The caller of [`Durability::write_now`].
    Request(Reply<()>),
}

impl AckWaiter {
    /// Creates a waiter. `request_id` is chosen by the client and is returned in the response.
    pub fn new(client: Arc<dyn Client>, consumer_id: u64, request_id: u64) -> Self {
        AckWaiter(Some(Recipient::Client { client, consumer_id, request_id }))
    }

    pub(crate) fn with_callback(callback: impl FnOnce(Result<(), AckError>) + Send + Sync + 'static) -> Self {
        AckWaiter(Some(Recipient::Callback(Box::new(callback))))
    }

    pub(crate) fn answer(mut self, outcome: Result<(), AckError>) {
        self.send(outcome);
    }

    fn send(&mut self, outcome: Result<(), AckError>) {
        match self.0.take() {
            Some(Recipient::Client { client, consumer_id, request_id }) => {
                client.acknowledged(consumer_id, request_id, outcome)
            }
            Some(Recipient::Callback(callback)) => callback(outcome),
            Some(Recipient::Request(reply)) => drop(reply.send(outcome.map_err(TopicError::from))),
            None => {}
        }
    }
}

impl Drop for AckWaiter {
    fn drop(&mut self) {
        self.send(Err(AckError::Gone));
    }
}

impl From<AckError> for TopicError {
    fn from(error: AckError) -> Self {
        match error {
            AckError::Gone => TopicError::closed(),
            AckError::NotDurable(reason) => TopicError::Persistence(reason),
            AckError::NotAllowed(reason) => TopicError::NotAllowed(reason),
        }
    }
}

/// A write of a cursor, for which a request waits outside the topic's handlers.
#[must_use]
pub(crate) struct PendingWrite(Option<oneshot::Receiver<Result<(), TopicError>>>);

impl PendingWrite {
    pub(crate) const NONE: PendingWrite = PendingWrite(None);

    pub(crate) async fn wait(self) -> Result<(), TopicError> {
        let Some(outcome) = self.0 else { return Ok(()) };
        outcome.await.unwrap_or_else(|_| Err(TopicError::closed()))
    }
}

/// A change of the cursor's record in the metadata store.
pub(crate) enum RecordChange {
    Properties(BTreeMap<String, String>),
    /// The time since which the cursor has had no consumer, or `None` if it may have one.
    Unused(Option<u64>),
    Delete,
}

enum Outcome {
    State(Result<Written, CursorError>),
    Record(RecordChange, Reply<()>, Result<(), CursorError>),
}

type WriteOutcome = (CursorStore, Outcome);

/// A write in progress, which returns the store when it ends.
struct Write {
    /// The mutex is never locked. It only lets other threads refer to the subscription.
    future: Mutex<MaybeDone<BoxFuture<'static, WriteOutcome>>>,
    waker: Waker,
    /// The channel that tells the write when the topic began to close.
    closing: Option<oneshot::Sender<Duration>>,
}

/// The waker of a write, which tells the topic's task which cursor to poll.
struct WriteWaker {
    name: Name,
    events: Events,
}

impl Wake for WriteWaker {
    fn wake(self: Arc<Self>) {
        // The event is dropped if the topic has closed meanwhile.
        self.events.send(CursorWriteReady(self.name.clone()));
    }
}

/// The persistence state of one cursor. Versions count the cursor's changes, and
/// `durable <= writing <= version` always holds.
pub(crate) struct Durability {
    /// The cursor's store. It is `None` while `write` is in progress and owns it, and once the cursor is deleted.
    store: Option<CursorStore>,
    write: Option<Box<Write>>,
    /// The change of the record that follows the write in progress.
    change: Option<Box<(RecordChange, Reply<()>)>>,
    /// Whether the cursor is deleted, or its deletion is in progress.
    is_ending: bool,
    /// Whether the next write starts without regard to `not_before`.
    is_urgent: bool,
    version: u64,
    writing: u64,
    durable: u64,
    writing_mark: MarkDelete,
    durable_mark: MarkDelete,
    /// The cursor's [leading runs](Cursor::leading_runs) in the write that is in progress, and in the last durable one.
    writing_runs: Vec<(LedgerId, u64)>,
    durable_runs: Vec<(LedgerId, u64)>,
    /// Time at which the next write is due, or `None` if there is nothing to write.
    due: Option<Duration>,
    /// Earliest time at which the next write may start.
    not_before: Duration,
    /// The waiting clients in arrival order, each with the cursor version that it waits for and its arrival
    /// time.
    waiters: VecDeque<(u64, Duration, AckWaiter)>,
    /// The error of the last write, or `None` if it succeeded.
    last_error: Option<String>,
    /// Whether the last write went to the cursor's ledger.
    has_ledger: bool,
    /// The last time at which a consumer was connected, in ms since 1970.
    last_active_ms: u64,
    /// When the previous owner last recorded that the cursor was unused, in ms since 1970.
    taken_at_ms: u64,
    /// Whether the cursor's metadata record may currently mark it as unused.
    is_recorded_as_unused: bool,
}

fn last_step_before(time: Duration) -> Duration {
    Duration::from_millis(time.as_millis() as u64 / PERSIST_STEP_MS * PERSIST_STEP_MS)
}

fn pause_after(written: Written) -> Duration {
    match written {
        Written::Ledger(bytes) => Duration::from_millis(bytes as u64 * 1_000 / BYTES_PER_SECOND),
        Written::Head => METADATA_WRITE_INTERVAL,
    }
}

impl Durability {
    /// Creates the persistence state for a cursor whose current state, with mark-delete position `mark`, is
    /// already in `store`.
    pub(crate) fn new(store: CursorStore, mark: MarkDelete) -> Self {
        Durability {
            last_active_ms: store.unused_since_ms(),
            taken_at_ms: store.recovered_written_ms(),
            is_recorded_as_unused: false,
            store: Some(store),
            write: None,
            change: None,
            is_ending: false,
            is_urgent: false,
            version: 0,
            writing: 0,
            durable: 0,
            writing_mark: mark,
            durable_mark: mark,
            writing_runs: Vec::new(),
            durable_runs: Vec::new(),
            due: None,
            not_before: Duration::ZERO,
            waiters: VecDeque::new(),
            last_error: None,
            has_ledger: false,
        }
    }

    pub(crate) fn has_ledger(&self) -> bool {
        self.has_ledger
    }

    pub(crate) fn last_active_ms(&self) -> u64 {
        self.last_active_ms
    }

    /// Records that a consumer was connected at `now_ms`. The time is persisted when the cursor is closed.
    pub(crate) fn note_active(&mut self, now_ms: u64) {
        self.last_active_ms = now_ms;
    }

    pub(crate) fn apply_grace_period(&mut self, age: Duration, now_ms: u64) {
        let unused = Unused { since_ms: self.last_active_ms, closed_ms: self.taken_at_ms };
        self.last_active_ms = with_grace_period(unused, age, now_ms);
    }

    pub(crate) fn is_recorded_as_unused(&self) -> bool {
        self.is_recorded_as_unused
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Schedules a change of the record. Only an operation calls this, so no other change is pending. After an error,
    /// the change may have been applied, and a cursor that was to be deleted remains in effect.
    pub(crate) fn change_record(&mut self, change: RecordChange) -> PendingWrite {
        assert!(self.change.is_none(), "the changes of a cursor's record must take turns");
        self.is_ending |= matches!(change, RecordChange::Delete);
        // The flag is set first, because a write that reports failure may still have been applied.
        self.is_recorded_as_unused |= matches!(change, RecordChange::Unused(_));
        let (reply, outcome) = oneshot::channel();
        self.change = Some(Box::new((change, reply)));
        PendingWrite(Some(outcome))
    }

    /// Returns the mark-delete position that would be recovered after a crash. This cursor does not need the
    /// ledgers before it.
    pub(crate) fn durable_mark_delete(&self) -> MarkDelete {
        self.durable_mark
    }

    /// Notes the acknowledgements of a cursor that was just loaded, which are durable.
    pub(crate) fn note_loaded(&mut self, cursor: &Cursor) {
        self.durable_runs = cursor.leading_runs();
    }

    pub(crate) fn durable_runs(&self) -> &[(LedgerId, u64)] {
        &self.durable_runs
    }

    /// Records a change of the cursor and schedules a write. `waiter` gets its response when the change is
    /// durable.
    pub(crate) fn changed(&mut self, waiter: Option<AckWaiter>, now: Duration) {
        self.version += 1;
        match waiter {
            Some(waiter) => {
                self.waiters.push_back((self.version, now, waiter));
                self.due = Some(now);
            }
            None => {
                self.due.get_or_insert_with(|| last_step_before(now + PERSIST_INTERVAL));
            }
        }
    }

    /// Records a change of the cursor and schedules an immediate write. Returns the new version.
    pub(crate) fn changed_now(&mut self, now: Duration) -> u64 {
        self.version += 1;
        self.due = Some(now);
        self.version
    }

    /// Schedules an immediate write of the cursor's current state. After an error, the write is still retried.
    pub(crate) fn write_now(&mut self, now: Duration) -> PendingWrite {
        let (reply, outcome) = oneshot::channel();
        self.changed(Some(AckWaiter(Some(Recipient::Request(reply)))), now);
        self.is_urgent = true;
        PendingWrite(Some(outcome))
    }

    /// Returns the cursor version that would be recovered after a crash.
    pub(crate) fn durable_version(&self) -> u64 {
        self.durable
    }

    /// Returns whether all changes are durable and no write is in progress.
    pub(crate) fn is_settled(&self) -> bool {
        self.write.is_none() && self.due.is_none() && self.change.is_none()
    }

    fn next_write_at(&self) -> Option<Duration> {
        self.store.as_ref()?;
        if self.change.is_some() || self.is_urgent {
            return Some(Duration::ZERO);
        }
        self.due.map(|due| due.max(self.not_before))
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        let overdue = self.waiters.front().map(|(_, since, _)| *since + ACK_TIMEOUT);
        self.next_write_at().into_iter().chain(overdue).min()
    }

    pub(crate) fn is_write_due(&self, now: Duration) -> bool {
        self.next_write_at().is_some_and(|at| at <= now)
    }

    /// Starts a write of the cursor if one is due, and fails the requests that have waited too long.
    pub(crate) fn write_if_due(&mut self, cursor: &Cursor, name: &Name, events: &Events, now: Duration) {
        self.refuse_overdue(now);
        if !self.is_write_due(now) {
            return;
        }
        let Some(mut store) = self.store.take() else { return };
        let snapshot = cursor.snapshot();
        let (closing, close_signal) = oneshot::channel();
        let future = if let Some(change) = self.change.take() {
            let (change, reply) = *change;
            let apply = async move {
                let result = match &change {
                    RecordChange::Properties(new) => store.change_properties(new.clone(), snapshot).await,
                    RecordChange::Unused(since_ms) => store.record_unused(*since_ms, snapshot).await,
                    RecordChange::Delete => store.delete_through_outage().await,
                };
                (store, Outcome::Record(change, reply, result))
            };
            apply.boxed()
        } else {
            self.due = None;
            self.is_urgent = false;
            self.begin(cursor);
            let closing_since = async move {
                match close_signal.await {
                    Ok(since) => since,
                    Err(_) => std::future::pending().await,
                }
            };
            let persist = async move {
                let result = store.persist_until_closing(snapshot, closing_since.boxed()).await;
                (store, Outcome::State(result))
            };
            persist.boxed()
        };
        let waker = Waker::from(Arc::new(WriteWaker { name: name.clone(), events: events.clone() }));
        let future = Mutex::new(maybe_done(future));
        self.write = Some(Box::new(Write { future, waker, closing: Some(closing) }));
        if self.advance_write() {
            events.send(CursorWriteReady(name.clone()));
        }
    }

    /// Continues the write in progress. Returns true if it has ended, and [`Self::on_stored`] must follow.
    pub(crate) fn advance_write(&mut self) -> bool {
        let Some(write) = &mut self.write else { return false };
        write.future.get_mut().poll_unpin(&mut Context::from_waker(&write.waker)).is_ready()
    }

    fn begin(&mut self, cursor: &Cursor) {
        self.writing = self.version;
        self.writing_mark = cursor.mark_delete();
        self.writing_runs = cursor.leading_runs();
    }

    /// Handles the result of the write that has ended. Returns whether a newer state is durable. A transient failure
    /// schedules a retry.
    pub(crate) fn on_stored(&mut self, now: Duration) -> Result<bool, TopicError> {
        let Some(MaybeDone::Done(outcome)) = self.write.take().map(|write| write.future.into_inner()) else {
            unreachable!("the caller has seen the write end");
        };
        self.on_outcome(outcome, now)
    }

    /// Waits for the write in progress, and handles its result. This is for a topic that serves no request.
    pub(crate) async fn finish_write(&mut self) -> Result<bool, TopicError> {
        let Some(write) = self.write.take() else { return Ok(false) };
        let outcome = match write.future.into_inner() {
            MaybeDone::Future(future) => future.await,
            MaybeDone::Done(outcome) => outcome,
            MaybeDone::Gone => unreachable!("the outcome of a write is taken together with the write"),
        };
        self.on_outcome(outcome, Duration::ZERO)
    }

    fn on_outcome(&mut self, (store, outcome): WriteOutcome, now: Duration) -> Result<bool, TopicError> {
        self.store = Some(store);
        let (change, reply, result) = match outcome {
            Outcome::State(result) => return self.on_state_written(result, now),
            Outcome::Record(change, reply, result) => (change, reply, result),
        };
        let failure = if matches!(change, RecordChange::Delete) {
            TopicError::Persistence
        } else {
            TopicError::Metadata
        };
        match change {
            RecordChange::Delete if result.is_ok() => self.store = None,
            RecordChange::Delete => {
                self.is_ending = false;
                self.has_ledger = false;
            }
            RecordChange::Unused(None) if result.is_ok() => self.is_recorded_as_unused = false,
            RecordChange::Unused(_) | RecordChange::Properties(_) => {}
        }
        // The send fails if the topic is closing, and has dropped its operations.
        drop(reply.send(result.map_err(|error| failure(error.to_string()))));
        Ok(false)
    }

    fn on_state_written(
        &mut self,
        result: Result<Written, CursorError>,
        now: Duration,
    ) -> Result<bool, TopicError> {
        self.has_ledger = matches!(result, Ok(Written::Ledger(_)));
        match result {
            Ok(written) => {
                self.not_before = now + pause_after(written);
                self.written();
                Ok(true)
            }
            Err(error) if error.is_final() => Err(TopicError::Persistence(error.to_string())),
            Err(error) => {
                let whose = self.store.as_ref().map_or("", CursorStore::key);
                WRITE_FAILURES.failed(now, whose, &error);
                if matches!(error, CursorError::TooLarge { .. }) {
                    self.refuse(&error.to_string());
                }
                self.last_error = Some(error.to_string());
                self.due = Some(now + RETRY_DELAY);
                Ok(false)
            }
        }
    }

    /// Sends an error to the clients that have waited too long. Their acknowledgements stay applied in
    /// memory, may already be durable, and are still retried. A client that acknowledges again waits again.
    fn refuse_overdue(&mut self, now: Duration) {
        while self.waiters.front().is_some_and(|(_, since, _)| *since + ACK_TIMEOUT <= now) {
            let Some((.., waiter)) = self.waiters.pop_front() else { return };
            let reason = self.last_error.as_deref().unwrap_or("the bookies have not responded yet");
            let text = if matches!(waiter.0, Some(Recipient::Request(_))) {
                format!(
                    "the change was not confirmed as durable within {ACK_TIMEOUT:?}: {reason}; repeat the request"
                )
            } else {
                format!(
                    "the acknowledgement was not confirmed as durable within {ACK_TIMEOUT:?}: {reason}; \
                     acknowledge the message again"
                )
            };
            waiter.answer(Err(AckError::NotDurable(text)));
        }
    }

    fn written(&mut self) {
        assert!(
            self.durable <= self.writing && self.writing <= self.version,
            "cursor versions must become durable in order, and only after they exist"
        );
        WRITE_FAILURES.succeeded();
        self.last_error = None;
        self.durable = self.writing;
        self.durable_mark = self.writing_mark;
        self.durable_runs = std::mem::take(&mut self.writing_runs);
        self.answer(&Ok(()));
    }

    /// Sends an error to the clients that wait for a write that cannot succeed, so that they know that a
    /// crash may undo their acknowledgements.
    fn refuse(&mut self, text: &str) {
        self.answer(&Err(AckError::NotDurable(text.to_owned())));
    }

    /// Sends `outcome` to the clients whose acknowledgements the last write included.
    fn answer(&mut self, outcome: &Result<(), AckError>) {
        while self.waiters.front().is_some_and(|(version, ..)| *version <= self.writing) {
            if let Some((.., waiter)) = self.waiters.pop_front() {
                waiter.answer(outcome.clone());
            }
        }
    }

    /// Writes the cursor's final state and closes its store, so that the next owner can load it quickly.
    pub(crate) async fn close(mut self, cursor: &Cursor, closing_since: Duration) -> Result<(), TopicError> {
        if let Some(closing) = self.write.as_mut().and_then(|write| write.closing.take()) {
            // The send fails if the write has ended or has no timeout.
            _ = closing.send(closing_since);
        }
        self.finish_write().await?;
        self.begin(cursor);
        let Some(store) = self.store.take() else { return Ok(()) };
        let result = store.close_with_topic(cursor.snapshot(), self.last_active_ms, closing_since).await;
        result.map_err(|error| TopicError::Persistence(error.to_string()))?;
        self.version = self.version.max(self.writing);
        self.written();
        Ok(())
    }

    /// Durably deletes the cursor of a topic that serves no request. After an error the cursor may still exist.
    pub(crate) async fn delete(&mut self) -> Result<(), TopicError> {
        // The result of the last write is irrelevant, because the cursor is being deleted.
        let _ = self.finish_write().await;
        let Some(store) = &mut self.store else { return Ok(()) };
        store.delete().await.map_err(|error| TopicError::Persistence(error.to_string()))
    }
}
