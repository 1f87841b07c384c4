//! One compaction: reads the topic twice and writes what stays. Runs beside the topic's task and tells it how far it is.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use magnetar_broker_log::managed_ledger::{MlError, MlReader};
use magnetar_broker_message::Expansion;
use magnetar_common::clock::SharedClock;
use magnetar_ledger::{Client, LedgerError, LedgerOptions, Writer};
use magnetar_proto::ids::{LedgerId, Position};
use magnetar_proto::pulsar::entry::EntryError;
use tokio::sync::{Semaphore, oneshot};

use super::compacted::Compacted;
use super::content::look;
use super::entry::{self, Stored};
use super::input::Input;
use super::newest::{Newest, TooManyKeys};
use super::options::is_of_same_topic;
use super::summary::Summary;
use super::thinning::Thinning;
use crate::converter::Converter;
use crate::error::TopicError;
use crate::event::Events;
use crate::index::Locator;
use crate::upkeep::Ages;

/// Bytes written and not acknowledged: enough to keep the bookies busy.
const WRITE_AHEAD_BYTES: usize = 4 << 20;

/// Bytes that the keys of one topic may take: about two million short ones. A broker compacts few topics at a time.
pub(super) const KEYS_BYTES_MAX: usize = 256 << 20;

/// Told to the topic's task. `serial` is the job's.
pub(crate) struct Event {
    pub(super) serial: u64,
    pub(super) what: What,
}

pub(super) enum What {
    /// A ledger is to be made, and then: was made. The job goes on once the task has recorded that it may have to be deleted.
    Began {
        ledger: LedgerId,
        go: oneshot::Sender<()>,
    },
    Ended(Result<Box<Finished>, String>),
}

/// What was done.
#[derive(Clone, Copy, Debug)]
pub(super) struct Finished {
    pub(super) ledger: LedgerId,
    pub(super) horizon: Position,
    pub(super) removed: u64,
    pub(super) summary: Summary,
    pub(super) took: Duration,
}

