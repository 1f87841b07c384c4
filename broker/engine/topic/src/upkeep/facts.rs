//! Collects the facts of a topic in memory, from which [`decide`] derives what the topic keeps.

use std::time::Duration;

use magnetar_broker_log::managed_ledger::{ManagedLedger, MarkDelete, SKIPPED_PROPERTY};
use serde_json::{Value, json};

use super::TopicParts;
use crate::actor::Topic;
use crate::base::Base;
use crate::compaction::Compaction;
use crate::error::TopicError;
use crate::handle::Handle;
use crate::publishing::{Deduplication, Publishing};
use crate::retention::{COMPACTION_READER, Decision, Facts, OldestMessage, Reader, ReaderKind, decide};
use crate::subscription::Subscriptions;

/// The properties that only describe the past of a topic's messages, and are no reason to keep it.
const NOTES: [&str; 3] = [super::unread::PROPERTY, SKIPPED_PROPERTY, crate::transactions::ACKS_PROPERTY];
/// Maximum time for which a diagnosis waits for the coordinators of Kafka's groups.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);

impl TopicParts<'_> {
    pub(crate) fn decide(&self) -> Decision {
        self.decide_with(self.base.known_groups())
    }

    /// Decides with these Kafka groups in place of the last known ones.
    pub(crate) fn decide_with(&self, groups: Vec<Reader>) -> Decision {
        decide(facts(self.base, self.publishing, self.subscriptions, self.compaction, groups))
    }
}

impl Topic {
    pub(crate) fn decide(&self) -> Decision {
        let groups = self.base.known_groups();
        decide(facts(&self.base, &self.publishing, &self.subscriptions, self.compaction.as_deref(), groups))
    }
}

fn facts<'a>(
    base: &'a Base,
    publishing: &Publishing,
    subscriptions: &Subscriptions,
    compaction: Option<&Compaction>,
    mut readers: Vec<Reader>,
) -> Facts<'a> {
    let list = base.log.ledgers();
    readers.extend(subscriptions.readers(base));
    let deduplication = publishing.deduplication().map(Deduplication::durable_mark_delete);
    // The whole log is also kept if the policies require compaction and its cursor could not be created yet, and
    // until the compacted ledger of a newly indexed topic has indexes.
    let is_log_needed =
        compaction.map_or(base.policies.compacts(), |compaction| compaction.needs_indexes(base));
    for (name, kind, position) in [
        ("deduplication", ReaderKind::Recovery, deduplication),
        ("the table of transactions", ReaderKind::Recovery, base.transactions_mark()),
        ("replication", ReaderKind::Recovery, base.replicators_mark(subscriptions)),
        (COMPACTION_READER, ReaderKind::Compaction, compaction.map(Compaction::durable_mark_delete)),
        (COMPACTION_READER, ReaderKind::Recovery, is_log_needed.then(|| list.earliest())),
    ] {
        if position.is_some() {
            readers.push(Reader::at(name, kind, position));
        }
    }
    let has_properties =
        |ml: &ManagedLedger| ml.properties().keys().any(|key| !NOTES.contains(&key.as_str()));
    // A topic that ever assigned offsets has state, because the offsets that consumers have committed must stay valid.
    let has_state = list.first_position().is_some()
        || list.next_index() > Some(0)
        || deduplication.is_some()
        || base.terminated
        || base.log.stored().is_ok_and(has_properties);
    let compacted = compaction.and_then(Compaction::compacted);
    Facts {
        policies: &base.policies,
        record: &base.record,
        ledgers: list,
        readers,
        compacted_through: compacted.map(|compacted| MarkDelete::after(compacted.horizon())),
        has_state,
    }
}

impl Handle {
    /// Returns the place up to which no existing subscription has consumed the messages.
    pub async fn unread_through(&self) -> Result<MarkDelete, TopicError> {
        self.run_sync(|topic| Ok(topic.decide().unread_through.min(topic.base.log.ledgers().latest()))).await
    }

    /// Returns the topic's role, and what keeps its oldest message, as fields of a diagnosis.
    #[magnetar_common::boxed]
    pub(crate) async fn explain_retention(&self) -> Result<[(&'static str, Value); 2], TopicError> {
        let question = self.run_sync(|Topic { base, .. }| {
            let request = if base.are_groups_holding() { base.ask_groups() } else { base.read_record() };
            Ok(request.map(|request| (request, base.env.environment.clock.sleep(DIAGNOSIS_TIMEOUT))))
        });
        let mut found = None;
        if let Some((request, timeout)) = question.await? {
            tokio::select! {
                biased;
                answer = request => found = answer.ok(),
                () = timeout => {}
            }
        }
        self.run_sync(|topic| {
            let mut groups = topic.base.known_groups();
            if let Some((record, current)) = found {
                topic.base.set_record(record);
                groups = current;
            }
            let decision = topic.upkeep_parts().1.decide_with(groups);
            let Base { record, policies, log, .. } = &topic.base;
            let first = log.ledgers().first_position();
            let is_compacted_only = topic.compacted().is_some_and(|compacted| {
                compacted.summary().bytes != Some(0) && first.is_none_or(|first| first > compacted.horizon())
            });
            let oldest = if is_compacted_only {
                Some(OldestMessage::compacted(&decision, policies))
            } else {
                OldestMessage::of(&decision, record.role, policies, log.ledgers(), topic.base.now_ms())
            };
            Ok([("role", json!(record.role)), ("oldestMessage", json!(oldest))])
        })
        .await
    }
}
