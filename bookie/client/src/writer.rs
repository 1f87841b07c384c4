//! Writes a ledger by connecting [`WriterMachine`] to the bookies and the metadata store.

use crate::client::Client;
use crate::ensemble_change::{self, AwaitsMetadata, ChangeOutcome};
use crate::error::{AppendError, LedgerError};
use crate::fence_check::{self, Sockets};
use crate::metadata::{self, VersionedMetadata};
use crate::placement::Isolation;
use crate::protocol::quorum::Quorum;
use crate::protocol::record;
use crate::protocol::writer::{Action, WriterFailure, WriterMachine};
use crate::reader::Reader;
use crate::sending::EnsembleSender;
use crate::view::View;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, SelectAll, StreamExt};
use magnetar_common::metadata::{Expect, Op, Version};
use magnetar_proto_base::ids::{EntryId, LedgerId};
use magnetar_proto_bookkeeper::metadata_format::{LedgerMetadata, LedgerState};
use magnetar_proto_bookkeeper::paths::ledger_path;
use magnetar_proto_bookkeeper::v2::Flags;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// An event that a ledger's writer reports to its caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Every entry up to `last` is acknowledged: it is durable on an ack quorum, and every later reader finds
    /// it.
    Confirmed {
        /// The last add confirmed. It increases with every event.
        last: EntryId,
    },
    /// The writer has failed permanently. Unconfirmed entries may or may not be in the ledger.
    Failed(LedgerError),
}

/// The last entry and the length of a closed ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosedLedger {
    /// The ledger's last entry, or `None` if the ledger is empty.
    pub last_entry: Option<EntryId>,
    /// Total payload bytes of all entries.
    pub length: u64,
}

/// The only writer of an open ledger. Dropping it without calling [`close`](Self::close) leaves the ledger
/// open until it is recovered.
pub struct Writer {
    client: Client,
    id: LedgerId,
    machine: WriterMachine,
    /// The metadata that this writer has stored last, and its version.
    record: Arc<LedgerMetadata>,
    version: Version,
    /// The metadata and last add confirmed that this writer publishes to the ledger's readers.
    view: Arc<View>,
    sending: EnsembleSender,
    change: Option<BoxFuture<'static, ChangeOutcome>>,
    fence_check: Option<BoxFuture<'static, Option<Sockets>>>,
    awaits_metadata: AwaitsMetadata,
    /// A future that resolves when a postponed ensemble change should be retried.
    postponed: Option<BoxFuture<'static, ()>>,
    /// The changes that all writers of a client wait for. Polling one takes a lock that they share, and this collection
    /// polls it only after it has been woken.
    bookie_changes: SelectAll<BoxStream<'static, BookieChange>>,
    reported: Option<EntryId>,
    placement: Placement,
    /// Number of the ensemble's bookies in the client's rack.
    near_bookies: u8,
}

enum BookieChange {
    Registrations,
    Quarantine,
}

/// Whether the ledger's ensemble was chosen among all bookies that the cluster has now.
#[derive(Clone, Copy)]
enum Placement {
    /// No bookie has joined since the directory reported this number of arrivals.
    Current(usize),
    Outdated,
    /// The ledger should be replaced from this time on.
    Expires(Duration),
}

impl Writer {
    /// Creates a writer that appends after `end`.
    pub(crate) fn new(
        client: Client,
        id: LedgerId,
        quorum: Quorum,
        current: VersionedMetadata,
        end: ClosedLedger,
    ) -> Self {
        let record = Arc::new(current.metadata);
        Self {
            sending: EnsembleSender::new(client.pool().clone(), id, &record, Flags::NONE),
            view: Arc::new(View::new(Arc::clone(&record), end.last_entry, end.length)),
            machine: WriterMachine::after(quorum, end.last_entry, end.length),
            bookie_changes: bookie_changes(&client),
            placement: Placement::Current(client.directory().now().arrivals()),
            near_bookies: client.near_bookies(&record),
            client,
            id,
            record,
            version: current.version,
            change: None,
            fence_check: None,
            awaits_metadata: AwaitsMetadata::default(),
            postponed: None,
            reported: end.last_entry,
        }
    }

