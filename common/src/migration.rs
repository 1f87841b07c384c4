//! Raises a cluster that is older than the previous release to the newest format version, while all its servers are stopped.
//!
//! The migration is one transaction, so a kill leaves it done or not begun. Old records stay as they are, and the code that
//! owns each converts it when it next writes. This module must never make data deletable that the old release kept.

use bytes::Bytes;
use magnetar_proto_base::ids::LedgerId;
use magnetar_proto_bookkeeper::cookie::Cookie;

use crate::format_version::{self, FormatVersion};
use crate::metadata::{Expect, MetadataError, Op, SharedMetadata};
use crate::{bookies, layout, ledger_id_ranges};

/// The key of a ledger id above those of all ledgers from before the migration.
const BOUNDARY: &str = "/magnetar/migrated-below-ledger";

/// Migrates the cluster unless it needs no migration. A server calls this before it touches any data.
///
/// Fails with `Refused` if the cluster is too new for this release, or if it is too old and one of its servers still runs.
pub async fn run(store: &SharedMetadata) -> Result<(), MetadataError> {
    loop {
        // A server of this release registers only after the migration, so the servers must be listed before the version is read.
        let is_current = format_version::read(store).await? >= FormatVersion::PREVIOUS;
        let running = if is_current { Vec::new() } else { running_servers(store).await? };
        let (version, expect) = format_version::read_for_update(store).await?;
        version.check_supported().map_err(MetadataError::Refused)?;
        if version >= FormatVersion::PREVIOUS {
            return Ok(());
        }
        if !running.is_empty() {
            return Err(MetadataError::Refused(format!(
                "the cluster has format version {version}, and a rolling upgrade needs version {}; stop all old servers, \
                 and then start the new ones. These are still registered: {}",
                FormatVersion::PREVIOUS,
                running.join(", ")
            )));
        }
        let mut ops = vec![format_version::put_newest(expect)];
        let has_topics = !store.scan(&format!("{}/", layout::MANAGED_LEDGERS), None, 1).await?.is_empty();
        if has_topics {
            let value = unused_ledger_id(store).await?.0.to_string().into();
            ops.push(Op::Put { key: BOUNDARY.into(), value, expect: Expect::Any, lease: None });
        }
        match store.transact(ops).await {
            Err(MetadataError::Conflict { .. }) => continue,
            outcome => outcome?,
        };
        if has_topics {
            tracing::info!(from = %version, to = %FormatVersion::NEWEST, "migrated the data to the newest format version");
        }
        return Ok(());
    }
}

/// Returns an id above those of all ledgers from before the migration, or `None` if no topic was ever migrated.
pub async fn ledger_boundary(store: &SharedMetadata) -> Result<Option<LedgerId>, MetadataError> {
    let Some(found) = store.get(BOUNDARY).await? else { return Ok(None) };
    let id = serde_json::from_slice(&found.bytes)
        .map_err(|_| MetadataError::Corrupt(format!("the value of {BOUNDARY} is not a ledger id")))?;
    Ok(Some(LedgerId(id)))
}

async fn unused_ledger_id(store: &SharedMetadata) -> Result<LedgerId, MetadataError> {
    let range = ledger_id_ranges::registered(store).await?;
    let counter = if range == 0 { layout::LEDGER_IDS.to_owned() } else { layout::long_ledger_ids(range) };
    Ok(LedgerId(range << 32 | store.next_sequence(&counter).await?))
}

/// Names Magnetar's registered servers. Apache's may stay, because they never follow the format version.
async fn running_servers(store: &SharedMetadata) -> Result<Vec<String>, MetadataError> {
    let mut running = Vec::new();
    for id in store.children(layout::BROKERS).await? {
        if store.get(&layout::broker(&id)).await?.is_some_and(|found| !is_apaches_broker(&found.bytes)) {
            running.push(format!("broker {id}"));
        }
    }
    let cluster_id = store.get(layout::INSTANCE_ID).await?.map(|found| found.bytes);
    for id in store.children(layout::COOKIES).await? {
        let Ok(id) = id.parse() else { continue };
        let Some(cookie) = store.get(&layout::cookie(&id)).await? else { continue };
        if !is_apaches_cookie(&cookie.bytes, cluster_id.as_ref())
            && bookies::release_of(store, &id).await?.is_some()
        {
            running.push(format!("bookie {id}"));
        }
    }
    Ok(running)
}

