//! Writes a cluster's initial metadata on its first start: its name, and the records that BookKeeper's
//! clients and tools need. No separate initialisation step is required.

use crate::metadata::{Expect, MetadataError, SharedMetadata};
use crate::random::Random;
use crate::{layout, migration};
use bytes::Bytes;

/// The metadata key that stores the cluster's name.
const NAME: &str = "/magnetar/cluster";

/// The value of BookKeeper's layout record: the record's format version, the ledger manager class, and the
/// layout version.
const LEDGER_LAYOUT: &str = "2\norg.apache.bookkeeper.meta.HierarchicalLedgerManagerFactory:1";

/// Writes the cluster's instance id and the ledger layout if they are missing, and returns the instance id.
/// Runs the [`migration`] first, and fails if that does. Idempotent, and safe to run from several processes at once.
pub async fn initialize(store: &SharedMetadata, random: &dyn Random) -> Result<String, MetadataError> {
    migration::run(store).await?;
    let id = get_or_create(store, layout::INSTANCE_ID, instance_id(random).into()).await?;
    get_or_create(store, layout::LEDGER_LAYOUT, Bytes::from_static(LEDGER_LAYOUT.as_bytes())).await?;
    text(layout::INSTANCE_ID, id)
}

/// Returns the name of the cluster that owns this metadata store, or `None` if no broker has recorded it yet.
pub async fn name(store: &SharedMetadata) -> Result<Option<String>, MetadataError> {
    store.get(NAME).await?.map(|found| text(NAME, found.bytes)).transpose()
}

/// Records `name` as the cluster's name unless it already has one, and returns the stored name. Safe to run
/// from several processes at once.
pub async fn name_once(store: &SharedMetadata, name: &str) -> Result<String, MetadataError> {
    text(NAME, get_or_create(store, NAME, name.to_owned().into()).await?)
}

fn text(key: &str, bytes: Bytes) -> Result<String, MetadataError> {
    String::from_utf8(bytes.to_vec())
        .map_err(|_| MetadataError::Corrupt(format!("the value of {key} is not valid UTF-8")))
}

fn instance_id(random: &dyn Random) -> String {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&random.next_u64().to_be_bytes());
    bytes[8..].copy_from_slice(&random.next_u64().to_be_bytes());
    uuid::Builder::from_random_bytes(bytes).into_uuid().to_string()
}

/// Returns the value of the key, after writing `value` if there was none.
async fn get_or_create(store: &SharedMetadata, key: &str, value: Bytes) -> Result<Bytes, MetadataError> {
    if let Some(found) = store.get(key).await? {
        return Ok(found.bytes);
    }
    match store.put(key, value.clone(), Expect::Missing).await {
        Ok(_) => Ok(value),
        // Another process created the key first.
        Err(MetadataError::Conflict { .. }) => {
            let found = store.get(key).await?;
            found.map(|found| found.bytes).ok_or_else(|| MetadataError::NotFound { key: key.to_owned() })
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::MemoryStore;
    use crate::random::OsRandom;
    use std::sync::Arc;

    #[tokio::test]
    async fn the_first_start_names_the_cluster_and_later_ones_keep_the_name() {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        let (first, second) = tokio::join!(initialize(&store, &OsRandom), initialize(&store, &OsRandom));
        assert_eq!(first, second);
        let written = store.get(layout::LEDGER_LAYOUT).await.expect("get").expect("a layout").version;
        assert_eq!(initialize(&store, &OsRandom).await, first);
        assert!(uuid::Uuid::parse_str(&first.expect("an id")).is_ok());
        let layout = store.get(layout::LEDGER_LAYOUT).await.expect("get").expect("a layout");
        assert_eq!((layout.bytes, layout.version), (Bytes::from_static(LEDGER_LAYOUT.as_bytes()), written));
    }

    #[tokio::test]
    async fn a_cluster_is_named_once() {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        assert_eq!(name(&store).await, Ok(None));
        let (one, other) = tokio::join!(name_once(&store, "eu"), name_once(&store, "prod"));
        assert_eq!(one, other);
        assert_eq!(name(&store).await.map(|name| name.unwrap_or_default()), one);
    }

    #[tokio::test]
    async fn existing_records_are_not_overwritten() {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        store.put(layout::INSTANCE_ID, "theirs".into(), Expect::Missing).await.expect("put");
        let theirs =
            store.put(layout::LEDGER_LAYOUT, "2\nother:7".into(), Expect::Missing).await.expect("put");
        assert_eq!(initialize(&store, &OsRandom).await.as_deref(), Ok("theirs"));
        let layout = store.get(layout::LEDGER_LAYOUT).await.expect("get").expect("a layout");
        assert_eq!(layout.version, theirs);
    }
}
