//! Implements [`ManagedLedger`], which connects the tail, the ledger list and the readers to the bookies, the
//! metadata store and the clock.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use magnetar_ledger::{ClosedLedger, Draft, LedgerError, Writer};
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::append_queue::AppendQueue;
use super::config::{MlConfig, MlEnv};
use super::error::{AppendErrorKind, AppendRefused, MlError};
use super::idle::Idle;
use super::info_store::{InfoStore, Recorded};
use super::ledger_list::{LedgerList, LedgerState};
use super::mark_delete::MarkDelete;
use super::offloading::{self, Offloader};
use super::quota::LedgerLimit;
use super::reader::{MlReader, Shared};
use super::resuming::Resumed;
use super::tail::{NextLedger, Tail, TailEvent};
use crate::failure_log::FailureLog;

/// Backoff after a new ledger could not be created for a rollover. Meanwhile the current ledger grows beyond
/// its limits.
const CREATE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Name prefix of the managed ledgers that store Kafka's groups. They may use the bookies' disk reserve, because a
/// group must commit before its backlog can be deleted. Clients cannot publish to them.
const KAFKA_GROUPS_PREFIX: &str = "pulsar/kafka/persistent/__consumer_offsets-partition-";

static CREATE_FAILURES: FailureLog = FailureLog::new("create a ledger for a topic");

/// An event that a managed ledger reports to its owner.
#[derive(Debug)]
pub enum MlEvent {
    /// All entries up to and including this position are durable. The position only increases, and one event
    /// may cover several appends.
    Confirmed {
        /// The newest durable position.
        up_to: Position,
    },
    /// A ledger was opened after [`ManagedLedger::start_writing`], so appends are accepted.
    Writable,
    /// No ledger could be opened after [`ManagedLedger::start_writing`]. The caller may retry.
    NotWritable(LedgerError),
    /// A ledger was closed and appends go to the next one.
    RolledOver {
        /// The ledger that was closed.
        closed: LedgerId,
    },
    /// The owner should call [`ManagedLedger::trim`] again, because an earlier trim could not delete all
    /// eligible ledgers, the last ledger was closed, a ledger that no bookie stores was removed, or the owner
    /// delays the release of an offloaded ledger.
    Trimmable,
    /// The managed ledger has failed. This is reported once. Appends are rejected from then on, and
    /// unconfirmed entries may or may not survive. The owner must notify their producers and then call
    /// [`ManagedLedger::open`] again.
    Failed(MlError),
}

/// The append-only log of one topic, stored as a sequence of ledgers.
///
/// The owner must poll [`Self::next`] continuously, because that call drives all confirmations, rollovers,
/// trims and metadata writes. Methods that are not `async` never wait.
pub struct ManagedLedger {
    pub(super) env: MlEnv,
    pub(super) name: String,
    pub(super) config: MlConfig,
    pub(super) info: InfoStore,
    pub(super) tail: Tail,
    pub(super) shared: Arc<Shared>,
    /// Reports from readers about listed ledgers that no bookie stores.
    missing_ledgers: mpsc::Receiver<LedgerId>,
    /// The pending choice of an id and of bookies for the next ledger.
    pub(super) creating: Option<BoxFuture<'static, Result<Draft, LedgerError>>>,
    /// The next ledger, until the write that lists and opens it is durable.
    pub(super) prepared: Option<Box<Draft>>,
    pub(super) resumed: Option<Box<Resumed>>,
    create_not_before: Duration,
    /// The record generation that deletes ledgers, until it is durable. Only one deletion is in progress at a
    /// time.
    pub(super) pending_deletion: Option<u64>,
    /// Whether a trim left eligible ledgers undeleted, so that [`MlEvent::Trimmable`] must follow the pending
    /// deletion.
    pub(super) trim_missed: bool,
    /// Number of skipped entries that [`Self::take_skipped`] has not returned yet.
    pub(super) skipped_unreported: u64,
    pub(super) idle: Option<Idle>,
    pub(super) ledger_limit: Option<Box<LedgerLimit>>,
    /// The state of offloading. It is `None` while the topic does not use an object store, and once it closes.
    pub(super) offloader: Option<Box<Offloader>>,
    /// The place after which offloaded entries must stay on the bookies.
    pub(super) kept_on_bookies: Option<MarkDelete>,
    /// A token that each backup in progress shares. No ledger is deleted meanwhile.
    pub(super) captures: Arc<()>,
    /// Whether appends are rejected because the managed ledger is being closed, terminated or deleted.
    pub(super) stopping: bool,
    pub(super) failed: Option<MlError>,
    pub(super) create_error: Option<LedgerError>,
    last_create_failed: bool,
    confirmed_unreported: bool,
    /// Events that [`Self::next`] has not returned yet. Confirmations are not queued here, so the queue stays
    /// short.
    pub(super) events: VecDeque<MlEvent>,
}

