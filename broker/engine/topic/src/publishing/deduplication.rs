//! Persists a topic's deduplication table (the producers' sequence ids) in a cursor, and recovers it.
//!
//! The cursor's properties are a snapshot of the table at its mark-delete position, and the next load replays
//! the entries after it. The cursor therefore keeps the ledgers that the replay needs, which hold at most one
//! snapshot interval of entries.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_log::cursor::{Cursor, CursorStore};
use magnetar_broker_log::managed_ledger::{LedgerList, MarkDelete, MlReader};
use magnetar_broker_message::entry::parse;
use magnetar_proto_base::ids::Position;

use super::Publishing;
use super::identity::Identity;
use super::sequences::Sequences;
use crate::actor::Topic;
use crate::error::TopicError;
use crate::operation::Operation;
use crate::reading::LogSnapshot;
use crate::replication::is_replicator;
use crate::request::Name;
use crate::state::TopicState;
use crate::subscription::{Durability, PendingWrite, RecordChange};

/// Name of the deduplication cursor, the same as in Pulsar.
pub(crate) const CURSOR: &str = "pulsar.dedup";

/// Number of durable entries after which a snapshot of the deduplication table is taken.
const ENTRIES_PER_SNAPSHOT: u64 = 1_000;

/// Default maximum time between an entry and the next snapshot of the deduplication table.
const SNAPSHOT_AFTER: Duration = Duration::from_secs(120);

/// Maximum number of entries per read while the table is rebuilt. `REPLAY_BYTES` limits their size.
const REPLAY_ENTRIES: usize = 1_000;
const REPLAY_BYTES: usize = 4 << 20;

/// Maximum number of entries that are scanned to verify an unversioned snapshot. The scan blocks the topic's
/// load, once.
const VERIFY_ENTRIES_MAX: usize = 100_000;
const VERIFY_BYTES_MAX: usize = 64 << 20;
const VERIFY_PAGE_ENTRIES: usize = 64;

/// A topic's deduplication table and its cursor. It exists while deduplication is enabled, or other clusters replicate to the topic.
pub(crate) struct Deduplication {
    pub(super) sequences: Sequences,
    /// Whether the policy is enabled. Otherwise only replicated entries are deduplicated.
    is_for_all: bool,
    cursor: Cursor,
    durability: Durability,
    /// Number of entries that became durable since the last snapshot. `snapshot_at` is the deadline that the
    /// first of them set.
    entries: u64,
    snapshot_at: Option<Duration>,
    /// The last position that the table covers. The ledger may have later durable entries that it has not
    /// reported yet.
    up_to: Option<Position>,
    /// Maximum time between an entry and the snapshot that includes it.
    snapshot_after: Duration,
}

impl Deduplication {
    /// Returns the durable mark-delete position of the deduplication cursor. Entries after it must not be
    /// trimmed.
    pub(crate) fn durable_mark_delete(&self) -> MarkDelete {
        self.durability.durable_mark_delete()
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        [self.snapshot_at, self.durability.deadline()].into_iter().flatten().min()
    }

    /// Records a durable entry. An entry without an identity also counts towards the next snapshot, or the
    /// cursor would keep its ledger forever.
    pub(super) fn confirm(&mut self, counted: Option<&Identity>, now: Duration) {
        if let Some(entry) = counted {
            self.sequences.confirm(entry);
        }
        self.entries += 1;
        self.snapshot_at.get_or_insert(now + self.snapshot_after);
    }

    /// Sets the snapshot interval, or the default for `None`. A snapshot that is already scheduled keeps its
    /// deadline.
    pub(crate) fn set_snapshot_after(&mut self, after: Option<Duration>) {
        self.snapshot_after = after.unwrap_or(SNAPSHOT_AFTER);
    }

    /// Records that all entries up to `up_to` have been applied to the table.
    pub(crate) fn confirmed(&mut self, up_to: Position) {
        self.up_to = Some(up_to);
    }

    /// Returns whether the entries of this producer are deduplicated.
    pub(super) fn covers(&self, producer: &str) -> bool {
        self.is_for_all || is_replicator(producer)
    }

    pub(crate) fn last_from(&self, cluster: &str) -> Option<(u64, u64)> {
        self.sequences.last_from(cluster)
    }

    pub(crate) fn stored(&self, producer: &str) -> Option<u64> {
        self.sequences.stored(producer).filter(|_| self.is_for_all)
    }

    pub(crate) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    pub(crate) fn durability_mut(&mut self) -> &mut Durability {
        &mut self.durability
    }

    pub(crate) fn write_snapshot(&mut self, list: &LedgerList, now: Duration) -> PendingWrite {
        self.take_snapshot(list);
        self.durability.write_now(now)
    }

    /// Makes the next snapshot due, if there are entries that the last one does not cover.
    pub(crate) fn hasten_snapshot(&mut self, now: Duration) {
        self.snapshot_at = self.snapshot_at.map(|_| now);
    }

