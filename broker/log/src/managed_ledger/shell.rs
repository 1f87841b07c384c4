//! [`ManagedLedger`]: connects the tail, the list of ledgers and the readers to bookies, metadata and time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use magnetar_ledger::{ClosedLedger, LedgerError, Writer};
use magnetar_proto::ids::{EntryId, LedgerId, Position};
use tokio::sync::mpsc;

use super::append_queue::AppendQueue;
use super::config::{MlConfig, MlEnv};
use super::error::{AppendRefused, MlError, Refusal};
use super::idle::Idle;
use super::info_store::InfoStore;
use super::ledger_list::{LedgerList, LedgerState};
use super::mark_delete::MarkDelete;
use super::reader::{MlReader, Shared};
use super::rollover::{self, Filling};
use super::tail::{self, Next, Tail, TailEvent};
use crate::trouble::Trouble;

/// Pause after a new ledger could not be opened for a rollover. Meanwhile the old ledger goes on beyond its
/// limits.
const CREATE_RETRY_DELAY: Duration = Duration::from_secs(5);

static NO_LEDGER: Trouble = Trouble::new("open a ledger for a topic to write to");

/// Events for the owner of a managed ledger.
#[derive(Debug)]
pub enum MlEvent {
    /// Every entry appended up to this position is durable. Monotonic; confirmations are merged.
    Confirmed {
        /// The newest durable position.
        up_to: Position,
    },
    /// After [`ManagedLedger::start_writing`]: appends are taken.
    Writable,
    /// After [`ManagedLedger::start_writing`]: no ledger could be opened. It may be tried again.
    NotWritable(LedgerError),
    /// A ledger was closed and appends go to the next one.
    RolledOver {
        /// The ledger that was closed.
        closed: LedgerId,
    },
    /// Call [`ManagedLedger::trim`] again: it was called while ledgers were being deleted, or the last ledger
    /// was closed.
    Trimmable,
    /// Reported once. No append is taken any more, and unconfirmed ones may or may not survive: tell their
    /// producers, then [`ManagedLedger::open`] it anew.
    Failed(MlError),
}

/// The entries of one topic.
///
/// Its owner calls [`Self::next`] all the time: nothing is confirmed, rolled over, trimmed or written down but in there.
/// No other method waits for anything unless it is `async`.
pub struct ManagedLedger {
    pub(super) env: MlEnv,
    pub(super) name: String,
    pub(super) config: MlConfig,
    pub(super) info: InfoStore,
    pub(super) tail: Tail,
    pub(super) shared: Arc<Shared>,
    /// Listed ledgers that no bookie knows, reported by readers.
    gone: mpsc::Receiver<LedgerId>,
    /// A ledger being created, for the next rollover.
    pub(super) creating: Option<BoxFuture<'static, Result<Writer, LedgerError>>>,
    /// The created ledger. It is used once the list that names it is durable.
    pub(super) prepared: Option<(Writer, u64)>,
    create_not_before: Duration,
    /// The change of the record that deletes ledgers, until it is durable. Only one is under way at a time.
    pub(super) leaving: Option<u64>,
    /// Ledgers could have been trimmed while others were being deleted.
    pub(super) trim_missed: bool,
    pub(super) idle: Option<Idle>,
    /// Appends are refused because the topic is being sealed.
    pub(super) stopping: bool,
    pub(super) failed: Option<MlError>,
    pub(super) create_error: Option<LedgerError>,
    has_no_ledger: bool,
    confirmed_unreported: bool,
    /// Rare events only, so it stays short.
    pub(super) events: VecDeque<MlEvent>,
}

pub(super) enum Step {
    Tail(TailEvent),
    Recorded(Result<u64, MlError>),
    Created(Result<Writer, LedgerError>),
    Gone(LedgerId),
}

impl ManagedLedger {
    pub(super) fn from_parts(env: MlEnv, name: &str, config: MlConfig, info: InfoStore) -> Self {
        let (shared, gone) =
            Shared::new(env.ledgers.clone(), config.password.clone(), info.record().list.clone());
        Self {
            env,
            name: name.to_owned(),
            config,
            info,
            tail: Tail::Idle,
            shared,
            gone,
            creating: None,
            prepared: None,
            create_not_before: Duration::ZERO,
            leaving: None,
            trim_missed: false,
            idle: None,
            stopping: false,
            failed: None,
            create_error: None,
            has_no_ledger: false,
            confirmed_unreported: false,
            events: VecDeque::new(),
        }
    }

    /// The ledgers, and finding one's way among their positions.
    pub fn ledgers(&self) -> &LedgerList {
        &self.info.record().list
    }

    /// The newest durable entry.
    pub fn last_confirmed(&self) -> Option<Position> {
        self.ledgers().last_confirmed()
    }

    /// Reads what is confirmed. Remains valid over rollovers and trims.
    pub fn reader(&self) -> MlReader {
        MlReader::new(self.shared.clone())
    }