pub(super) enum Step {
    Tail(TailEvent),
    Recorded(Result<Recorded, MlError>),
    Drafted(Result<Draft, LedgerError>),
    LedgerMissing(LedgerId),
    Offloaded(offloading::Outcome),
    RolloverTimeout,
}

impl ManagedLedger {
    pub(super) fn from_parts(env: MlEnv, name: &str, config: MlConfig, info: InfoStore) -> Self {
        let (shared, missing_ledgers) =
            Shared::new(env.ledgers.clone(), config.password.clone(), info.record().list.clone());
        Self {
            env,
            name: name.to_owned(),
            config,
            info,
            tail: Tail::Idle,
            shared,
            missing_ledgers,
            creating: None,
            prepared: None,
            resumed: None,
            create_not_before: Duration::ZERO,
            pending_deletion: None,
            trim_missed: false,
            skipped_unreported: 0,
            idle: None,
            ledger_limit: None,
            offloader: None,
            kept_on_bookies: None,
            captures: Arc::default(),
            stopping: false,
            failed: None,
            create_error: None,
            last_create_failed: false,
            confirmed_unreported: false,
            events: VecDeque::new(),
        }
    }

    /// Returns the list of ledgers, which also navigates between positions.
    pub fn ledgers(&self) -> &LedgerList {
        &self.info.record().list
    }

    /// Returns the position of the newest durable entry.
    pub fn last_confirmed(&self) -> Option<Position> {
        self.ledgers().last_confirmed()
    }

    /// Returns a reader of confirmed entries. The reader stays valid across rollovers and trims.
    pub fn reader(&self) -> MlReader {
        MlReader::new(self.shared.clone())
    }

    /// Appends an entry and returns its position immediately. The entry is durable once
    /// [`MlEvent::Confirmed`] covers the position. Appends are confirmed in order. During a rollover, entries
    /// are queued up to a limit.
    ///
    /// # Errors
    ///
    /// If the append is rejected, nothing was appended and the error contains the entry.
    pub fn append(&mut self, entry: Bytes) -> Result<Position, AppendRefused> {
        assert!(
            self.ledgers().next_index().is_none(),
            "an indexed log accepts entries only through append_stamped"
        );
        self.append_parts(None, entry)
    }

    pub(super) fn append_parts(
        &mut self,
        prefix: Option<Bytes>,
        entry: Bytes,
    ) -> Result<Position, AppendRefused> {
        if self.stopping || self.info.record().terminated.is_some() {
            return Err(AppendRefused { reason: AppendErrorKind::Terminated, entry });
        }
        if self.waits_for_rollover() {
            return Err(AppendRefused { reason: AppendErrorKind::QueueFull, entry });
        }
        let position =
            self.tail.append(prefix, entry).map_err(|(reason, entry)| AppendRefused { reason, entry })?;
        assert!(
            Some(position) > self.last_confirmed(),
            "the new entry {position} must follow all confirmed entries"
        );
        self.roll_over_if_due();
        Ok(position)
    }

    /// Returns whether appends are accepted.
    pub fn is_writable(&self) -> bool {
        !self.stopping && self.info.record().terminated.is_none() && self.tail.is_writable()
    }

    /// Returns whether appends are rejected because the last attempt to create a ledger failed.
    pub fn lacks_bookies(&self) -> bool {
        self.last_create_failed && !self.tail.is_writable()
    }

    /// Starts opening a ledger for appends, unless one is open. [`Self::next`] reports the result.
    pub fn start_writing(&mut self) {
        if matches!(self.tail, Tail::Idle) && self.prepared.is_none() && !self.stopping {
            self.create_error = None;
            self.create_ledger();
        }
    }

    /// Waits for the next event. Cancel-safe. After [`MlEvent::Failed`], nothing more is confirmed or
    /// written.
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