    fn take_snapshot(&mut self, list: &LedgerList) {
        let Some(up_to) = self.up_to else { return };
        self.entries = 0;
        self.snapshot_at = None;
        self.cursor.set_properties(self.sequences.snapshot());
        self.cursor.ack_cumulative(up_to, None, list);
    }
}

/// The inputs for rebuilding the table without access to the topic. No entry may be appended meanwhile.
pub(crate) struct DeduplicationRecovery {
    topic: Name,
    log: LogSnapshot,
    is_for_all: bool,
    snapshot_after: Duration,
    now: Duration,
    now_ms: u64,
}

impl DeduplicationRecovery {
    pub(crate) fn new(state: &TopicState) -> Result<Self, TopicError> {
        Ok(DeduplicationRecovery {
            topic: state.name.clone(),
            log: state.log_snapshot()?,
            is_for_all: state.policies.deduplication,
            snapshot_after: state.policies.deduplication_snapshot.unwrap_or(SNAPSHOT_AFTER),
            now: state.now(),
            now_ms: state.now_ms(),
        })
    }

    fn table(&self, sequences: Sequences, store: CursorStore, cursor: Cursor, entries: u64) -> Deduplication {
        Deduplication {
            sequences,
            is_for_all: self.is_for_all,
            durability: Durability::new(store, cursor.mark_delete()),
            cursor,
            entries,
            snapshot_at: (entries > 0).then(|| self.now + self.snapshot_after),
            up_to: self.log.list.last_confirmed(),
            snapshot_after: self.snapshot_after,
        }
    }

    /// Rebuilds the table from an earlier owner's cursor and the log. Deletes the cursor instead if
    /// deduplication has been disabled and no other cluster has replicated to the topic.
    pub(crate) async fn run(
        self,
        mut store: CursorStore,
        cursor: Cursor,
    ) -> Result<Option<Deduplication>, TopicError> {
        let LogSnapshot { list, reader, .. } = &self.log;
        let now_ms = self.now_ms;
        let (mut sequences, is_unversioned) = Sequences::restore(cursor.properties(), now_ms);
        if is_unversioned && self.is_for_all {
            verify(&mut sequences, cursor.mark_delete(), list, reader.clone(), &self.topic).await;
        }
        let mut from = list.next_after(cursor.mark_delete());
        let mut entries = 0;
        while let Some(last) = list.last_confirmed().filter(|last| from <= *last) {
            let read = reader.read(from, REPLAY_ENTRIES, REPLAY_BYTES, last).await;
            let read = read.map_err(|error| {
                TopicError::NotReady(format!(
                    "could not read the log to rebuild the deduplication table: {error}"
                ))
            })?;
            let Some((end, _)) = read.last() else { break };
            from = list.next_valid(*end);
            entries += read.len() as u64;
            for (position, stored) in read {
                let entry = parse(position, stored);
                sequences.replay(&entry.bytes, &entry.summary, now_ms);
            }
        }
        if !self.is_for_all && !sequences.keep_only_clusters() {
            store.delete().await.map_err(|error| TopicError::Persistence(error.to_string()))?;
            return Ok(None);
        }
        Ok(Some(self.table(sequences, store, cursor, entries)))
    }
}

/// A change of deduplication that must precede a new producer.
pub(super) enum Change {
    /// Deduplication begins, or begins to cover all producers.
    Begin,
    End,
}

impl Operation {
    /// Starts or stops deduplication to match the policy. Runs before a producer is accepted.
    #[magnetar_common::boxed]
    pub(super) async fn settle_deduplication(&self, is_replicator: bool) -> Result<(), TopicError> {
        let next = move |topic: &mut Topic| {
            Ok(topic.publishing.next_deduplication_change(is_replicator, &topic.state))
        };
        while let Some(change) = self.step(next).await? {
            match change {
                Change::Begin => self.begin_deduplication().await?,
                Change::End => self.end_deduplication().await?,
            }
        }
        Ok(())
    }

    async fn begin_deduplication(&self) -> Result<(), TopicError> {
        // The new table would not track the entries in flight.
        self.pause_for_metadata_write().await?;
        let begin = self.step(|Topic { publishing, state, .. }| {
            let Some(running) = &mut publishing.deduplication else {
                return DeduplicationRecovery::new(state).map(Some);
            };
            running.is_for_all |= state.policies.deduplication;
            Ok(None)
        });
        let Some(recovery) = begin.await? else { return Ok(()) };
        let added =
            self.add_cursor(CURSOR, &Cursor::new(recovery.log.list.latest()), Default::default()).await?;
        let (store, cursor, _) = added.cursor.restore(&recovery.log.list);
        let table = if added.is_new {
            Some(recovery.table(Sequences::default(), store, cursor, 0))
        } else {
            recovery.run(store, cursor).await?
        };
        self.step(|topic| {
            topic.publishing.set_deduplication(table);
            Ok(())
        })
        .await
    }

