//! Keeps the subscriptions and the index of a partition that is deleted on its own.
//!
//! A partition returns with its next use, and its subscriptions would miss the messages that arrive before their
//! consumers. The deletion mark therefore lists them, and its removal creates the empty partition with them.
//! Kafka groups need the index for the same reason.

use std::collections::BTreeMap;

use magnetar_broker_log::managed_ledger::{StoredLedgers, empty_log_writes};
use magnetar_broker_metadata::namespace::{Mark, StoreError, Target};
use magnetar_broker_topic::is_internal_cursor;
use magnetar_broker_topic::replication::is_replicator;
use magnetar_common::metadata::Op;
use magnetar_common::topic_name::TopicName;

use super::Deletions;
use crate::unloaded::TopicRecords;

impl Deletions {
    /// Returns the operation that marks a topic for deletion. Reads only records, because a partition may be
    /// deleted for the reason that it cannot be loaded.
    pub(super) async fn new_topic_mark(&self, topic: &TopicName) -> Result<Op, StoreError> {
        let mut kept = BTreeMap::new();
        let mut is_indexed = false;
        if self.node.store.live_partition_checks(topic).await?.is_some() {
            let records = TopicRecords::read(&self.node.metadata, topic).await?;
            if let Some(record) = &records.ledgers {
                let name = topic.managed_ledger_name();
                let stored = StoredLedgers::read(&self.node.metadata, &name, &record.bytes).await.ok();
                // A record that cannot be read may have had an index.
                is_indexed = stored.is_none_or(|stored| stored.list().next_index().is_some());
            }
            for cursor in records.cursors {
                if !is_internal_cursor(&cursor.name) && !is_replicator(&cursor.name) {
                    let properties = cursor.properties();
                    kept.insert(cursor.name, properties);
                }
            }
        }
        Ok(Target::Topic(topic.clone()).new_mark_keeping(kept, is_indexed))
    }

    /// Returns the checks under which the deleted topic is created again, or `None` if it stays deleted.
    pub(super) async fn recreation_checks(
        &self,
        topic: &TopicName,
        mark: &Mark,
    ) -> Result<Option<Vec<Op>>, StoreError> {
        if !mark.keeps_partition() {
            return Ok(None);
        }
        self.node.store.live_partition_checks(topic).await
    }

    /// Runs the last step of any deletion.
    pub(super) async fn remove_mark(&self, mark: &Mark) -> Result<(), StoreError> {
        if let Target::Topic(topic) = &mark.target
            && let Some(checks) = self.recreation_checks(topic, mark).await?
        {
            let name = topic.managed_ledger_name();
            let writes = empty_log_writes(
                &name,
                self.node.random.next_u64(),
                &mark.subscriptions,
                mark.is_indexed,
                self.node.clock.unix_ms(),
            );
            return self.node.store.finish_with(mark, &writes, &checks).await;
        }
        self.node.store.finish(mark).await
    }
}
