//! Deletes the compacted ledgers of a topic that is not loaded.

use std::fmt::Display;

use magnetar_broker_log::cursor::{CursorStore, StoredCursor};
use magnetar_broker_log::managed_ledger::LedgerList;
use magnetar_common::topic_name::TopicName;
use magnetar_proto::ids::{EntryId, LedgerId, Position};

use super::options::options;
use super::{CURSOR, Compaction, job};
use crate::error::TopicError;
use crate::opening::TopicEnv;

/// Deletes the ledgers that the compaction cursor lists, and then that cursor. If the cursor's own ledger is lost, the
/// older list in its record is used.
pub(crate) async fn delete_unloaded(
    env: &TopicEnv,
    topic: &TopicName,
    list: &LedgerList,
    stored: StoredCursor,
) -> Result<(), TopicError> {
    let failed = |error: &dyn Display| TopicError::Persistence(error.to_string());
    let name = topic.managed_ledger_name();
    let ledgers = &env.managed_ledgers;
    let recovered = CursorStore::recover(ledgers, &env.config, &name, CURSOR, Some(stored.clone()), list);
    let (store, cursor) = match recovered.await {
        Ok((store, cursor, _)) => (Some(store), Some(cursor)),
        Err(_) => (None, stored.recorded_state(list)),
    };
    let (compacted, leftovers) = cursor.as_ref().map(Compaction::named).unwrap_or_default();
    let of_topic = options(&env.config, topic.as_str(), Position::new(LedgerId(0), EntryId::ZERO), None);
    for ledger in compacted.into_iter().chain(leftovers) {
        job::delete(&ledgers.ledgers, ledger, &of_topic).await.map_err(|error| failed(&error))?;
    }
    let deleted = match store {
        Some(mut store) => store.delete().await,
        None => CursorStore::remove(ledgers, &env.config, &name, stored).await,
    };
    deleted.map_err(|error| failed(&error))
}
