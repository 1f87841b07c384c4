//! Writes a cursor's state to its ledger, or to the metadata store while the bookies cannot take it.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, pending};
use magnetar_common::crash_points::{self, CrashPoint};
use magnetar_common::format_version::{self, FormatVersion};
use magnetar_ledger::{Draft, LedgerError, Writer};

use super::{CursorStore, MAX_INLINE_BYTES};
use crate::cursor::bookie_timeout::BookieTimeout;
use crate::cursor::changes::Record;
use crate::cursor::codec;
use crate::cursor::error::CursorError;
use crate::cursor::head::Head;
use crate::cursor::records::RecordWriter;
use crate::cursor::snapshot::Snapshot;
use crate::failure_log::FailureLog;

/// Maximum size of an encoded cursor state. Fits several million acknowledged ranges or partly acknowledged
/// batches.
const MAX_RECORD_BYTES: usize = 128 << 20;
/// Maximum size of a state that a closing cursor stores in the metadata store because its bookies are slow. It is below
/// the size of a request that etcd accepts.
const MAX_FINAL_RECORD_BYTES: usize = 1 << 20;

/// Backoff after a cursor ledger could not be created. Meanwhile the state is written to the metadata store.
const LEDGER_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Interval at which a large cursor reads the cluster's format version, until that allows records of changes.
const FORMAT_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for that read. An outage of the metadata store must not hold up a write to the bookies.
const FORMAT_CHECK_TIMEOUT: Duration = Duration::from_millis(200);

static CREATE_FAILURES: FailureLog = FailureLog::new("create a cursor ledger");
static WRITE_FAILURES: FailureLog = FailureLog::new("write to a cursor ledger");

/// The place to which a cursor's state was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The state was written to the cursor's ledger. The value is the record size in bytes.
    Ledger(usize),
    /// The state was written to the metadata store, which cannot sustain a high rate of such writes.
    Head,
}

impl CursorStore {
    /// Persists a snapshot, which replaces all earlier ones.
    ///
    /// The snapshot is appended to the cursor's ledger. While too few bookies are available, a small snapshot
    /// is written to the metadata store instead, so that consumed ledgers can be deleted even if every disk
    /// is full.
    ///
    /// # Errors
    ///
    /// See [`CursorError::is_final`]. After any other error, this snapshot or an earlier one is durable, and
    /// the caller may retry.
    #[magnetar_common::boxed]
    pub async fn persist(&mut self, snapshot: Snapshot) -> Result<Written, CursorError> {
        self.persist_until_closing(snapshot, pending().boxed()).await
    }

    /// Persists a snapshot like [`Self::persist`]. `closing_since` yields the time at which the topic began to close.
    /// From then on, a snapshot waits only briefly for slow bookies before it is written to the metadata store,
    /// so that the close does not time out and lose it.
    #[magnetar_common::boxed]
    pub async fn persist_until_closing(
        &mut self,
        snapshot: Snapshot,
        closing_since: BoxFuture<'static, Duration>,
    ) -> Result<Written, CursorError> {
        let record = self.next_record(&snapshot).await?;
        let mut timeout = if record.whole_bytes <= MAX_INLINE_BYTES {
            BookieTimeout::after(closing_since, self.env.clock.clone())
        } else if record.whole_bytes <= MAX_FINAL_RECORD_BYTES {
            BookieTimeout::for_large_cursor(closing_since, self.env.clock.clone())
        } else {
            BookieTimeout::never()
        };
        let ensemble = self.config.quorums_of_cursors().ensemble;
        if let Some(writer) =
            self.writer.get_mut().as_mut().filter(|writer| writer.accepts(&record, ensemble))
        {
            assert_eq!(
                Some(writer.id()),
                self.ledger,
                "a cursor's state must be written to the ledger that recovery reads"
            );
            match timeout.limit(writer.append(record.clone())).await {
                Some(Ok(())) => {
                    WRITE_FAILURES.succeeded();
                    return Ok(Written::Ledger(record.bytes.len()));
                }
                // If a new owner fenced the ledger, it also changed the head, so the next write of the head
                // detects the fencing.
                Some(Err(error)) => WRITE_FAILURES.failed(self.env.clock.now(), &self.key, &error),
                None => return self.write_without_bookies(snapshot, record).await,
            }
            *self.writer.get_mut() = None;
        }
        let record = if record.is_whole { record } else { self.whole_record(&snapshot)? };
        let fits = self.is_small(&snapshot);
        if (fits || self.has_final_record) && self.env.clock.now() < self.create_not_before {
            return self.write_without_bookies(snapshot, record).await;
        }
        match self.switch_to_new_ledger(snapshot.clone(), record.clone(), !fits, timeout).await {
            Ok(true) => {
                CREATE_FAILURES.succeeded();
                return Ok(Written::Ledger(record.bytes.len()));
            }
            Ok(false) => {}
            Err(CursorError::Ledger(error)) if fits && is_bookie_shortage(&error) => {
                CREATE_FAILURES.failed(self.env.clock.now(), &self.key, &error);
            }
            Err(error) => return Err(error),
        }
        self.write_without_bookies(snapshot, record).await
    }

    /// Returns the changes since the last write if the open ledger can take them, and otherwise the whole state.
    async fn next_record(&mut self, snapshot: &Snapshot) -> Result<Record, CursorError> {
        let chain = self.writer.get_mut().as_mut().and_then(|writer| writer.take_chain());
        if let Some(chain) = chain
            && self.may_write_changes().await
            && let Some(record) = chain.next_record(snapshot, self.config.cursor_chains)
        {
            tracing::trace!(cursor = %self.key, bytes = record.bytes.len(), "writing only the changes of a cursor");
            return Ok(record);
        }
        self.whole_record(snapshot)
    }