    /// Appends an entry and gives its position at once. It is durable when [`MlEvent::Confirmed`] covers the position;
    /// appends are confirmed in order. While one ledger gives way to the next, entries are queued, up to a limit.
    ///
    /// # Errors
    /// Gives the entry back; nothing was appended.
    pub fn append(&mut self, entry: Bytes) -> Result<Position, AppendRefused> {
        assert!(self.ledgers().next_index().is_none(), "every entry of an indexed log is counted");
        self.append_parts(None, entry)
    }

    pub(super) fn append_parts(
        &mut self,
        prefix: Option<Bytes>,
        entry: Bytes,
    ) -> Result<Position, AppendRefused> {
        if self.stopping || self.info.record().terminated.is_some() {
            return Err(AppendRefused { reason: Refusal::Terminated, entry });
        }
        let position =
            self.tail.append(prefix, entry).map_err(|(reason, entry)| AppendRefused { reason, entry })?;
        self.roll_over_if_due();
        Ok(position)
    }

    /// Whether appends are taken.
    pub fn is_writable(&self) -> bool {
        !self.stopping && self.info.record().terminated.is_none() && self.tail.is_writable()
    }

    /// Whether appends would not be taken because the last try to open a ledger for them failed.
    pub fn lacks_bookies(&self) -> bool {
        self.has_no_ledger && !self.tail.is_writable()
    }

    /// Has a ledger opened for appends unless there is one; [`Self::next`] reports how it went.
    pub fn start_writing(&mut self) {
        if matches!(self.tail, Tail::Idle) && self.prepared.is_none() && !self.stopping {
            self.create_error = None;
            self.create_ledger();
        }
    }

    /// Waits until appends are taken. Cancel-safe: what was begun goes on in [`Self::next`].
    ///
    /// # Errors
    /// When no ledger can be opened now (it may be tried again), or the managed ledger has failed.
    pub async fn make_writable(&mut self) -> Result<(), MlError> {
        self.create_error = None;
        loop {
            if let Some(error) = &self.failed {
                return Err(error.clone());
            }
            if let Some(error) = self.create_error.take() {
                return Err(error.into());
            }
            if self.tail.is_writable() || self.stopping {
                return Ok(());
            }
            // Not before a ledger that is being closed is.
            self.start_writing();
            let step = self.step().await;
            self.on_step(step);
        }
    }

    /// Waits for the next event. Cancel-safe. After [`MlEvent::Failed`] only housekeeping goes on.
    pub async fn next(&mut self) -> MlEvent {
        loop {
            if let (true, Some(up_to)) = (self.confirmed_unreported, self.last_confirmed()) {
                self.confirmed_unreported = false;
                return MlEvent::Confirmed { up_to };
            }
            if let Some(event) = self.events.pop_front() {
                return event;
            }
            let step = self.step().await;
            self.on_step(step);
        }
    }

    /// Waits for the next thing to happen. Everything awaited lives in `self` or is itself cancel-safe, and what
    /// happened is acted on without waiting: so dropping this loses nothing.
    pub(super) async fn step(&mut self) -> Step {
        tokio::select! {
            biased;
            created = or_pending(&mut self.creating) => {
                self.creating = None;
                Step::Created(created)
            }
            recorded = self.info.next(), if self.failed.is_none() => Step::Recorded(recorded),
            Some(ledger) = self.gone.recv() => Step::Gone(ledger),
            event = self.tail.next() => Step::Tail(event),
        }
    }

    pub(super) fn on_step(&mut self, step: Step) {
        match step {
            Step::Tail(TailEvent::Confirmed(up_to)) => self.confirm(up_to),
            Step::Tail(TailEvent::Closed(id, closed)) => self.on_closed(id, closed),
            Step::Tail(TailEvent::Failed(error)) => self.fail(error.into()),
            Step::Created(Ok(writer)) => self.on_created(writer),
            Step::Created(Err(error)) => self.on_create_failed(error),
            Step::Recorded(Ok(generation)) => self.on_recorded(generation),
            Step::Recorded(Err(error)) => self.fail(error),
            Step::Gone(ledger) => self.on_gone(ledger),
        }
    }

    pub(super) fn fail(&mut self, error: MlError) {
        if self.failed.is_some() {
            return;
        }
        self.tail = Tail::Failed;
        (self.creating, self.prepared, self.leaving) = (None, None, None);
        self.failed = Some(error.clone());
        self.events.push_back(MlEvent::Failed(error));
    }

    fn confirm(&mut self, up_to: Position) {
        if self.last_confirmed() == Some(up_to) {
            return;
        }
        self.info.record_mut().list.confirm(up_to);
        self.confirmed_unreported = true;
    }