    /// Returns the id of the ledger.
    pub fn id(&self) -> LedgerId {
        self.id
    }

    /// Returns whether the ledger was created for the pool of `isolation`.
    pub fn is_in_pool_of(&self, isolation: &Isolation) -> bool {
        isolation.has_pool_of(&self.record.custom)
    }

    /// Sends all later entries as high-priority adds, which a bookie still accepts while it is low on disk space.
    pub fn set_high_priority(&mut self) {
        self.sending.set_high_priority();
    }

    /// Returns whether the caller should go on in a new ledger, so that a bookie that has joined the cluster gets a
    /// share of the writes. The ledgers of one client become due one after another, in the order of their first call.
    pub fn should_make_way(&mut self, now: Duration) -> bool {
        if matches!(self.placement, Placement::Outdated) {
            self.placement = Placement::Expires(self.client.replacements().schedule(now));
        }
        matches!(self.placement, Placement::Expires(at) if at <= now)
    }

    fn on_directory_changed(&mut self) {
        self.machine.on_bookies_changed();
        if matches!(self.placement, Placement::Current(known) if known != self.client.directory().now().arrivals())
        {
            self.placement = Placement::Outdated;
        }
    }

    /// Assigns the next entry id to the payload and sends the entry to its write set. Never blocks and never
    /// copies the payload. [`next`](Self::next) reports when the entry is acknowledged.
    ///
    /// Returns [`LedgerError::Busy`] if the unacknowledged bytes would exceed
    /// [`ClientConfig::ledger_bytes_max`](crate::ClientConfig). Every other error is permanent.
    pub fn append(&mut self, payload: Bytes) -> Result<EntryId, AppendError> {
        self.append_parts(None, payload)
    }

    /// Appends an entry that consists of a short `prefix` followed by `payload`, like
    /// [`append`](Self::append). Readers receive the two parts as one payload.
    pub fn append_parts(&mut self, prefix: Option<Bytes>, payload: Bytes) -> Result<EntryId, AppendError> {
        let in_flight_bytes = self.in_flight_bytes();
        // When nothing is in flight, an entry of any size is accepted.
        if in_flight_bytes > 0 && in_flight_bytes + payload.len() > self.client.config().ledger_bytes_max {
            let awaiting_metadata = self.awaits_metadata.load(Ordering::Relaxed);
            let error = LedgerError::Busy { ledger: self.id, in_flight_bytes, awaiting_metadata };
            return Err(AppendError { error, payload });
        }
        match self.machine.append_parts(prefix, payload.clone()) {
            Ok(id) => {
                self.sending.count(&self.machine);
                self.run_actions();
                Ok(id)
            }
            Err(failure) => Err(AppendError { error: self.error_of(failure), payload }),
        }
    }

    /// Waits for the next acknowledgement or failure. The caller must keep polling this, or no entries are
    /// acknowledged. Cancel-safe.
    pub async fn next(&mut self) -> Event {
        loop {
            if let Some(failure) = self.machine.failure() {
                return Event::Failed(self.error_of(failure));
            }
            let confirmed = self.machine.last_add_confirmed();
            if let Some(last) = confirmed.filter(|_| confirmed > self.reported) {
                self.reported = confirmed;
                let length = self.machine.confirmed_length();
                self.client.count_written(&self.record, self.near_bookies, length - self.view.length());
                self.view.advance(last, length);
                return Event::Confirmed { last };
            }
            tokio::select! {
                biased;
                change = finished(&mut self.change) => self.on_change(change),
                checked = finished(&mut self.fence_check) => self.on_fence_check(checked),
                () = self.sending.outcomes() => self.sending.apply_outcomes(&mut self.machine),
                Some(change) = self.bookie_changes.next() => match change {
                    BookieChange::Registrations => self.on_directory_changed(),
                    BookieChange::Quarantine => self.replace_slow(),
                },
                () = finished(&mut self.postponed) => self.machine.on_bookies_changed(),
            }
            self.start_fence_check();
            self.run_actions();
        }
    }

