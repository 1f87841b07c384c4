//! Provides a metadata store that delays the responses to reads, for tests of races.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_common::metadata::{
    Lease, MetadataError, MetadataStore, Op, SharedMetadata, Value, Version, Watch,
};
use tokio::sync::Semaphore;

type StoreFuture<'a, T> = BoxFuture<'a, Result<T, MetadataError>>;

/// A store that executes each read when it is first polled, but returns the result only after acquiring a
/// permit.
pub(super) struct SlowStore {
    pub(super) store: SharedMetadata,
    pub(super) answers: Arc<Semaphore>,
}

impl MetadataStore for SlowStore {
    fn get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        Box::pin(async move {
            let found = self.store.get(key).await;
            self.answers.acquire().await.expect("never closed").forget();
            found
        })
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
        self.store.transact(ops)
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