fn is_apaches_broker(registration: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(registration).is_ok_and(|record| {
        record["brokerVersionString"].as_str().is_none_or(|release| !release.starts_with("magnetar-"))
    })
}

/// Apache's cookie has the cluster's instance id or none, and Magnetar's has that of the bookie's own directories.
fn is_apaches_cookie(cookie: &[u8], cluster_id: Option<&Bytes>) -> bool {
    Cookie::decode(&String::from_utf8_lossy(cookie)).is_ok_and(|cookie| {
        cookie.instance_id.is_none_or(|id| cluster_id.is_some_and(|cluster| *cluster == id))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use magnetar_proto_bookkeeper::BookieId;

    use super::*;
    use crate::metadata::MemoryStore;

    async fn put(store: &SharedMetadata, key: &str, value: impl Into<Bytes>) {
        store.put(key, value.into(), Expect::Any).await.unwrap();
    }

    /// Returns the store of a cluster without a format version, whose ledgers have the ids 0 to 2.
    async fn old_cluster() -> SharedMetadata {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        put(&store, layout::INSTANCE_ID, "cluster").await;
        put(&store, &layout::managed_ledger("a/b/persistent/t"), "").await;
        for _ in 0..3 {
            store.next_sequence(layout::LEDGER_IDS).await.unwrap();
        }
        store
    }

    /// Registers a broker and a bookie, and returns the keys of their registrations.
    async fn register(store: &SharedMetadata, release: &str, instance_id: &str) -> [String; 2] {
        let bookie = BookieId::new("disk:3181").unwrap();
        let cookie = Cookie {
            bookie_id: bookie.to_string(),
            journal_dirs: vec!["/journal".into()],
            ledger_dirs: vec!["/ledgers".into()],
            index_dirs: None,
            instance_id: Some(instance_id.into()),
        };
        put(store, &layout::cookie(&bookie), cookie.encode()).await;
        let keys = [layout::broker("host:8080"), layout::bookie(&bookie)];
        put(store, &keys[0], serde_json::json!({ "brokerVersionString": release }).to_string()).await;
        put(store, &keys[1], "").await;
        keys
    }

    #[tokio::test]
    async fn an_old_cluster_is_migrated_only_after_its_last_server_has_stopped() {
        let store = old_cluster().await;
        let keys = register(&store, "magnetar-0.1.0", "directories").await;
        for (key, named) in keys.iter().zip(["broker host:8080, bookie disk:3181", ": bookie disk:3181"]) {
            let refusal = run(&store).await.unwrap_err().to_string();
            assert!(refusal.ends_with(named), "{refusal}");
            assert_eq!(format_version::read(&store).await, Ok(FormatVersion::FIRST));
            store.delete(key, Expect::Any).await.unwrap();
        }
        run(&store).await.unwrap();
        assert_eq!(format_version::read(&store).await, Ok(FormatVersion::NEWEST));
    }

    #[tokio::test]
    async fn apaches_servers_may_run_during_the_migration() {
        let store = old_cluster().await;
        register(&store, "4.0.7", "cluster").await;
        run(&store).await.unwrap();
    }

    #[tokio::test]
    async fn the_boundary_is_above_the_old_ledgers_and_later_starts_keep_it() {
        let store = old_cluster().await;
        run(&store).await.unwrap();
        register(&store, "magnetar-0.4.0", "directories").await;
        run(&store).await.unwrap();
        assert_eq!(ledger_boundary(&store).await, Ok(Some(LedgerId(3))));
    }

    #[tokio::test]
    async fn a_new_cluster_has_no_boundary() {
        let store: SharedMetadata = Arc::new(MemoryStore::new());
        run(&store).await.unwrap();
        assert_eq!(ledger_boundary(&store).await, Ok(None));
    }
}