    pub(super) fn roll_over_if_due(&mut self) {
        let Tail::Writing { writer, opened_at } = &self.tail else { return };
        let now = self.env.clock.now();
        let filling = Filling {
            entries: tail::entries_of(writer),
            bytes: writer.length(),
            age: now.saturating_sub(*opened_at),
        };
        // Expired entries free their space only with their ledger, so that must stop growing.
        let has_expired = self.ledgers().expired().is_some_and(|last| last.ledger_id == writer.id());
        if (has_expired || rollover::is_due(filling, &self.config))
            && self.prepared.is_none()
            && !self.stopping
            && now >= self.create_not_before
        {
            self.create_ledger();
        }
    }

    pub(super) fn create_ledger(&mut self) {
        if self.creating.is_none() && self.failed.is_none() {
            let (client, options) = (self.env.ledgers.clone(), self.config.ledger_options(&self.name, None));
            self.creating = Some(async move { client.create(options).await }.boxed());
        }
    }

    /// The list must name a ledger before its first entry exists: what is not listed would never be recovered.
    fn on_created(&mut self, writer: Writer) {
        let id = writer.id();
        if !self.ledgers().may_follow(id) {
            let reason = format!("ledger {id} was made after a ledger with a higher id");
            self.fail(MlError::Corrupt { name: self.name.clone(), reason });
            return;
        }
        let now_ms = self.env.clock.unix_ms();
        let generation = self.info.change(|record| {
            if record.list.is_empty() {
                record.list.begin(now_ms);
            }
            record.list.push_open(id);
        });
        self.prepared = Some((writer, generation));
    }

    /// The ledger in use goes on beyond its limits; without one, the owner must know.
    fn on_create_failed(&mut self, error: LedgerError) {
        let now = self.env.clock.now();
        NO_LEDGER.failed(now, &self.name, &error);
        self.has_no_ledger = true;
        self.create_not_before = now + CREATE_RETRY_DELAY;
        if matches!(self.tail, Tail::Idle) {
            self.create_error = Some(error.clone());
            self.events.push_back(MlEvent::NotWritable(error));
        }
    }

    fn on_recorded(&mut self, generation: u64) {
        if self.leaving.take_if(|needed| *needed <= generation).is_some()
            && std::mem::take(&mut self.trim_missed)
        {
            self.events.push_back(MlEvent::Trimmable);
        }
        if let Some((writer, _)) = self.prepared.take_if(|(_, needed)| *needed <= generation) {
            self.start_using(writer);
        }
    }

    pub(super) fn start_using(&mut self, writer: Writer) {
        self.has_no_ledger = false;
        NO_LEDGER.worked();
        match self.tail {
            Tail::Writing { .. } => {
                let next = Next { writer, queue: AppendQueue::default() };
                if let Some((id, entries)) = self.tail.seal(Some(next)) {
                    self.info.record_mut().list.set_state(id, LedgerState::Sealed { entries });
                }
            }
            _ => {
                self.tail = Tail::Writing { writer, opened_at: self.env.clock.now() };
                self.events.push_back(MlEvent::Writable);
            }
        }
        self.update_view();
    }

    fn on_closed(&mut self, id: LedgerId, closed: ClosedLedger) {
        if let Some(last) = closed.last_entry {
            self.confirm(Position::new(id, last));
        }
        self.record_closed(id, closed);
        if let Some(next) = self.tail.take_next() {
            self.use_next(next);
            self.events.push_back(MlEvent::RolledOver { closed: id });
        } else if !self.stopping {
            self.events.push_back(MlEvent::Trimmable);
        }
        self.update_view();
    }

    fn record_closed(&mut self, id: LedgerId, closed: ClosedLedger) {
        let entries = closed.last_entry.map_or(0, |last| last.0 + 1);
        let closed_at_ms = self.env.clock.unix_ms();
        if entries == 0 && self.leaving.is_none() {
            assert!(self.ledgers().confirmed_in(id).is_none(), "only an empty ledger leaves the list unread");
            self.leaving = Some(self.info.drop_ledgers(&[id]));
        } else {
            let state = LedgerState::Closed { entries, size: closed.length, closed_at_ms };
            self.info.change(|record| record.list.set_state(id, state));
        }
    }

    /// The positions of what was queued have been given out: they must come true.
    fn use_next(&mut self, next: Next) {
        let Next { mut writer, queue } = next;
        for (index, (prefix, entry)) in queue.into_entries().enumerate() {
            match writer.append_parts(prefix, entry) {
                Ok(id) => assert_eq!(id, EntryId(index as u64), "a queued entry keeps its position"),
                Err(refused) => return self.fail(refused.error.into()),
            }
        }
        self.tail = Tail::Writing { writer, opened_at: self.env.clock.now() };
    }

    pub(super) fn update_view(&self) {
        self.shared.set_view(self.ledgers().clone(), self.tail.readers());
    }

    /// The mark after everything confirmed.
    pub fn latest(&self) -> MarkDelete {
        self.ledgers().latest()
    }
}

async fn or_pending<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
