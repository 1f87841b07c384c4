//! Removes metadata records during a deletion. Each transaction includes the caller's fence, which checks
//! that the deletion is still in progress. Operations fail with `Contended` once that check fails.

use magnetar_broker_topic::policies::{GRANTS, TOPIC_GRANTS, revoke_everywhere};
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::TopicName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::areas::Area;
use super::error::StoreError;
use super::policies::{Policies, TenantInfo};
use super::store::NamespaceStore;
use super::{TOPIC_POLICIES, TOPIC_RECORDS};
use magnetar_common::key_scan::KeyScan;

/// Number of records that are read and deleted per transaction. It is small because a schema can take a
/// megabyte.
const PAGE_SIZE: usize = 32;

/// The parent keys of the small records that every topic may have, and the number of those in one transaction.
const SMALL_RECORDS: [&str; 3] = [TOPIC_POLICIES, TOPIC_RECORDS, layout::PARTITIONED_TOPICS];
const SMALL_RECORDS_PAGE_SIZE: usize = 100;

/// Maximum size of the keys that one transaction deletes. etcd receives each three times, and accepts 1.5 MiB.
const KEY_BYTES_MAX: usize = 400 << 10;

/// Says which names in the records of tenants and namespaces lose their access.
pub trait RemovedRoles: Sync {
    /// Returns whether a name in a tenant's grants and rules means a removed role.
    fn includes_grantee(&self, tenant: &str, name: &str) -> bool;
    /// Returns whether a name among a tenant's administrators means only removed roles.
    fn includes_administrator(&self, tenant: &str, name: &str) -> bool;
    /// Returns whether a record that cannot be decoded may name a removed role.
    fn may_be_named_in(&self, record: &[u8]) -> bool;
}

impl NamespaceStore {
    /// Checks that the deletion is still in progress, before a step that is not a metadata transaction.
    pub async fn check(&self, fence: &Op) -> Result<(), StoreError> {
        check_removed(fence.key(), self.records.metadata.transact(vec![fence.clone()]).await.map(drop))
    }

    /// Deletes one record, if it exists.
    pub async fn remove(&self, key: &str, fence: &Op) -> Result<(), StoreError> {
        if !self.records.exists(key).await? {
            return Ok(());
        }
        let deletion = Op::Delete { key: key.to_owned(), expect: Expect::Any };
        check_removed(key, self.records.write(vec![fence.clone(), deletion]).await)
    }

    /// Deletes every record below `parent`.
    pub async fn remove_below(&self, parent: &str, fence: &Op) -> Result<(), StoreError> {
        let prefix = format!("{parent}/");
        let is_small = SMALL_RECORDS.iter().any(|root| parent.starts_with(*root));
        let page_size = if is_small { SMALL_RECORDS_PAGE_SIZE } else { PAGE_SIZE };
        // The scan is repeated until it finds nothing, because a page may be too large for one transaction, or another
        // broker may have removed a part of it.
        loop {
            let mut scan = KeyScan::new(self.records.metadata.clone(), &prefix, page_size);
            let mut page = scan.next_page().await?;
            if page.is_empty() {
                return Ok(());
            }
            while !page.is_empty() {
                let mut ops = vec![fence.clone()];
                let mut key_bytes = 0;
                for (key, _) in page {
                    key_bytes += key.len();
                    if key_bytes <= KEY_BYTES_MAX || ops.len() == 1 {
                        ops.push(Op::Delete { key, expect: Expect::Any });
                    }
                }
                // This bypasses the audit log, which would otherwise hold a copy of each record.
                let outcome = self.records.metadata.transact(ops).await;
                if Area::of_key(parent).is_none() {
                    self.policy_changes().note();
                }
                check_removed(parent, outcome.map(drop))?;
                page = scan.next_page().await?;
            }
        }
    }

    /// Deletes the parts of a deleted record. Those on a lease stay, because they belong to a successor in a broker's memory.
    pub async fn remove_parts(&self, parent: &str, fence: &Op) -> Result<(), StoreError> {
        const PARTS_PER_PAGE: usize = 100;
        let prefix = format!("{parent}/");
        loop {
            let mut ops = vec![fence.clone()];
            for (key, value) in self.records.metadata.scan(&prefix, None, PARTS_PER_PAGE).await? {
                if value.lease.is_none() {
                    ops.push(Op::Delete { key, expect: Expect::Any });
                }
            }
            if ops.len() == 1 {
                return Ok(());
            }
            check_removed(parent, self.records.metadata.transact(ops).await.map(drop))?;
        }
    }