/// Why a compaction did not come to its end. Whatever it is, the topic is as it was.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    #[error("read the topic: {0}")]
    Topic(#[from] MlError),
    #[error("{0}")]
    Ledger(#[from] LedgerError),
    #[error("{0}")]
    Keys(#[from] TooManyKeys),
    #[error("find the index of an entry: {0}")]
    Index(#[from] TopicError),
    #[error("decompress entries: {0}")]
    Worker(TopicError),
    #[error("an entry at {0} is damaged: {1}")]
    Entry(Position, EntryError),
    #[error("the topic ends at {0:?}, before {1}")]
    Short(Option<Position>, Position),
    #[error("ledger {0} exists, and is somebody else's")]
    IdTaken(LedgerId),
    #[error("the topic was closed")]
    Closed,
}

pub(super) struct Job {
    pub(super) serial: u64,
    pub(super) client: Client,
    pub(super) clock: SharedClock,
    pub(super) topic: MlReader,
    /// Decompresses the entries, in the turn of the topic's tenant.
    pub(super) converter: Converter,
    pub(super) former: Option<Compacted>,
    /// The first position after what `former` stands for.
    pub(super) from: Position,
    /// The new horizon, confirmed. If it lies before `from`, only `former` is rewritten.
    pub(super) to: Position,
    /// The entries up to here have expired, and are left out.
    pub(super) expired: Option<Position>,
    /// How long a tombstone stays after its first compaction.
    pub(super) tombstones_ms: u64,
    /// See [`Summary::replaces_log_at_ms`].
    pub(super) replaces_log_at_ms: Option<u64>,
    /// `None`: the topic is not indexed.
    pub(super) locator: Option<Locator>,
    pub(super) ages: Ages,
    /// When the job was made, in ms since 1970.
    pub(super) now_ms: u64,
    pub(super) partition: Option<i32>,
    /// They tell whose ledger it is.
    pub(super) options: LedgerOptions,
    /// Ledgers that are not needed any more.
    pub(super) leftovers: Vec<LedgerId>,
    /// How many compactions a broker does at a time.
    pub(super) slots: Arc<Semaphore>,
    pub(super) keys_bytes_max: usize,
    pub(super) events: Events,
    /// Set when the outcome is not wanted any more.
    pub(super) stop: Arc<AtomicBool>,
}

impl Job {
    pub(super) async fn run(self) {
        let result = self.compact().await;
        let ledger = result.as_ref().ok().map(|done| done.ledger);
        let told = self.tell(What::Ended(result.map(Box::new).map_err(|error| error.to_string())));
        if let (Err(JobError::Closed), Some(ledger)) = (told, ledger) {
            self.discard(ledger).await;
        }
    }

    fn tell(&self, what: What) -> Result<(), JobError> {
        let told = self.events.tell(Event { serial: self.serial, what });
        told.then_some(()).ok_or(JobError::Closed)
    }

    /// Deletes what will not be read. If that fails now, the ledger is named as a leftover.
    async fn discard(&self, ledger: LedgerId) {
        if let Err(error) = delete(&self.client, ledger, &self.options).await {
            tracing::warn!(%ledger, %error, "delete the ledger of a compaction that was given up");
        }
    }

    async fn compact(&self) -> Result<Finished, JobError> {
        let _slot = self.slots.acquire().await.map_err(|_| JobError::Closed)?;
        let began = self.clock.now();
        for leftover in &self.leftovers {
            delete(&self.client, *leftover, &self.options).await?;
        }
        let newest = Arc::new(self.find_newest().await?);
        let ledger = self.client.new_id().await?;
        match self.fill(ledger, &newest).await {
            Ok((removed, summary)) => {
                let took = self.clock.now().saturating_sub(began);
                Ok(Finished { ledger, horizon: self.to, removed, summary, took })
            }
            Err(error) => {
                self.discard(ledger).await;
                Err(error)
            }
        }
    }

    /// The ledger is recorded before it is made, so that no crash leaves one that is listed nowhere; and again after, so that an
    /// owner that was replaced in between learns of it while the ledger can still be given up.
    async fn fill(&self, ledger: LedgerId, newest: &Arc<Newest>) -> Result<(u64, Summary), JobError> {
        self.record(ledger).await?;
        let created = self.client.create_as(ledger, self.options.clone()).await?;
        let mut writer = created.ok_or(JobError::IdTaken(ledger))?;
        self.record(ledger).await?;
        let written = self.write(newest, &mut writer).await?;
        writer.close().await?;
        Ok(written)
    }

    async fn record(&self, ledger: LedgerId) -> Result<(), JobError> {
        let (go, gone) = oneshot::channel();
        self.tell(What::Began { ledger, go })?;
        gone.await.map_err(|_| JobError::Closed)
    }

    async fn find_newest(&self) -> Result<Newest, JobError> {
        let mut newest = Newest::new(self.keys_bytes_max);
        newest.keeps_last = self.locator.is_some();
        let mut input = Input::new(self);
        while let Some(entries) = input.next().await? {
            let mut entries = VecDeque::from(entries);
            while !entries.is_empty() {
                let open = |stored: &Stored, expansion: &mut Expansion| look(&stored.bytes, expansion);
                for (stored, content) in
                    self.converter.run_some(&mut entries, open).await.map_err(JobError::Worker)?
                {
                    newest.keeps_tombstones =
                        self.keeps_tombstones_of(stored.compacted_ms.unwrap_or(self.now_ms));
                    newest.see(stored.position, &content)?;
                    tokio::task::consume_budget().await;
                }
            }
        }
        Ok(newest)
    }

    fn keeps_tombstones_of(&self, compacted_ms: u64) -> bool {
        self.tombstones_ms > 0 && compacted_ms.saturating_add(self.tombstones_ms) > self.now_ms
    }

    /// Returns how many messages were left out, and the summary of what was written.
    async fn write(&self, newest: &Arc<Newest>, writer: &mut Writer) -> Result<(u64, Summary), JobError> {
        let (mut removed, mut time_max_ms, mut tombstone_ms) = (0, 0, None);
        // Readers get the ledger only when it is written, which is where the time of its new tombstones begins.
        let written_ms = self.clock.unix_ms();
        let mut input = Input::new(self);
        let rule = Thinning {
            newest: Arc::clone(newest),
            needs_tombstones: self.tombstones_ms > 0,
            needs_times: self.locator.is_some(),
        };
        let thin = move |stored: &Stored, expansion: &mut Expansion| rule.apply(stored, expansion);
        while let Some(entries) = input.next().await? {
            let mut entries = VecDeque::from(entries);
            while !entries.is_empty() {
                let thinned = self.converter.run_some(&mut entries, thin.clone()).await;
                for (Stored { position, compacted_ms, .. }, thinned) in thinned.map_err(JobError::Worker)? {
                    removed += thinned.removed;
                    let Some(bytes) = thinned.bytes else { continue };
                    let compacted_ms = thinned.has_tombstone.then(|| compacted_ms.unwrap_or(written_ms));
                    let waiting = compacted_ms.filter(|time| self.keeps_tombstones_of(*time));
                    tombstone_ms = waiting.into_iter().chain(tombstone_ms).min();
                    time_max_ms = thinned.time_max_ms.max(time_max_ms);
                    let stored = Stored { position, bytes, compacted_ms };
                    append(writer, entry::encode(&stored, self.partition)).await?;
                }
            }
        }
        while writer.last_add_confirmed() < writer.last_add_pushed() {
            confirm(writer).await?;
        }
        let former = self.former.as_ref().and_then(|former| former.summary().end_index);
        let summary = Summary {
            written_ms: Some(written_ms),
            bytes: Some(writer.length()),
            end_index: input.located.map(|last| last.end_index).or(former),
            time_max_ms: Some(time_max_ms.unsigned_abs()),
            tombstone_ms,
            replaces_log_at_ms: self.replaces_log_at_ms,
        };
        Ok((removed, summary))
    }
}

/// Deletes a ledger whose own record says that it is of this topic's compactions, as `options` do. A missing one is fine;
/// one of another topic stays.
pub(super) async fn delete(
    client: &Client,
    ledger: LedgerId,
    options: &LedgerOptions,
) -> Result<(), LedgerError> {
    let metadata = match client.metadata(ledger).await {
        Err(LedgerError::NoSuchLedger(_)) => return Ok(()),
        found => found?,
    };
    if !is_of_same_topic(&metadata.custom, &options.custom) {
        tracing::warn!(%ledger, "a compaction named a ledger that is not its topic's; it stays");
        return Ok(());
    }
    match client.delete(ledger).await {
        Err(LedgerError::NoSuchLedger(_)) => Ok(()),
        other => other,
    }
}

async fn append(writer: &mut Writer, entry: Bytes) -> Result<(), LedgerError> {
    while writer.in_flight_bytes() > WRITE_AHEAD_BYTES {
        confirm(writer).await?;
    }
    let mut entry = entry;
    loop {
        match writer.append(entry) {
            Ok(_) => return Ok(()),
            Err(refused) if matches!(refused.error, LedgerError::Busy { .. }) => {
                entry = refused.payload;
                confirm(writer).await?;
            }
            Err(refused) => return Err(refused.error),
        }
    }
}

async fn confirm(writer: &mut Writer) -> Result<(), LedgerError> {
    match writer.next().await {
        magnetar_ledger::Event::Confirmed { .. } => Ok(()),
        magnetar_ledger::Event::Failed(error) => Err(error),
    }
}