    fn whole_record(&self, snapshot: &Snapshot) -> Result<Record, CursorError> {
        let record = Record::whole(snapshot, self.config.cursor_chains);
        if record.bytes.len() > MAX_RECORD_BYTES {
            return Err(CursorError::TooLarge { name: self.name.clone(), bytes: record.bytes.len() });
        }
        Ok(record)
    }

    /// Returns whether the cluster is known to have the format version that records of changes need.
    async fn may_write_changes(&mut self) -> bool {
        let now = self.env.clock.now();
        if self.format_check_at.is_some_and(|at| at <= now) {
            let version = tokio::select! {
                biased;
                read = format_version::read(&self.env.metadata) => read.ok(),
                () = self.env.clock.sleep(FORMAT_CHECK_TIMEOUT) => None,
            };
            let is_allowed = version.is_some_and(|version| version >= FormatVersion::CURSOR_CHANGES);
            self.format_check_at = if is_allowed { None } else { Some(now + FORMAT_CHECK_INTERVAL) };
        }
        self.format_check_at.is_none()
    }

    /// Writes a snapshot to the metadata store. `record` was meant for the bookies. The write of a large one is reported as
    /// failed, so that it confirms nothing: the next owner may run a release that ignores it.
    async fn write_without_bookies(
        &mut self,
        snapshot: Snapshot,
        record: Record,
    ) -> Result<Written, CursorError> {
        // A write during the backoff does not extend it, because a busy cursor would then never try the bookies again.
        let now = self.env.clock.now();
        if now >= self.create_not_before {
            self.create_not_before = now + LEDGER_RETRY_DELAY;
        }

        if self.is_small(&snapshot) {
            return self.write_head(snapshot).await;
        }
        *self.writer.get_mut() = None;
        let ledger = self.ledger.or(self.next_ledger).unwrap_or(snapshot.mark.ledger_id);
        let whole = if record.is_whole { record.bytes } else { codec::encode(&snapshot) };
        let reason = if whole.len() <= MAX_FINAL_RECORD_BYTES {
            let head = Head { final_record: Some(whole), ..self.stored_head().await? };
            self.replace_head(head, None).await?;
            "they did not respond in time, so the cursor is kept in the metadata store"
        } else {
            "they did not respond in time, and the cursor is too large for the metadata store"
        };
        Err(LedgerError::NotEnoughBookies { ledger, reason: reason.into() }.into())
    }

    /// Prepares a ledger for this cursor. Without `wait_for_bookies` it fails at once if too few bookies are
    /// available, so that the caller can write the state to the metadata store.
    async fn draft_ledger(&self, wait_for_bookies: bool) -> Result<Draft, LedgerError> {
        let client = &self.env.ledgers;
        let options = self.config.ledger_options(&self.managed_ledger, Some(&self.name));
        if wait_for_bookies {
            client.new_draft(options).await
        } else {
            client.draft_reserved(client.reserve_id().await?, options).await
        }
    }

    async fn write_head(&mut self, snapshot: Snapshot) -> Result<Written, CursorError> {
        // The write deletes the cursor ledger. A full one still has its writer.
        *self.writer.get_mut() = None;
        self.put_head(None, snapshot).await?;
        Ok(Written::Head)
    }

    /// Rolls over to a new cursor ledger. Writes the record to the new ledger before pointing the head to it,
    /// so that a valid state exists at all times. Returns false if `timeout` expired before the switch.
    async fn switch_to_new_ledger(
        &mut self,
        snapshot: Snapshot,
        record: Record,
        wait_for_bookies: bool,
        mut timeout: BookieTimeout,
    ) -> Result<bool, CursorError> {
        let ensemble = self.config.quorums_of_cursors().ensemble;
        let Some(draft) = timeout.limit(self.draft_ledger(wait_for_bookies)).await else { return Ok(false) };
        let mut writer = RecordWriter::new(self.create_next_ledger(draft?, &snapshot).await?, ensemble);
        let Some(appended) = timeout.limit(writer.append(record)).await else { return Ok(false) };
        appended?;
        crash_points::reached(CrashPoint::CursorLedgerWritten).await;
        self.put_head(Some(writer.id()), snapshot).await?;
        *self.writer.get_mut() = Some(Box::new(writer));
        Ok(true)
    }

    /// Creates a ledger in the transaction that records it in the head, so that the next write of the head
    /// can delete it.
    async fn create_next_ledger(&mut self, draft: Draft, snapshot: &Snapshot) -> Result<Writer, CursorError> {
        let head = Head { next_ledger: Some(draft.id()), ..self.head_in_place(snapshot.clone()).await? };
        let version = self.replace_head(head, Some(draft.put())).await?;
        Ok(self.env.ledgers.begin(draft, version.expect("the write created the ledger")))
    }

    /// Writes all parts of a large record but the last one, as a crash would leave it.
    #[cfg(test)]
    pub(in crate::cursor) async fn append_torn(&mut self, snapshot: Snapshot) {
        let writer = self.writer.get_mut().as_mut().expect("a cursor ledger is open");
        writer.append_torn(codec::encode(&snapshot)).await;
    }
}

/// Returns whether the error means that too few bookies are available, so that a later attempt may succeed.
fn is_bookie_shortage(error: &LedgerError) -> bool {
    use LedgerError::{Busy, NotEnoughBookies, Placement, TooFewRegistered};
    matches!(error, TooFewRegistered { .. } | Placement(_) | NotEnoughBookies { .. } | Busy { .. })
}