    /// Waits for the next internal event. Cancel-safe, because every awaited future is stored in `self` or is
    /// itself cancel-safe, and the caller handles the result without awaiting.
    pub(super) async fn step(&mut self) -> Step {
        let offloading = self.offloader.as_mut().and_then(|offloader| offloader.waiting_for.as_mut());
        let rollover_timeout = self.ledger_limit.as_mut().and_then(|limit| limit.timeout.as_mut());
        tokio::select! {
            biased;
            drafted = or_pending(self.creating.as_mut()) => {
                self.creating = None;
                Step::Drafted(drafted)
            }
            recorded = self.info.next(), if self.failed.is_none() => Step::Recorded(recorded),
            Some(ledger) = self.missing_ledgers.next() => Step::LedgerMissing(ledger),
            outcome = or_pending(offloading) => Step::Offloaded(outcome),
            () = or_pending(rollover_timeout) => {
                if let Some(limit) = &mut self.ledger_limit {
                    limit.timeout = None;
                }
                Step::RolloverTimeout
            }
            event = self.tail.next() => Step::Tail(event),
        }
    }

    pub(super) fn on_step(&mut self, step: Step) {
        match step {
            Step::Tail(TailEvent::Confirmed(up_to)) => self.confirm(up_to),
            Step::Tail(TailEvent::Closed(id, closed)) => self.on_closed(id, closed),
            Step::Tail(TailEvent::Failed(error)) => self.fail(error.into()),
            Step::Drafted(Ok(draft)) if draft.is_reopening() => self.on_reopening_drafted(draft),
            Step::Drafted(Ok(draft)) => self.on_drafted(draft),
            Step::Drafted(Err(error)) => self.on_create_failed(error),
            Step::Recorded(Ok(recorded)) => self.on_recorded(recorded),
            Step::Recorded(Err(error)) => self.fail(error),
            Step::LedgerMissing(ledger) => self.on_ledger_missing(ledger),
            Step::Offloaded(outcome) => self.on_offload_outcome(outcome),
            // The event makes the owner retry the appends that were refused.
            Step::RolloverTimeout => self.events.push_back(MlEvent::Trimmable),
        }
        self.info.announce(self.failed.as_ref());
    }

    pub(super) fn fail(&mut self, error: MlError) {
        if self.failed.is_some() {
            return;
        }
        self.tail = Tail::Failed;
        self.offloader = None;
        self.creating = None;
        self.prepared = None;
        self.pending_deletion = None;
        self.failed = Some(error.clone());
        self.events.push_back(MlEvent::Failed(error));
    }

    fn confirm(&mut self, up_to: Position) {
        if self.last_confirmed() == Some(up_to) {
            return;
        }
        let ledger = self.ledgers().get(up_to.ledger_id);
        assert!(
            ledger.is_some_and(|info| info.entries().is_none_or(|entries| up_to.entry_id.0 < entries)),
            "the confirmed entry {up_to} must be within a listed ledger, or recovery would not find it"
        );
        self.info.record_mut().list.confirm(up_to);
        self.confirmed_unreported = true;
    }

    pub(super) fn roll_over_if_due(&mut self) {
        let now = self.env.clock.now();
        let Some(usage) = self.tail.usage(now) else { return };
        let Tail::Writing { writer, .. } = &mut self.tail else { return };
        let is_in_pool = self.config.isolation.read(|isolation| writer.is_in_pool_of(isolation));
        let makes_way = usage.entries > 0 && (!is_in_pool || writer.should_make_way(now));
        let id = writer.id();
        // The space of expired entries is freed only when their whole ledger is deleted, so that ledger must
        // stop growing.
        let has_expired = self.ledgers().expired().is_some_and(|last| last.ledger_id == id);
        let is_too_large = self.check_ledger_limit();
        if (has_expired || makes_way || is_too_large || self.has_reached_limit(usage))
            && self.prepared.is_none()
            && !self.stopping
            && now >= self.create_not_before
        {
            self.create_ledger();
        }
    }

    pub(super) fn create_ledger(&mut self) {
        if self.creating.is_none() && self.failed.is_none() {
            self.creating = Some(self.draft_next_ledger());
        }
    }

    /// Lists and creates the next ledger. The list must be durable before the ledger's first entry is
    /// written, because an unlisted ledger would never be recovered.
    fn on_drafted(&mut self, draft: Draft) {
        let id = draft.id();
        if !self.ledgers().may_follow(id) {
            let reason = format!("the new ledger {id} has a lower id than an earlier ledger of the topic");
            self.fail(MlError::Corrupt { name: self.name.clone(), reason });
            return;
        }
        self.info.add_ledger(&draft);
        self.prepared = Some(Box::new(draft));
    }

