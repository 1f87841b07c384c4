//! Simulates losing the connection to the metadata store, for crash tests.

use std::sync::atomic::{AtomicUsize, Ordering};

use magnetar_common::metadata::intercepting::{Interceptor, StoreFuture};
use magnetar_common::metadata::{MetadataError, MetadataStore, Op, SharedMetadata, Version};

/// A metadata store wrapper whose transactions fail as unavailable after the next `left` ones.
pub struct FailingStore {
    pub store: SharedMetadata,
    pub left: AtomicUsize,
    /// Whether a transaction that reports a failure is still applied.
    pub applies: bool,
}

impl Interceptor for FailingStore {
    fn inner(&self) -> &dyn MetadataStore {
        &*self.store
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        let take = |left: usize| left.checked_sub(1);
        let reached = self.left.fetch_update(Ordering::AcqRel, Ordering::Acquire, take).is_ok();
        Box::pin(async move {
            if reached {
                return self.store.transact(ops).await;
            }
            if self.applies {
                self.store.transact(ops).await?;
            }
            Err(MetadataError::Unavailable("lost in this test".into()))
        })
    }
}
