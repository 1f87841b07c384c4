//! Provides a metadata store whose reads a test can make fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{self, BoxFuture};
use magnetar_common::metadata::{
    Lease, MetadataError, MetadataStore, Op, Result, SharedMetadata, Value, Version, Watch,
};

pub(super) struct UnreliableStore {
    inner: SharedMetadata,
    is_available: AtomicBool,
}

impl UnreliableStore {
    pub(super) fn new(inner: SharedMetadata) -> Self {
        Self { inner, is_available: AtomicBool::new(true) }
    }

    pub(super) fn set_available(&self, is_available: bool) {
        self.is_available.store(is_available, Ordering::Relaxed);
    }
}

impl MetadataStore for UnreliableStore {
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Value>>> {
        if !self.is_available.load(Ordering::Relaxed) {
            return future::err(MetadataError::Unavailable("the test has stopped it".into())).boxed();
        }
        self.inner.get(key)
    }

    fn children<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Vec<String>>> {
        self.inner.children(key)
    }

    fn scan<'a>(
        &'a self,
        prefix: &'a str,
        start_after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, Value)>>> {
        self.inner.scan(prefix, start_after, limit)
    }

    fn transact(&self, ops: Vec<Op>) -> BoxFuture<'_, Result<Vec<Option<Version>>>> {
        self.inner.transact(ops)
    }

    fn next_sequence<'a>(&'a self, parent: &'a str) -> BoxFuture<'a, Result<u64>> {
        self.inner.next_sequence(parent)
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }

    fn grant_lease(&self, ttl: Duration) -> BoxFuture<'_, Result<Lease>> {
        self.inner.grant_lease(ttl)
    }
}
