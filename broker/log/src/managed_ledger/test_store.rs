//! Simulates losing the connection to the metadata store, for crash tests.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_common::metadata::{
    Lease, MetadataError, MetadataStore, Op, SharedMetadata, Value, Version, Watch,
};

type StoreFuture<'a, T> = BoxFuture<'a, Result<T, MetadataError>>;

/// A metadata store wrapper whose transactions fail as unavailable after the next `left` ones.
pub struct FailingStore {
    pub store: SharedMetadata,
    pub left: AtomicUsize,
    /// Whether a transaction that reports a failure is still applied.
    pub applies: bool,
}

impl MetadataStore for FailingStore {
    fn get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        self.store.get(key)
    }

    fn children<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Vec<String>> {
        self.store.children(key)
    }

    fn scan<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        limit: usize,
    ) -> StoreFuture<'a, Vec<(String, Value)>> {
        self.store.scan(prefix, after, limit)
    }

    fn transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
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

    fn next_sequence<'a>(&'a self, parent: &'a str) -> StoreFuture<'a, u64> {
        self.store.next_sequence(parent)
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.store.watch(prefix)
    }

    fn grant_lease(&self, ttl: Duration) -> StoreFuture<'_, Lease> {
        self.store.grant_lease(ttl)
    }
}
