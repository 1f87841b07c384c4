//! Derives an unloaded topic's statistics and next maintenance time from its metadata records.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_broker_log::cursor::{Cursor, CursorError, CursorHoles, StoredCursor};
use magnetar_broker_log::managed_ledger::{MarkDelete, MlError, Retention, StoredLedgers};
use magnetar_broker_log::managed_ledger::{
    closed_bytes_on_bookies, offloaded_bytes, retained_bytes_on_bookies,
};
use magnetar_broker_topic::policies::{QuotaAction, TopicPolicies};
use magnetar_broker_topic::replication;
use magnetar_broker_topic::retention::{Decision, Facts, Reader, ReaderKind, TopicRecord, decide};
use magnetar_broker_topic::{COMPACTION_CURSOR, CompactionSummary, is_internal_cursor, saved_origin};
use magnetar_common::metadata::{SharedMetadata, Value};

use super::figures::{Due, Figures, SubscriptionFigures};

/// The reason why a topic's records could not be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error(transparent)]
    Ledgers(#[from] MlError),
    #[error(transparent)]
    Cursor(#[from] CursorError),
}

pub(super) struct StoredTopic {
    ledgers: StoredLedgers,
    /// The cursors by name, each with its state if the metadata record contains it.
    cursors: Vec<(String, Option<Cursor>)>,
    /// The last use of each cursor, in ms since the Unix epoch. A cursor without this time counts as 0, so that a
    /// maintenance visit starts its timer.
    unused_since_ms: Vec<u64>,
    /// The clusters for which the topic has a replicator's subscription.
    replicated_to: BTreeSet<String>,
}

impl StoredTopic {
    pub(super) async fn read(
        metadata: &SharedMetadata,
        name: &str,
        record: &Value,
        cursors: &[StoredCursor],
    ) -> Result<StoredTopic, RecordError> {
        let ledgers = StoredLedgers::read(metadata, name, &record.bytes).await?;
        let state = |cursor: &StoredCursor| Ok((cursor.name.clone(), cursor.state(ledgers.list())?));

        let replicated_to = cursors.iter().filter_map(|cursor| {
            let cluster = cursor.name.strip_prefix(replication::PREFIX)?;
            cursor.properties().contains_key(replication::OWN_PROPERTY).then(|| cluster.to_owned())
        });
        let replicated_to = replicated_to.collect();
        let unused_since_ms = cursors.iter().map(|cursor| cursor.unused_since_ms().unwrap_or(0)).collect();
        let cursors = cursors.iter().map(state).collect::<Result<_, CursorError>>()?;
        Ok(StoredTopic { ledgers, cursors, unused_since_ms, replicated_to })
    }

    /// Returns whether the topic must be loaded because a replicator may have a backlog, or its clusters have changed.
    pub(super) fn needs_replicators(&self, policies: &TopicPolicies, own_cluster: &str) -> bool {
        let wanted = BTreeSet::from_iter(policies.remote_clusters(own_cluster).map(str::to_owned));
        let list = self.ledgers.list();
        let has_backlog = |(name, cursor): (&str, &Cursor)| {
            name.strip_prefix(replication::PREFIX).is_some_and(|cluster| wanted.contains(cluster))
                && list.count_after(cursor.mark_delete()) > 0
        };
        wanted != self.replicated_to
            || (!wanted.is_empty() && (!self.has_complete_records() || self.subscriptions().any(has_backlog)))
    }

    fn has_complete_records(&self) -> bool {
        self.ledgers.is_closed() && self.cursors.iter().all(|(_, cursor)| cursor.is_some())
    }

    fn subscriptions(&self) -> impl Iterator<Item = (&str, &Cursor)> {
        let known = self.cursors.iter().filter_map(|(name, cursor)| Some((name.as_str(), cursor.as_ref()?)));
        known.filter(|(name, _)| !is_internal_cursor(name))
    }

    /// Returns the topic's statistics, or `None` if they cannot be derived without reading its ledgers.
    pub(super) fn figures(&self) -> Option<Figures> {
        let list = self.ledgers.list();
        let of = |(name, cursor): (&str, &Cursor)| SubscriptionFigures {
            name: name.into(),
            backlog: list.count_after(cursor.mark_delete()).saturating_sub(cursor.individually_acked()),
        };
        let oldest =
            self.slowest_subscription().map(|mark| list.next_after(mark)).filter(|first| list.holds(*first));
        self.has_complete_records().then(|| Figures {
            oldest_ms: oldest.and_then(|first| list.estimated_time_ms(first, 0)).unwrap_or(0),
            indexes: list.next_index().map_or((0, 0), |end| {
                (list.iter().find_map(|(_, info)| info.indexes).map_or(end, |indexes| indexes.first), end)
            }),
            storage_bytes: self.ledgers.size_bytes(),
            backlog_bytes: self.slowest_subscription().map_or(0, |mark| self.ledgers.bytes_after(mark)),
            subscriptions: self.subscriptions().map(of).collect(),
        })
    }

    fn slowest_subscription(&self) -> Option<MarkDelete> {
        self.subscriptions().map(|(_, cursor)| cursor.mark_delete()).min()
    }

    /// Returns a lower bound for the time of the oldest unacknowledged entry, in ms since the Unix epoch.
    fn oldest_ms(&self) -> Option<u64> {
        let list = self.ledgers.list();
        let first = list.next_after(self.slowest_subscription()?);
        list.last_confirmed().filter(|last| first <= *last).map(|_| list.span(first.ledger_id).0)
    }

    /// Returns when the topic next needs trimming, expiry, backlog eviction or deletion. `oldest_ms` is the
    /// time of the oldest unacknowledged entry, if it is known more precisely than from ledger timestamps.
    /// `unused_ms` is when the topic was last used.
    pub(super) fn due(
        &self,
        policies: &TopicPolicies,
        record: &TopicRecord,
        oldest_ms: Option<u64>,
        unused_ms: u64,
        now_ms: u64,
    ) -> Due {
        if !self.has_complete_records() {
            return Due::Unknown;
        }
        let decision = self.decide(policies, record);
        let trim = self.trim_ms(policies, &decision, now_ms);
        let oldest_ms = self.oldest_ms().map(|by_ledgers| oldest_ms.unwrap_or(0).max(by_ledgers));
        let expires =
            policies.expiry().zip(oldest_ms).map(|(age, since)| since.saturating_add(millis(age)) + 1);
        let quota = policies.storage_quota.filter(|quota| quota.action == QuotaAction::Evict);
        let backlog = self.slowest_subscription().map_or(0, |mark| self.ledgers.bytes_after(mark));
        let evicts = quota.filter(|quota| backlog > quota.bytes).map(|_| now_ms);
        let last_uses = self.cursors.iter().zip(&self.unused_since_ms);
        let expiring = last_uses.filter(|((name, _), _)| record.kind_of(name).may_expire());
        let unsubscribes = policies.subscription_expiry.zip(expiring.map(|(_, since_ms)| *since_ms).min());
        let unsubscribes = unsubscribes.map(|(age, since)| since.saturating_add(millis(age)));
        let unused_ms = self.ledgers.unused_since_ms().unwrap_or(unused_ms);
        let deletes = decision.inactive_after.ok().map(|age| unused_ms.saturating_add(millis(age)));
        Due::Never.earlier(trim).earlier(expires).earlier(evicts).earlier(unsubscribes).earlier(deletes)
    }

    /// Returns when a ledger can next be deleted, in ms since the Unix epoch. Individual entries need no
    /// maintenance, because they expire when the topic is loaded.
    fn trim_ms(&self, policies: &TopicPolicies, decision: &Decision, now_ms: u64) -> Option<u64> {
        let list = self.ledgers.list();
        let cleanup = policies.cleanup;
        let limits = policies.retention_limits();
        let expires_uncompacted = cleanup.expires_compacted && limits.is_some();
        let slowest = decision.needed_by(|kind| kind != ReaderKind::Compaction || !expires_uncompacted);
        if self.compaction().is_none() && policies.compacts() && !cleanup.expires_compacted {
            return None;
        }
        let log = self.ledgers.next_trim(slowest, decision.retention, !decision.keeps_newest, now_ms);
        let log = if decision.consumed_behind_unread(list).is_empty() { log } else { Some(now_ms) };
        let Some((mark, summary)) = self.compaction() else { return log };
        let replaced = summary.replaces_log_at_ms.filter(|_| {
            let slowest = slowest.map_or(mark, |slowest| slowest.min(mark));
            self.ledgers.next_trim(Some(slowest), Retention::NONE, true, now_ms).is_some()
        });
        let (began_ms, closed_ms) = list.span(mark.ledger_id);
        let expiring = limits
            .and_then(|limits| limits.time)
            .filter(|_| cleanup.expires_compacted && summary.bytes != Some(0));
        let compacted = expiring.map(|time| closed_ms.unwrap_or(began_ms).saturating_add(millis(time)));
        log.into_iter().chain(replaced).chain(compacted).min()
    }

    /// Returns when a ledger is next uploaded or released, in ms since the Unix epoch.
    pub(super) fn offload_ms(&self, policies: &TopicPolicies) -> Option<u64> {
        self.ledgers.next_offload(policies.offload())
    }

    fn compaction(&self) -> Option<(MarkDelete, CompactionSummary)> {
        let cursor = self.cursors.iter().find(|(name, _)| name == COMPACTION_CURSOR)?.1.as_ref()?;
        Some((cursor.mark_delete(), CompactionSummary::of(cursor)))
    }

    /// Returns when the topic is due for compaction, in ms since the Unix epoch. `dirty_since_ms` is the time
    /// of the first uncompacted entry, if it is known more precisely than from ledger timestamps.
    pub(super) fn compaction_ms(&self, policies: &TopicPolicies, dirty_since_ms: Option<u64>) -> Option<u64> {
        let list = self.ledgers.list();
        let (mark, summary) = self.compaction().unwrap_or((list.earliest(), CompactionSummary::default()));
        let mark = list.skip_expired(mark);
        let first = list.next_after(mark);
        let bytes = self.ledgers.bytes_after(mark);
        let threshold = policies.compaction_threshold;
        let Some(rules) = policies.cleanup.compaction else {
            return summary.threshold(policies).filter(|threshold| bytes > *threshold).map(|_| 0);
        };
        let since_ms =
            list.holds(first).then(|| list.span(first.ledger_id).0.max(dirty_since_ms.unwrap_or(0)));
        let log = since_ms.map(|since_ms| summary.log_due_ms(&rules, threshold, since_ms, bytes));
        log.into_iter().chain(summary.tombstone_due_ms(&rules)).min()
    }

    /// Decides as the topic would, but without Kafka's groups, about which it asks when it is loaded. The rule that deletes
    /// only empty topics is checked only when the topic is loaded for another reason.
    fn decide(&self, policies: &TopicPolicies, record: &TopicRecord) -> Decision {
        let list = self.ledgers.list();
        let mut readers = Vec::new();
        for (name, cursor) in &self.cursors {
            let Some(cursor) = cursor else { continue };
            let reader = Reader::at(name.as_str(), record.kind_of(name), Some(cursor.mark_delete()));
            readers.push(Reader {
                origin: saved_origin(cursor),
                has_backlog: reader.kind.has_backlog_in_cursor() && cursor.backlog(list) > 0,
                ..reader
            });
        }
        let compacted = self.compaction().filter(|(_, summary)| summary.bytes.is_some());
        let compacted_through = compacted.map(|(mark, _)| mark);
        decide(Facts { policies, record, ledgers: list, readers, compacted_through, has_state: true })
    }

    /// Returns the bytes of the topic's closed ledgers on the bookies, and whether all are closed. `copies` is its write quorum.
    pub(super) fn bytes_on_bookies(&self, copies: u64) -> (u64, bool) {
        let log = closed_bytes_on_bookies(self.ledgers.list(), copies);
        let compacted = self.compaction().and_then(|(_, summary)| summary.bytes).unwrap_or(0);
        (log + compacted * copies, self.has_complete_records())
    }

    /// Returns the bytes of the topic's ledgers in object stores.
    pub(super) fn offloaded_bytes(&self) -> u64 {
        offloaded_bytes(self.ledgers.list())
    }

    /// Returns the bytes on the bookies that the retention keeps whether or not they are consumed.
    pub(super) fn retained_bytes(&self, copies: u64, retention: Retention, now_ms: u64) -> u64 {
        retained_bytes_on_bookies(self.ledgers.list(), copies, retention, now_ms)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX / 4)
}
