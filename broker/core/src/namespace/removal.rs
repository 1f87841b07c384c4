//! Removes metadata records during a deletion. Each transaction includes the caller's fence, which checks
//! that the deletion is still in progress. Operations fail with `Contended` once that check fails.

use magnetar_broker_topic::policies::GRANTS;
use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::TopicName;

use super::areas::Area;
use super::error::StoreError;
use super::policies::Policies;
use super::store::NamespaceStore;

/// Number of records that are read and deleted per transaction. It is small because a schema can take a
/// megabyte.
const PAGE_SIZE: usize = 32;

impl NamespaceStore {
    /// Checks that the deletion is still in progress, before a step that is not a metadata transaction.
    pub(crate) async fn check(&self, fence: &Op) -> Result<(), StoreError> {
        check_removed(fence.key(), self.records.metadata.transact(vec![fence.clone()]).await.map(drop))
    }

    /// Deletes one record, if it exists.
    pub(crate) async fn remove(&self, key: &str, fence: &Op) -> Result<(), StoreError> {
        if !self.records.exists(key).await? {
            return Ok(());
        }
        let deletion = Op::Delete { key: key.to_owned(), expect: Expect::Any };
        check_removed(key, self.records.write(vec![fence.clone(), deletion]).await)
    }

    /// Deletes every record below `parent`.
    pub(crate) async fn remove_below(&self, parent: &str, fence: &Op) -> Result<(), StoreError> {
        let prefix = format!("{parent}/");
        loop {
            let page = self.records.metadata.scan(&prefix, None, PAGE_SIZE).await?;
            if page.is_empty() {
                return Ok(());
            }
            let deletions = page.into_iter().map(|(key, _)| Op::Delete { key, expect: Expect::Any });
            // This bypasses the audit log, which would otherwise hold a copy of each record.
            let outcome =
                self.records.metadata.transact([fence.clone()].into_iter().chain(deletions).collect()).await;
            if Area::of_key(parent).is_none() {
                self.policy_changes().note();
            }
            check_removed(parent, outcome.map(drop))?;
        }
    }

    /// Deletes the parts of a deleted record. Those on a lease stay, because they belong to a successor in a broker's memory.
    pub(crate) async fn remove_parts(&self, parent: &str, fence: &Op) -> Result<(), StoreError> {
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
    pub(crate) async fn remove_grants(&self, topic: &TopicName, fence: &Op) -> Result<(), StoreError> {
        let is_covered =
            |name: &str| name.parse().is_ok_and(|name: TopicName| name == *topic || name.whole() == *topic);
        let revoke = |policies: &mut Policies| {
            let grants = policies.others.get_mut(GRANTS)?.get_mut("destination_auth")?.as_object_mut()?;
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
