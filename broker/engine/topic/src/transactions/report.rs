//! Describes a topic's transactions for operators.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_proto_base::ids::Position;
use serde::{Deserialize, Serialize};

use super::{Outcome, PositionSet, ProducerEpoch, Table, TransactionId, TransactionInfo};
use crate::error::TopicError;
use crate::handle::Handle;
use crate::state::TopicState;
use crate::{History, TopicStats};

/// The state of a topic's transactions. Counts are since the topic was loaded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TransactionStats {
    /// The last entry that readers may see, as `ledger:entry`.
    pub stable_position: String,
    pub open: Vec<OpenTransaction>,
    pub commits: u64,
    pub aborts: u64,
    /// Number of stored entries, including markers, that belong to aborted transactions.
    pub aborted_entries: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpenTransaction {
    pub id: TransactionId,
    /// The coordinator's description, unless the topic is still waiting for it after a load.
    pub info: Option<TransactionInfo>,
    /// The outcome, if the topic is recording it.
    pub outcome: Option<Outcome>,
    /// The position of the first entry, as `ledger:entry`.
    pub first_position: Option<String>,
    pub first_index: Option<u64>,
    pub producer: Option<ProducerEpoch>,
    /// The transaction's acknowledgements, by subscription.
    pub pending_acks: BTreeMap<String, PendingAckStats>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PendingAckStats {
    /// Number of entries with an individual acknowledgement.
    pub entries: usize,
    /// The position of the cumulative acknowledgement, as `ledger:entry`.
    pub cumulative_position: Option<String>,
}

impl Handle {
    /// Returns the state of the topic's transactions.
    #[magnetar_common::boxed]
    pub async fn transaction_stats(&self) -> Result<TransactionStats, TopicError> {
        self.run_sync(|topic| {
            let unused = Table::default();
            let table = topic.state.transactions.as_ref().map_or(&unused, |transactions| &transactions.table);
            let mut pending_acks = topic.subscriptions.count_pending();
            let open = table.open.iter().map(|(id, open)| OpenTransaction {
                id: *id,
                info: open.info.clone(),
                outcome: open.ending.as_ref().map(|ending| ending.outcome),
                first_position: open.first.map(|first| first.position.to_string()),
                first_index: open.first.and_then(|first| first.index),
                producer: open.first.and_then(|first| first.producer),
                pending_acks: pending_acks.remove(id).unwrap_or_default(),
            });
            Ok(TransactionStats {
                stable_position: topic.state.stable_mark().to_string(),
                open: open.collect(),
                commits: table.commits,
                aborts: table.aborts,
                aborted_entries: table.aborted.len(),
            })
        })
        .await
    }

    /// Returns a snapshot like [`Self::history`], which also holds the entries behind the first open transaction and,
    /// without a subscription, those that remain only in the compacted ledger.
    #[magnetar_common::boxed]
    pub async fn whole_history(&self, subscription: Option<&str>) -> Result<History, TopicError> {
        let name = subscription.map(str::to_owned);
        let snapshot = self.run_sync(move |topic| {
            let mut history = topic.subscriptions.history(name.as_deref(), &topic.state)?;
            if let Some(transactions) = &topic.state.transactions {
                let mut uncommitted = PositionSet::default();
                for open in transactions.table.open.values() {
                    uncommitted.add_all(open.entries.clone());
                }
                history = history.with_uncommitted(uncommitted);
            }
            Ok((history, topic.compacted().filter(|_| name.is_none())))
        });
        match snapshot.await? {
            (history, Some(compacted)) => history.with_compacted(compacted).await,
            (history, None) => Ok(history),
        }
    }

    /// Returns whether the entry at this position belongs to an aborted transaction.
    #[magnetar_common::boxed]
    pub async fn is_aborted(&self, position: Position) -> Result<bool, TopicError> {
        self.run_sync(move |topic| Ok(topic.state.is_aborted(position))).await
    }
}

impl Table {
    pub(crate) fn describe(&self, stats: &mut TopicStats) {
        stats.ongoing_txn_count = self.open.len() as u64;
        stats.committed_txn_count = self.commits;
        stats.aborted_txn_count = self.aborts;
    }
}

impl TransactionInfo {
    /// Names the transaction with its role and age, and says how it can end.
    pub fn explain(&self, now_ms: u64) -> String {
        let seconds = |ms: u64| humantime::format_duration(Duration::from_secs(ms / 1_000));
        let role = self.role.as_ref().map(|role| format!(" of role {role:?}")).unwrap_or_default();
        format!(
            "transaction {}{role}, which began {} ago and times out in {}; abort it with `magnetar admin \
             transactions abort-transaction -m {} -l {}`",
            self.id,
            seconds(now_ms.saturating_sub(self.began_ms)),
            seconds(self.began_ms.saturating_add(self.timeout_ms).saturating_sub(now_ms)),
            self.id.coordinator,
            self.id.number,
        )
    }
}

impl TopicState {
    /// Explains the open transaction with this id.
    pub(crate) fn explain_transaction(&self, id: TransactionId) -> String {
        let open = self.transactions.as_ref().and_then(|transactions| transactions.table.open.get(&id));
        match open.and_then(|open| open.info.as_ref()) {
            Some(info) => info.explain(self.now_ms()),
            None => format!("transaction {id}, whose coordinator has not responded yet"),
        }
    }

    /// Returns the transaction before whose first entry readers stop.
    pub(crate) fn blocking_transaction(&self) -> Option<TransactionId> {
        Some(self.transactions.as_ref()?.table.oldest()?.0)
    }
}
