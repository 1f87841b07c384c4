//! Deletes the compacted ledgers of a topic that is not loaded.

use std::fmt::Display;

use magnetar_broker_log::cursor::{CursorStore, StoredCursor};
use magnetar_broker_log::managed_ledger::{Conditions, LedgerList};
use magnetar_common::ledger_scan::LedgerScan;
use magnetar_common::metadata::MetadataError;
use magnetar_common::topic_name::TopicName;
use magnetar_ledger::LedgerOptions;
use magnetar_proto_base::ids::{EntryId, LedgerId, Position};

use super::options::{is_of_same_topic, options};
use super::{CURSOR, Compaction, job};
use crate::error::TopicError;
use crate::opening::TopicEnv;

/// Deletes the ledgers that the compaction cursor lists, and then that cursor. If the cursor cannot be recovered, the
/// metadata of all ledgers is searched for those of the topic.
pub(crate) async fn delete_unloaded(
    env: &TopicEnv,
    topic: &TopicName,
    list: &LedgerList,
    stored: StoredCursor,
    conditions: &Conditions,
) -> Result<(), TopicError> {
    let failed = |error: &dyn Display| TopicError::Persistence(error.to_string());
    let name = topic.managed_ledger_name();
    let ledgers = &env.managed_ledgers;
    let of_topic = options(&env.config, topic.as_str(), Position::new(LedgerId(0), EntryId::ZERO), None);
    let taken =
        CursorStore::take_over_if(ledgers, &env.config, &name, CURSOR, Some(stored.clone()), conditions)
            .await;
    let (store, compacted) = match taken.map(|taken| taken.restore(list)) {
        Ok((store, cursor, _)) => {
            let (current, leftovers) = Compaction::named(&cursor);
            (Some(store), current.into_iter().chain(leftovers).collect())
        }
        Err(_) => (None, search(env, &of_topic).await.map_err(|error| failed(&error))?),
    };
    // A later owner may have created some of the ledgers that the search has found.
    if !conditions.hold(&ledgers.metadata).await.map_err(|error| failed(&error))? {
        return Err(TopicError::NotFound);
    }
    for ledger in compacted {
        job::delete(&ledgers.ledgers, ledger, &of_topic).await.map_err(|error| failed(&error))?;
    }
    let deleted = match store {
        Some(mut store) => store.delete().await,
        None => CursorStore::remove(ledgers, &env.config, &name, stored).await,
    };
    deleted.map_err(|error| failed(&error))
}

async fn search(env: &TopicEnv, of_topic: &LedgerOptions) -> Result<Vec<LedgerId>, MetadataError> {
    let mut scan = LedgerScan::new(env.managed_ledgers.metadata.clone(), env.environment.clock.clone());
    let mut found = Vec::new();
    while let Some(page) = scan.next().await? {
        for (ledger, record) in page {
            if is_of_same_topic(&record.custom, &of_topic.custom) {
                found.push(ledger);
            }
        }
    }
    Ok(found)
}