    /// Revokes the permissions that were granted on one topic or on its partitions. They are stored in its namespace's record.
    pub async fn remove_grants(&self, topic: &TopicName, fence: &Op) -> Result<(), StoreError> {
        let is_covered =
            |name: &str| name.parse().is_ok_and(|name: TopicName| name == *topic || name.whole() == *topic);
        let revoke = |policies: &mut Policies| {
            let grants = policies.others.get_mut(GRANTS)?.get_mut(TOPIC_GRANTS)?.as_object_mut()?;
            let count = grants.len();
            grants.retain(|name, _| !is_covered(name));
            (grants.len() < count).then_some(())
        };
        let namespace = topic.namespace();
        if self.namespace(namespace).await?.as_mut().and_then(revoke).is_none() {
            return Ok(());
        }
        let change = |policies: &mut Policies| {
            revoke(policies);
            Ok(())
        };
        let what = format!("namespace {namespace}");
        let fence = std::slice::from_ref(fence);
        self.records.update_with(&layout::namespace(namespace), &what, fence, change).await.map(drop)
    }

    /// Removes roles from the administrators of all tenants and from the grants of all namespaces. Returns whether any
    /// record listed them. Goes on after a damaged record that may list them, and then fails.
    #[magnetar_common::boxed]
    pub async fn remove_grants_of(&self, roles: &impl RemovedRoles, fence: &Op) -> Result<bool, StoreError> {
        let prefix = format!("{}/", layout::POLICIES);
        let mut was_listed = false;
        let mut damage = None;
        let mut last = None;
        loop {
            let page = self.records.metadata.scan(&prefix, last.as_deref(), PAGE_SIZE).await?;
            if page.is_empty() {
                return damage.map_or(Ok(was_listed), Err);
            }
            for (key, value) in page {
                let revoked = match Vec::from_iter(key[prefix.len()..].split('/'))[..] {
                    [tenant] => {
                        let revoke = |record: &mut TenantInfo| {
                            record.admin_roles.retain(|name| !roles.includes_administrator(tenant, name));
                        };
                        self.edit_if_needed(&key, &value.bytes, fence, revoke).await
                    }
                    [tenant, _] => {
                        let revoke = |record: &mut Policies| {
                            if let Some(grants) = record.others.get_mut(GRANTS) {
                                revoke_everywhere(grants, |name| roles.includes_grantee(tenant, name));
                            }
                        };
                        self.edit_if_needed(&key, &value.bytes, fence, revoke).await
                    }
                    _ => Ok(false),
                };
                match revoked {
                    Ok(is_changed) => was_listed |= is_changed,
                    Err(StoreError::NotFound(_)) => {}
                    Err(StoreError::Corrupt { .. }) if !roles.may_be_named_in(&value.bytes) => {}
                    Err(error @ StoreError::Corrupt { .. }) => damage = Some(error),
                    Err(error) => return Err(error),
                }
                last = Some(key);
            }
        }
    }

    /// Edits a record, unless the edit would not change the content that was just read. Returns whether it would.
    async fn edit_if_needed<T: Serialize + DeserializeOwned + Clone + PartialEq>(
        &self,
        key: &str,
        content: &[u8],
        fence: &Op,
        edit: impl Fn(&mut T),
    ) -> Result<bool, StoreError> {
        let before: T = serde_json::from_slice(content)
            .map_err(|error| StoreError::Corrupt { key: key.to_owned(), reason: error.to_string() })?;
        let mut after = before.clone();
        edit(&mut after);
        if after == before {
            return Ok(false);
        }
        let change = |record: &mut T| {
            edit(record);
            Ok(())
        };
        self.records.update_with(key, &format!("record {key}"), std::slice::from_ref(fence), change).await?;
        Ok(true)
    }
}

/// Converts the outcome of a removal. A missing record counts as success, because another broker that works
/// on the same deletion has removed it.
fn check_removed(key: &str, outcome: Result<(), MetadataError>) -> Result<(), StoreError> {
    match outcome {
        Ok(()) | Err(MetadataError::NotFound { .. }) => Ok(()),
        Err(MetadataError::Conflict { .. }) => Err(StoreError::Contended(format!("record {key}"))),
        Err(error) => Err(error.into()),
    }
}