    /// Handles a failure to create a ledger. The current ledger grows beyond its limits. If there is none,
    /// the owner gets [`MlEvent::NotWritable`].
    fn on_create_failed(&mut self, error: LedgerError) {
        let now = self.env.clock.now();
        CREATE_FAILURES.failed(now, &self.name, &error);
        self.last_create_failed = true;
        self.create_not_before = now + CREATE_RETRY_DELAY;
        if matches!(self.tail, Tail::Idle) {
            self.create_error = Some(error.clone());
            self.events.push_back(MlEvent::NotWritable(error));
        }
    }

    fn on_recorded(&mut self, Recorded { generation, created }: Recorded) {
        if self.pending_deletion.take_if(|needed| *needed <= generation).is_some()
            && std::mem::take(&mut self.trim_missed)
        {
            self.events.push_back(MlEvent::Trimmable);
        }
        if let Some(version) = created {
            let draft = self.prepared.take().expect("only the prepared ledger is created");
            let writer = self.env.ledgers.begin(*draft, version);
            self.start_using(writer);
        }
        self.advance_offloading();
    }

    pub(super) fn start_using(&mut self, mut writer: Writer) {
        assert!(
            matches!(self.tail, Tail::Idle | Tail::Writing { .. }),
            "a new ledger must not be used while the previous one is still being closed"
        );
        assert_eq!(
            self.state_of(writer.id()),
            Some(LedgerState::Open),
            "a ledger must be listed as open before its first entry is written"
        );
        if self.name.starts_with(KAFKA_GROUPS_PREFIX) {
            writer.set_high_priority();
        }
        self.last_create_failed = false;
        CREATE_FAILURES.succeeded();
        match self.tail {
            Tail::Writing { .. } => {
                let next = NextLedger { writer, queue: AppendQueue::default() };
                if let Some((id, entries)) = self.tail.seal(Some(next)) {
                    self.info.record_mut().list.set_state(id, LedgerState::Sealed { entries });
                }
            }
            _ => {
                self.assert_closed_before(writer.id());
                let earlier_age = self.earlier_age(writer.id());
                self.tail = Tail::Writing { writer, opened_at: self.env.clock.now(), earlier_age };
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
        assert_eq!(
            self.state_of(id),
            Some(LedgerState::Sealed { entries }),
            "ledger {id} must be closed with exactly the entries that were appended to it"
        );
        if entries == 0 && self.pending_deletion.is_none() {
            assert!(
                self.ledgers().confirmed_in(id).is_none(),
                "a ledger that is dropped as empty must have no confirmed entries"
            );
            self.pending_deletion = Some(self.info.drop_ledgers(&[id]));
        } else {
            let state = self.closed_state(id, entries, closed.length);
            self.info.change(|record| record.list.set_state(id, state));
        }
    }

    /// Switches to the next ledger and appends the queued entries. Each entry must get the position that was
    /// already returned to the caller.
    fn use_next(&mut self, next: NextLedger) {
        let NextLedger { mut writer, queue } = next;
        self.assert_closed_before(writer.id());
        for (index, (prefix, entry)) in queue.into_entries().enumerate() {
            match writer.append_parts(prefix, entry) {
                Ok(id) => assert_eq!(
                    id,
                    EntryId(index as u64),
                    "a queued entry must get the position that it was assigned"
                ),
                Err(refused) => return self.fail(refused.error.into()),
            }
        }
        self.tail = Tail::Writing { writer, opened_at: self.env.clock.now(), earlier_age: Duration::ZERO };
    }

    /// Returns the state of a ledger, or `None` if it is not in the list.
    pub(super) fn state_of(&self, id: LedgerId) -> Option<LedgerState> {
        self.ledgers().get(id).map(|info| info.state)
    }

    /// Asserts that no earlier ledger can still confirm entries. This keeps confirmations, and so the
    /// producers' receipts, in order across a rollover.
    fn assert_closed_before(&self, id: LedgerId) {
        let mut earlier = self.ledgers().iter().rev().skip_while(|(other, _)| *other >= id);
        assert!(
            earlier.next().is_none_or(|(_, info)| matches!(info.state, LedgerState::Closed { .. })),
            "ledger {id} must not receive entries before the previous ledger is closed"
        );
    }

    pub(super) fn update_view(&self) {
        self.shared.set_view(self.ledgers().clone(), self.tail.readers());
    }

    /// Returns the mark-delete position just after the last confirmed entry.
    pub fn latest(&self) -> MarkDelete {
        self.ledgers().latest()
    }
}

async fn or_pending<T>(future: Option<&mut BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
