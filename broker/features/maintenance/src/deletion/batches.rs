//! Deletes the stored topics of a marked namespace from their records, dozens in each transaction.
//!
//! No topic is loaded for that. A topic whose records do not list everything that it owns, or whose ledger must be fenced,
//! is left to its owner.

use std::sync::Arc;

use futures::future::try_join;
use futures::stream::{self, StreamExt};
use magnetar_broker_cluster::calls::CallError;
use magnetar_broker_log::managed_ledger::BatchDeletion;
use magnetar_broker_metadata::namespace::{Mark, StoreError};
use magnetar_broker_topic::COMPACTION_CURSOR;
use magnetar_common::metadata::MetadataError;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use super::Deletions;
use crate::unloaded::{Pages, TopicRecords};

/// Number of topics that are read while as many earlier ones are deleted.
const GROUP_SIZE: usize = 500;

/// Maximum number of concurrent transactions. It is small because other clients wait for the metadata store too.
const CONCURRENCY: usize = 4;

type Group = Vec<(TopicName, TopicRecords)>;

/// One reading of all records of the namespace.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    /// A topic whose deletion fails is skipped, because another broker may be deleting it.
    First,
    /// The topics of a batch that fails are left to their owners, and an owner's failure counts.
    Second,
    /// A batch that fails with a cursor without a log also counts, because no owner and no later pass deletes that cursor.
    Last,
}

#[derive(Default)]
struct Batch {
    deletion: BatchDeletion,
    topics: Vec<TopicName>,
    has_orphaned_cursor: bool,
}

impl Deletions {
    /// Deletes the namespace's `persistent://` logs. Goes on after a topic that cannot be deleted, and then fails.
    #[magnetar_common::boxed]
    pub(super) async fn delete_stored_topics(
        &self,
        namespace: &NamespaceName,
        mark: &Mark,
    ) -> Result<(), CallError> {
        // No log is left after the second pass. The third finds a cursor that a former owner added just before its log went.
        for pass in [Pass::First, Pass::Second, Pass::Last] {
            let mut pages = self.pages_of(namespace);
            let mut group = next_group(&mut pages).await?;
            if group.is_empty() {
                break;
            }
            let mut outcome = Ok(());
            while !group.is_empty() {
                let deleting = self.delete_in_batches(group, mark, pass);
                let (for_owners, next) = try_join(deleting, next_group(&mut pages)).await?;
                outcome = outcome.and(self.delete_marked_logs(for_owners).await);
                group = next;
            }
            if pass != Pass::First {
                outcome?;
            }
        }
        Ok(())
    }

    pub(super) fn pages_of(&self, namespace: &NamespaceName) -> Pages {
        Pages::new(Arc::clone(&self.node.metadata), namespace.clone(), Domain::Persistent.as_str())
    }

    /// Returns the topics that their owners must delete.
    async fn delete_in_batches(
        &self,
        group: Group,
        mark: &Mark,
        pass: Pass,
    ) -> Result<Vec<TopicName>, StoreError> {
        // The topics may be those of a later namespace, which their owners must not even load.
        self.check_unfinished(mark).await?;
        let (batches, mut for_owners) = divide(group, self.node.clock.unix_ms());
        let apply = |Batch { deletion, topics, has_orphaned_cursor }: Batch| async move {
            (deletion.apply(&self.node.metadata, mark.fence()).await, topics, has_orphaned_cursor)
        };
        let outcomes: Vec<_> = stream::iter(batches).map(apply).buffer_unordered(CONCURRENCY).collect().await;
        for (outcome, topics, has_orphaned_cursor) in outcomes {
            match outcome {
                Ok(()) => {
                    for topic in &topics {
                        self.node.topics.note_deleted(topic);
                        self.note_progress(topic);
                    }
                }
                Err(error @ MetadataError::Unavailable(_)) => return Err(error.into()),
                Err(_) if pass == Pass::First => {}
                Err(_) if pass == Pass::Last && has_orphaned_cursor => {
                    return Err(StoreError::Contended(mark.target.to_string()));
                }
                Err(_) => for_owners.extend(topics),
            }
        }
        Ok(for_owners)
    }
}

/// Returns the next topics, or none at the end.
async fn next_group(pages: &mut Pages) -> Result<Group, StoreError> {
    let mut group = Vec::new();
    while group.len() < GROUP_SIZE {
        let Some(topics) = pages.next().await? else { break };
        group.extend(topics);
    }
    Ok(group)
}

/// Divides topics into batches. Also returns those that their owners must delete.
fn divide(group: Group, now_ms: u64) -> (Vec<Batch>, Vec<TopicName>) {
    let mut batches = Vec::new();
    let mut for_owners = Vec::new();
    for (topic, records) in group {
        let name = topic.managed_ledger_name();
        let Some(record) = &records.ledgers else {
            for cursor in &records.cursors {
                add(&mut batches, BatchDeletion::of_orphaned_cursor(&name, cursor), None);
            }
            continue;
        };
        // The compacted ledgers are listed only in the state of that cursor.
        let is_compacted = records.cursors.iter().any(|cursor| cursor.name == COMPACTION_CURSOR);
        match BatchDeletion::of_closed_log(&name, record, &records.cursors, now_ms) {
            Some(deletion) if !is_compacted => add(&mut batches, deletion, Some(topic)),
            _ => for_owners.push(topic),
        }
    }
    (batches, for_owners)
}

fn add(batches: &mut Vec<Batch>, deletion: BatchDeletion, topic: Option<TopicName>) {
    let mut batch = batches.pop_if(|last| last.deletion.has_room_for(&deletion)).unwrap_or_default();
    batch.deletion.append(deletion);
    batch.has_orphaned_cursor |= topic.is_none();
    batch.topics.extend(topic);
    batches.push(batch);
}
