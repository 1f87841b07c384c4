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
use crate::base::Base;
use crate::error::TopicError;
use crate::replication::is_replicator;
use crate::request::Name;
use crate::subscription::{Durability, create_cursor, take_up_cursor};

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

    /// Deletes the cursor durably. After an error the cursor may still exist, and the call can be retried.
    pub(crate) async fn delete(&mut self) -> Result<(), TopicError> {
        self.durability.delete().await
    }

    pub(crate) fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    pub(crate) fn durability_mut(&mut self) -> &mut Durability {
        &mut self.durability
    }

    /// Takes a snapshot, and returns when it is durable.
    pub(crate) async fn persist_snapshot(&mut self, list: &LedgerList) -> Result<(), TopicError> {
        self.take_snapshot(list);
        self.durability.persist_now(&self.cursor).await
    }

    fn take_snapshot(&mut self, list: &LedgerList) {
        let Some(up_to) = self.up_to else { return };
        self.entries = 0;
        self.snapshot_at = None;
        self.cursor.set_properties(self.sequences.snapshot());
        self.cursor.ack_cumulative(up_to, None, list);
    }
}

impl Publishing {
    /// Rebuilds the table from an earlier owner's cursor and the log. Deletes the cursor instead if
    /// deduplication has been disabled and no other cluster has replicated to the topic.
    pub(crate) async fn recover_deduplication(
        &mut self,
        store: CursorStore,
        cursor: Cursor,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        let mut durability = Durability::new(store, cursor.mark_delete());

        let now_ms = base.now_ms();
        let (mut sequences, is_unversioned) = Sequences::restore(cursor.properties(), now_ms);
        if is_unversioned && base.policies.deduplication {
            let reader = base.log.stored()?.reader();
            verify(&mut sequences, cursor.mark_delete(), base.log.ledgers(), reader, &base.name).await;
        }
        let list = base.log.ledgers();
        let reader = base.log.stored()?.reader();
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
        let is_for_all = base.policies.deduplication;
        if !is_for_all && !sequences.keep_only_clusters() {
            return durability.delete().await;
        }
        let snapshot_after = base.policies.deduplication_snapshot.unwrap_or(SNAPSHOT_AFTER);
        let snapshot_at = (entries > 0).then(|| base.now() + snapshot_after);
        let up_to = list.last_confirmed();
        self.deduplication = Some(Deduplication {
            sequences,
            is_for_all,
            cursor,
            durability,
            entries,
            snapshot_at,
            up_to,
            snapshot_after,
        });
        Ok(())
    }

    /// Returns whether a joining producer starts deduplication. The caller must then finish the in-flight appends
    /// first, because the new table would not track them.
    pub(crate) fn begins_deduplication(&self, is_replicator: bool, base: &Base) -> bool {
        match &self.deduplication {
            None => base.policies.deduplication || is_replicator,
            Some(running) => base.policies.deduplication && !running.is_for_all,
        }
    }

    /// Starts or stops deduplication to match the policy. Runs before a producer is accepted.
    pub(crate) async fn settle_deduplication(
        &mut self,
        is_replicator: bool,
        base: &mut Base,
    ) -> Result<(), TopicError> {
        let is_for_all = base.policies.deduplication;
        let has_clusters = self.deduplication.as_mut().is_some_and(|running| {
            running.is_for_all = is_for_all;
            !is_for_all && running.sequences.keep_only_clusters()
        });
        let has_replicator =
            is_replicator || self.producers.iter_mut().any(|producer| self::is_replicator(&producer.name));
        match (is_for_all || has_clusters || has_replicator, self.deduplication.take()) {
            (true, Some(running)) => self.deduplication = Some(running),
            (true, None) => {
                let cursor = Cursor::new(base.log.ledgers().latest());
                let mark = cursor.mark_delete();
                let Some(store) = create_cursor(base, CURSOR, &cursor, Default::default()).await? else {
                    let (store, cursor, _) = take_up_cursor(base, CURSOR).await?;
                    self.recover_deduplication(store, cursor, base).await?;
                    // A table that nothing needed was deleted, but the replicator needs one.
                    let retry = || TopicError::NotReady("deduplication has not started yet; retry".into());
                    return self.deduplication.as_ref().map(drop).ok_or_else(retry);
                };
                self.deduplication = Some(Deduplication {
                    sequences: Sequences::default(),
                    is_for_all: base.policies.deduplication,
                    cursor,
                    durability: Durability::new(store, mark),
                    entries: 0,
                    snapshot_at: None,
                    up_to: None,
                    snapshot_after: base.policies.deduplication_snapshot.unwrap_or(SNAPSHOT_AFTER),
                });
            }
            (false, Some(mut running)) => {
                if let Err(error) = running.delete().await {
                    self.deduplication = Some(running);
                    return Err(error);
                }
                base.due.trim = true;
            }
            (false, None) => {}
        }
        Ok(())
    }

    pub(crate) fn deduplication_mut(&mut self) -> Option<&mut Deduplication> {
        self.deduplication.as_mut()
    }

    pub(crate) fn deduplication(&self) -> Option<&Deduplication> {
        self.deduplication.as_ref()
    }

    /// Takes a snapshot of the deduplication table if one is due, and starts writing it.
    pub(crate) fn maintain_deduplication(&mut self, base: &Base) {
        let now = base.now();
        let now_ms = base.now_ms();
        let Some(deduplication) = &mut self.deduplication else { return };
        let due = deduplication.entries >= ENTRIES_PER_SNAPSHOT
            || deduplication.snapshot_at.is_some_and(|at| at <= now);
        if due {
            let producers = &self.producers;
            deduplication.sequences.evict_idle(now_ms, |name| producers.is_connected(name));
            deduplication.take_snapshot(base.log.ledgers());
            deduplication.durability.changed(None, now);
        }
        let name = Name::from(CURSOR);
        deduplication.durability.write_if_due(&deduplication.cursor, &name, &base.events, now);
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