    /// Returns the last add confirmed (LAC): every entry up to this one is acknowledged.
    pub fn last_add_confirmed(&self) -> Option<EntryId> {
        self.machine.last_add_confirmed()
    }

    /// Returns the last add pushed (LAP): the id of the last appended entry, whether or not it is
    /// acknowledged.
    pub fn last_add_pushed(&self) -> Option<EntryId> {
        self.machine.last_add_pushed()
    }

    /// Returns the payload bytes that the writer holds in memory. These are the unacknowledged entries, plus
    /// entries that were acknowledged during an ensemble change and must still be sent to the new bookies.
    pub fn in_flight_bytes(&self) -> usize {
        usize::try_from(self.machine.in_flight_bytes()).unwrap_or(usize::MAX)
    }

    /// Returns the payload bytes that the slowest bookie of the ensemble has not yet responded to, including
    /// entries that are already acknowledged. Adds to a bookie fail once it lags by more than
    /// [`ClientConfig::lag_bytes_max`](crate::ClientConfig) over all ledgers.
    pub fn unanswered_bytes(&self) -> usize {
        self.sending.unanswered_bytes()
    }

    /// Returns the total payload bytes of all appended entries, whether or not they are acknowledged.
    pub fn length(&self) -> u64 {
        self.machine.length()
    }

    /// Returns a reader that follows this writer. The reader's last entry is the last add confirmed that
    /// [`next`](Self::next) has reported.
    pub fn reader(&self) -> Reader {
        let digest = self.sending.digest().clone();
        Reader::new(self.client.clone(), self.id, self.machine.quorum(), digest, self.view.clone())
    }

    /// Closes the ledger at the last add confirmed. Unacknowledged entries are discarded, so the caller
    /// should wait for them first. Fails with [`LedgerError::Fenced`] if another client is recovering the
    /// ledger or has closed it at a different entry.
    #[magnetar_common::boxed]
    pub async fn close(mut self) -> Result<ClosedLedger, LedgerError> {
        if let Some(change) = self.change.take() {
            // The ensemble change must finish first: it has the newer metadata version, and its new bookies
            // must receive the entries that were acknowledged in the meantime.
            self.on_change(change.await);
            self.run_actions();
        }
        let closed = self.end();
        let state = LedgerState::Closed { last_entry: closed.last_entry, length: closed.length };
        let id = self.id;
        let close = |record: &LedgerMetadata| {
            record::close_written(record, state).map_err(|_| LedgerError::Fenced(id))
        };
        metadata::update(self.client.metadata_store(), id, self.current(), close).await?;
        Ok(closed)
    }

    /// Returns the ledger's final state and the metadata operation that closes it, so that the caller can
    /// close the ledger in its own transaction. Drop the writer after the operation is applied. If the
    /// operation is rejected, [`close`](Self::close) returns the reason. Returns `None` if entries are
    /// unacknowledged, the ensemble is changing or the writer has failed.
    pub fn closing(&self) -> Option<(ClosedLedger, Op)> {
        let all = self.machine.last_add_confirmed() == self.machine.last_add_pushed();
        if !all || self.change.is_some() || self.machine.failure().is_some() {
            return None;
        }
        let closed = self.end();
        let state = LedgerState::Closed { last_entry: closed.last_entry, length: closed.length };
        let record = record::close_written(&self.record, state).ok()??;
        let key = ledger_path(self.id);
        let expect = Expect::Version(self.version);
        Some((closed, Op::Put { key, value: record.encode(), expect, lease: None }))
    }

    fn current(&self) -> VersionedMetadata {
        VersionedMetadata { metadata: LedgerMetadata::clone(&self.record), version: self.version }
    }

    fn end(&self) -> ClosedLedger {
        let last_entry = self.machine.last_add_confirmed();
        assert!(
            last_entry >= self.reported,
            "a ledger must not be closed before an entry that was reported as confirmed"
        );
        ClosedLedger { last_entry, length: self.machine.confirmed_length() }
    }