    async fn end_deduplication(&self) -> Result<(), TopicError> {
        self.check_owner().await?;
        let begin = self.step(|Topic { publishing, state, .. }| {
            let is_unneeded = matches!(publishing.next_deduplication_change(false, state), Some(Change::End));
            let ending = publishing.deduplication.as_mut().filter(|_| is_unneeded);
            Ok(ending.map(|ending| ending.durability.change_record(RecordChange::Delete)))
        });
        let Some(deletion) = begin.await? else { return Ok(()) };
        deletion.wait().await?;
        self.step(|topic| {
            topic.publishing.set_deduplication(None);
            topic.state.due.trim = true;
            Ok(())
        })
        .await
    }
}

impl Publishing {
    /// Returns the change that needs an operation. A table that the policy no longer needs is first reduced to the
    /// entries from other clusters.
    pub(super) fn next_deduplication_change(
        &mut self,
        is_replicator: bool,
        state: &TopicState,
    ) -> Option<Change> {
        let is_for_all = state.policies.deduplication;
        let Some(running) = &mut self.deduplication else {
            return (is_for_all || is_replicator).then_some(Change::Begin);
        };
        if running.durability.is_ending() {
            return Some(Change::End);
        }
        if is_for_all {
            return (!running.is_for_all).then_some(Change::Begin);
        }
        running.is_for_all = false;
        let is_needed = running.sequences.keep_only_clusters()
            || is_replicator
            || self.producers.iter_mut().any(|producer| self::is_replicator(&producer.name));
        (!is_needed).then_some(Change::End)
    }

    pub(crate) fn set_deduplication(&mut self, table: Option<Deduplication>) {
        self.deduplication = table;
    }

    pub(crate) fn deduplication_mut(&mut self) -> Option<&mut Deduplication> {
        self.deduplication.as_mut()
    }

    pub(crate) fn deduplication(&self) -> Option<&Deduplication> {
        self.deduplication.as_ref()
    }

    /// Takes a snapshot of the deduplication table if one is due, and starts writing it.
    pub(crate) fn maintain_deduplication(&mut self, state: &TopicState) {
        let now = state.now();
        let now_ms = state.now_ms();
        let Some(deduplication) = &mut self.deduplication else { return };
        let due = deduplication.entries >= ENTRIES_PER_SNAPSHOT
            || deduplication.snapshot_at.is_some_and(|at| at <= now);
        if due {
            let producers = &self.producers;
            deduplication.sequences.evict_idle(now_ms, |name| producers.is_connected(name));
            deduplication.take_snapshot(state.log.ledgers());
            deduplication.durability.changed(None, now);
        }
        let name = Name::from(CURSOR);
        deduplication.durability.write_if_due(&deduplication.cursor, &name, &state.events, now);
    }

    /// Takes a final snapshot, so that the next load has nothing to replay. The returned future writes it.
    pub(crate) fn close_deduplication(
        self,
        list: &LedgerList,
        closing_since: Duration,
    ) -> BoxFuture<'static, Result<(), TopicError>> {
        let Some(mut deduplication) = self.deduplication else { return std::future::ready(Ok(())).boxed() };
        deduplication.take_snapshot(list);
        async move { deduplication.durability.close(&deduplication.cursor, closing_since).await }.boxed()
    }
}

/// Checks the sequence ids of an unversioned snapshot against each producer's last entry at or before `mark`. An id whose entry
/// is not found stays unverified.
async fn verify(
    sequences: &mut Sequences,
    mark: MarkDelete,
    list: &LedgerList,
    reader: MlReader,
    topic: &str,
) {
    let newest = list.previous(list.next_after(mark));
    let mut backwards =
        std::iter::successors(newest, |position| list.previous(*position)).take(VERIFY_ENTRIES_MAX);
    let mut bytes = 0;
    while bytes < VERIFY_BYTES_MAX && sequences.has_unverified() {
        let page: Vec<_> = backwards.by_ref().take(VERIFY_PAGE_ENTRIES).collect();
        let (Some(&last), Some(&first)) = (page.first(), page.last()) else { return };
        let mut entries = Vec::new();
        let mut from = first;
        while from <= last {
            let read = match reader.read(from, VERIFY_PAGE_ENTRIES, REPLAY_BYTES, last).await {
                Ok(read) => read,
                Err(error) => {
                    return tracing::warn!(
                        topic,
                        %error,
                        "could not check the deduplication snapshot against the log; resent messages may be stored twice"
                    );
                }
            };
            let Some((end, _)) = read.last() else { return };
            from = list.next_valid(*end);
            bytes += read.iter().map(|(_, stored)| stored.len()).sum::<usize>();
            if bytes > 2 * VERIFY_BYTES_MAX {
                return;
            }
            entries.extend(read.into_iter().map(|(position, stored)| parse(position, stored)));
        }
        for entry in entries.iter().rev() {
            sequences.verify(&entry.bytes, &entry.summary);
        }
    }
}
