//! Builds a topic's stats and internal stats for the admin API.

use magnetar_broker_log::managed_ledger::{LedgerList, LedgerState};

use super::actor::Topic;
use super::compaction::{self, Compaction};
use super::stats::{CursorInternalStats, InternalStats, LedgerInternalStats, SubscriptionStats, TopicStats};
use super::timestamp::iso8601;

impl Topic {
    pub(super) fn stats(&mut self) -> TopicStats {
        let policies = &self.state.policies;
        let mut stats = TopicStats {
            backlog_quota_limit_size: policies.storage_quota.map_or(-1, |quota| quota.bytes as i64),
            backlog_quota_limit_time: policies.age_quota.map_or(-1, |quota| quota.age.as_secs() as i64),
            oldest_backlog_message_age_seconds: -1,
            owner_broker: Some(self.state.env.broker.to_string()),
            deduplication_status: if policies.deduplication { "Enabled" } else { "Disabled" }.into(),
            topic_creation_time_stamp: self.loaded_ms,
            compaction: self.compaction.as_ref().map(|c| c.counts().clone()).unwrap_or_default(),
            ..TopicStats::default()
        };
        self.publishing.describe(&mut stats, self.state.now());
        self.subscriptions.describe(&mut stats, &self.state);
        self.state.describe_links(&mut stats);
        if let Some(transactions) = &self.state.transactions {
            transactions.table.describe(&mut stats);
        }
        let now = self.state.now();
        if let Some(index) = &mut self.state.index {
            index.describe(&mut stats, now);
        }
        let Ok(ml) = self.state.log.stored() else { return stats };
        stats.storage_size = ml.size_bytes();
        crate::offloading::describe(ml, &mut stats);
        if let Some(compaction) = &self.compaction {
            let msg_backlog = ml.ledgers().count_after(compaction.mark_delete());
            let of_compaction = SubscriptionStats {
                msg_backlog,
                backlog_size: ml.bytes_after(compaction.mark_delete()) as i64,
                msg_backlog_no_delayed: msg_backlog,
                is_durable: true,
                ..SubscriptionStats::default()
            };
            stats.subscriptions.insert(compaction::CURSOR.to_owned(), of_compaction);
        }
        stats
    }

    pub(super) fn internal_stats(&self) -> InternalStats {
        let Ok(ml) = self.state.log.stored() else { return InternalStats::default() };
        let list = ml.ledgers();
        let last = ml.last_confirmed();
        let ledgers: Vec<LedgerInternalStats> = list
            .iter()
            .map(|(id, info)| {
                let (entries, size) = match info.state {
                    LedgerState::Closed { entries, size, .. } => (entries, size),
                    _ => (0, 0),
                };
                LedgerInternalStats {
                    ledger_id: id.to_wire(),
                    entries,
                    size,
                    offloaded: info.is_offloaded(),
                    ..Default::default()
                }
            })
            .collect();
        let current = last.filter(|p| list.get(p.ledger_id).is_some_and(|info| info.entries().is_none()));
        let mut cursors = self.subscriptions.cursors(&self.state);
        if let Some(compaction) = &self.compaction {
            cursors.insert(compaction::CURSOR.to_owned(), of_compaction(compaction, list));
        }
        let compacted = self.compaction.as_ref().and_then(|compaction| compaction.compacted());
        let closed_size: u64 = ledgers.iter().map(|ledger| ledger.size).sum();
        let (entries_added_counter, pending) = self.publishing.entries();
        InternalStats {
            entries_added_counter,
            number_of_entries: list.count_after(list.earliest()),
            total_size: ml.size_bytes(),
            current_ledger_entries: current.map_or(0, |p| p.entry_id.0 + 1),
            current_ledger_size: ml.size_bytes().saturating_sub(closed_size),
            last_ledger_created_timestamp: iso8601(self.loaded_ms),
            waiting_cursors_count: self.subscriptions.waiting_len(&self.state) as u64,
            pending_add_entries_count: pending as u64,
            last_confirmed_entry: last.map_or_else(|| list.latest().to_string(), |p| p.to_string()),
            state: if self.state.terminated { "Terminated" } else { "LedgerOpened" }.into(),
            ledgers,
            cursors,
            compacted_ledger: LedgerInternalStats {
                ledger_id: compacted.map_or(-1, |compacted| compacted.ledger().to_wire()),
                ..Default::default()
            },
            ..InternalStats::default()
        }
    }
}

/// Returns the internal stats of the compaction cursor, in Pulsar's format. That cursor records the compacted
/// ledger and keeps the uncompacted log from being trimmed.
fn of_compaction(compaction: &Compaction, list: &LedgerList) -> CursorInternalStats {
    CursorInternalStats {
        mark_delete_position: compaction.mark_delete().to_string(),
        cursor_ledger: -1,
        cursor_ledger_last_entry: -1,
        individually_deleted_messages: "[]".into(),
        state: "Open".into(),
        number_of_entries_since_first_not_acked_message: list.count_after(compaction.mark_delete()),
        properties: compaction.properties(),
        ..CursorInternalStats::default()
    }
}