    fn on_change(&mut self, change: ChangeOutcome) {
        match change {
            ChangeOutcome::Stored { current, slots } => {
                self.sending.replace(slots, current.metadata.last_segment().1);
                self.record = Arc::new(current.metadata);
                self.version = current.version;
                self.near_bookies = self.client.near_bookies(&self.record);
                self.view.set_record(Arc::clone(&self.record));
                self.machine.on_ensemble_changed(slots);
            }
            ChangeOutcome::NoReplacement => self.machine.on_no_replacement(),
            ChangeOutcome::Postponed => {
                self.machine.on_no_replacement();
                let retry = ensemble_change::wait_for_metadata_store(self.client.clone(), self.id);
                self.postponed = Some(Box::pin(retry));
            }
            ChangeOutcome::TakenOver => self.machine.on_taken_over(),
        }
    }

    fn start_fence_check(&mut self) {
        if self.fence_check.is_none()
            && let Some(sockets) = self.sending.start_check()
        {
            let awaits = self.awaits_metadata.clone();
            self.fence_check =
                Some(Box::pin(fence_check::check(self.client.clone(), self.id, sockets, awaits)));
        }
    }

    fn on_fence_check(&mut self, checked: Option<Sockets>) {
        match checked {
            Some(sockets) => self.sending.on_checked(sockets, &mut self.machine),
            // The caller may have closed the ledger itself, with `closing`. Any further entry starts another check.
            None if self.machine.last_add_confirmed() == self.machine.last_add_pushed() => {}
            None => self.machine.on_taken_over(),
        }
    }

    /// Requests the replacement of quarantined bookies in the ensemble, subject to the client-wide rate
    /// limit. Called when the set of slow bookies may have changed.
    fn replace_slow(&mut self) {
        if self.postponed.is_none() {
            // A bookie that left quarantine may now be available as a replacement.
            self.machine.on_bookies_changed();
        }
        for slot in self.sending.slow_slots().iter() {
            let now = self.client.env().clock.now();
            if self.client.pool().slow().may_replace(now) {
                self.machine.on_slow(slot);
            }
        }
    }

    fn run_actions(&mut self) {
        while let Some(action) = self.machine.poll_action() {
            match action {
                Action::Send { slot, entry } => self.sending.send(slot, entry),
                Action::ChangeEnsemble { first_entry, failed, required } => {
                    assert!(
                        self.change.is_none(),
                        "an ensemble change must finish before the next one starts"
                    );
                    let client = self.client.clone();
                    let current = self.current();
                    let request = ensemble_change::Request { id: self.id, first_entry, failed, required };
                    let change =
                        ensemble_change::change(client, current, request, self.awaits_metadata.clone());
                    self.change = Some(Box::pin(change));
                }
            }
        }
    }

    fn error_of(&self, failure: WriterFailure) -> LedgerError {
        match failure {
            WriterFailure::Fenced => LedgerError::Fenced(self.id),
            WriterFailure::Unauthorized => LedgerError::Unauthorized(self.id),
            WriterFailure::OutOfReach => LedgerError::NotEnoughBookies {
                ledger: self.id,
                reason: "an entry cannot reach its ack quorum, and no replacement bookie is writable".into(),
            },
        }
    }
}

/// Awaits the future in `running`, clears the option and returns the output. Never resolves if the option is
/// `None`. Cancel-safe.
async fn finished<T>(running: &mut Option<BoxFuture<'static, T>>) -> T {
    match running {
        Some(future) => {
            let outcome = future.await;
            *running = None;
            outcome
        }
        None => std::future::pending().await,
    }
}

fn bookie_changes(client: &Client) -> SelectAll<BoxStream<'static, BookieChange>> {
    let registrations = stream::unfold(client.directory().clone(), |mut directory| async move {
        directory.changed().await;
        Some((BookieChange::Registrations, directory))
    });
    let quarantine = stream::unfold(client.pool().slow_version(), |mut version| async move {
        version.changed().await.ok()?;
        Some((BookieChange::Quarantine, version))
    });
    stream::select_all([registrations.boxed(), quarantine.boxed()])
}
