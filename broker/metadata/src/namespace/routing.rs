//! Writes the records of protocols, provided that their namespace is alive.

use magnetar_common::metadata::{Expect, MetadataError, Op};
use magnetar_common::topic_name::NamespaceName;

use super::records::check_depth;
use super::{NamespaceStore, StoreError, Target, written};

impl NamespaceStore {
    /// Writes or deletes a record in one of the [areas](crate::records::Area), if its namespace exists and is not being
    /// deleted. Returns false if the caller must read the record again and retry.
    pub async fn write_routing(&self, namespace: &NamespaceName, op: Op) -> Result<bool, StoreError> {
        self.write_in(namespace, vec![op]).await
    }

    /// Works like [`Self::write_routing`], with several operations in one transaction.
    #[magnetar_common::boxed]
    pub async fn write_in(&self, namespace: &NamespaceName, mut ops: Vec<Op>) -> Result<bool, StoreError> {
        for op in &ops {
            if let Op::Put { value, .. } = op {
                check_depth(value)?;
            }
        }
        let parent = Target::Namespace(namespace.clone());
        let key = parent.record_key();
        let found =
            self.metadata().get(&key).await?.ok_or_else(|| StoreError::NotFound(parent.to_string()))?;
        ops.extend([Op::Check { key, expect: Expect::Version(found.version) }, parent.is_unmarked()]);
        match written::transact(self.metadata(), ops).await {
            Ok(()) => Ok(true),
            Err(MetadataError::Conflict { key }) if Target::of_mark_key(&key).is_some() => {
                Err(parent.being_deleted())
            }
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}
