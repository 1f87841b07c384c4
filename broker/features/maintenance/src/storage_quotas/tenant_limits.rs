//! Copies the limits in the resource groups `tenant:NAME` and `cluster:NAME` into the accounts, and the storage quotas in
//! those and in `namespace:NAME` to the topics.
//!
//! No request waits for the metadata store to learn a limit. The last known limits stay in force during an outage.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_topic::accounts::Limit;
use magnetar_common::layout;
use magnetar_common::metadata::{MetadataError, Watch, WatchEvent};
use magnetar_common::shutdown::Signal;
use serde_json::Value;

use super::Storage;
use crate::storage_quotas;

const PAGE_RECORDS: usize = 256;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// By default, a tenant or a role leaves the broker's limit on connections divided by this number to the others.
const SPARE_CONNECTIONS_DIVISOR: usize = 8;

/// Reads the limits, and returns the task that follows them until `stop` is signalled.
pub async fn follow(storage: Arc<Storage>, stop: Signal) -> impl Future<Output = ()> {
    let connections = storage.node.config.max_connections;
    let of_tenant = connections - connections / SPARE_CONNECTIONS_DIVISOR;
    storage.node.accounts.change_limits(|limits| limits.set_default(Limit::Connections, of_tenant as u64));
    let watch = storage.node.metadata.watch(&prefix());
    let is_current = read_all(&storage, true).await.is_ok();
    async move {
        tokio::select! {
            biased;
            () = stop.triggered() => {}
            () = run(&storage, watch, is_current) => {}
        }
    }
}

fn prefix() -> String {
    format!("{}/", layout::RESOURCE_GROUPS)
}

async fn run(storage: &Storage, mut watch: Watch, mut is_current: bool) {
    loop {
        let event = if is_current { watch.next().await } else { Some(WatchEvent::Resync) };
        let read = match event {
            None => return,
            Some(WatchEvent::Resync) => read_all(storage, false).await,
            Some(WatchEvent::Changed { key, .. } | WatchEvent::Deleted { key }) => {
                read_one(storage, &key).await
            }
        };
        is_current = read.is_ok();
        if let Err(error) = read {
            tracing::warn!(%error, "could not read the limits of tenants; retrying");
            storage.node.clock.sleep(RETRY_DELAY).await;
        }
    }
}

async fn read_one(storage: &Storage, key: &str) -> Result<(), MetadataError> {
    let found = storage.node.metadata.get(key).await?;
    apply(storage, key, found.as_ref().map(|value| &value.bytes[..]), false);
    Ok(())
}

async fn read_all(storage: &Storage, is_starting: bool) -> Result<(), MetadataError> {
    let mut missing = BTreeSet::from([layout::resource_group(&storage.node.store.cluster_group())]);
    storage.node.accounts.change_limits(|limits| {
        missing.extend(
            limits.tenants().iter().map(|tenant| layout::resource_group(&format!("tenant:{tenant}"))),
        );
    });
    for account in storage.quotas.limits().borrow().by_account.keys() {
        missing.insert(match account.parse() {
            Ok(namespace) => storage_quotas::namespace_quota_key(&namespace),
            Err(_) => layout::resource_group(&format!("tenant:{account}")),
        });
    }
    let mut last = None;
    loop {
        let page = storage.node.metadata.scan(&prefix(), last.as_deref(), PAGE_RECORDS).await?;
        let is_last_page = page.len() < PAGE_RECORDS;
        for (key, value) in page {
            missing.remove(&key);
            apply(storage, &key, Some(&value.bytes), is_starting);
            last = Some(key);
        }
        if is_last_page {
            break;
        }
    }
    for key in missing {
        apply(storage, &key, None, is_starting);
    }
    Ok(())
}

fn apply(storage: &Storage, key: &str, bytes: Option<&[u8]>, is_starting: bool) {
    let Some(name) = key.strip_prefix(&prefix()) else { return };
    let record = match bytes.map(serde_json::from_slice::<Value>).transpose() {
        Ok(record) => record.unwrap_or_default(),
        Err(error) => {
            return tracing::error!(key, %error, "a resource group is unreadable; its earlier limits stay in force");
        }
    };
    storage.node.accounts.change_limits(|limits| {
        if let Some(tenant) = name.strip_prefix("tenant:") {
            limits.set_tenant(tenant, &record);
        } else if name == storage.node.store.cluster_group() {
            limits.set_cluster(&record);
        }
    });
    let quota = record[storage_quotas::QUOTA_FIELD].as_u64().filter(|bytes| *bytes > 0);
    storage.quotas.change_limits(is_starting, |limits| match (storage_quotas::account_of(name), quota) {
        (Some(account), Some(bytes)) => _ = limits.by_account.insert(account, bytes),
        (Some(account), None) => _ = limits.by_account.remove(&account),
        (None, _) if name == storage.node.store.cluster_group() => limits.per_tenant = quota,
        (None, _) => {}
    });
}
