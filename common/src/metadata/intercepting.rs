//! Lets a test observe, delay or fail some of a metadata store's requests. The product must never use this module.

use std::ops::Range;
use std::time::Duration;

use futures::future::BoxFuture;

use super::{Lease, MetadataStore, Op, Result, Space, Value, Version, Watch};
use crate::restore_mode::DetectedRestores;

pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T>>;

/// A type with this trait is a [`MetadataStore`]. It passes each request that it does not intercept to the inner store.
pub trait Interceptor: Send + Sync + 'static {
    fn inner(&self) -> &dyn MetadataStore;

    fn on_get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        self.inner().get(key)
    }

    fn on_children<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Vec<String>> {
        self.inner().children(key)
    }

    fn on_scan<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        limit: usize,
    ) -> StoreFuture<'a, Vec<(String, Value)>> {
        self.inner().scan(prefix, after, limit)
    }

    fn on_transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        self.inner().transact(ops)
    }

    fn on_watch(&self, prefix: &str) -> Watch {
        self.inner().watch(prefix)
    }

    fn on_watch_deletions(&self, keys: Range<&str>) -> Watch {
        self.on_watch(super::watch::common_prefix(&keys))
    }
}

impl<T: Interceptor> MetadataStore for T {
    fn get<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Option<Value>> {
        self.on_get(key)
    }

    fn children<'a>(&'a self, key: &'a str) -> StoreFuture<'a, Vec<String>> {
        self.on_children(key)
    }

    fn scan<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
        limit: usize,
    ) -> StoreFuture<'a, Vec<(String, Value)>> {
        self.on_scan(prefix, after, limit)
    }

    fn count<'a>(&'a self, prefix: &'a str) -> StoreFuture<'a, u64> {
        self.inner().count(prefix)
    }

    fn space(&self) -> StoreFuture<'_, Option<Space>> {
        self.inner().space()
    }

    fn transact(&self, ops: Vec<Op>) -> StoreFuture<'_, Vec<Option<Version>>> {
        self.on_transact(ops)
    }

    fn next_sequence<'a>(&'a self, parent: &'a str) -> StoreFuture<'a, u64> {
        self.inner().next_sequence(parent)
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.on_watch(prefix)
    }

    fn watch_deletions(&self, keys: Range<&str>) -> Watch {
        self.on_watch_deletions(keys)
    }

    fn sync_watches<'a>(&'a self, prefixes: &'a [&'a str]) -> StoreFuture<'a, ()> {
        self.inner().sync_watches(prefixes)
    }

    fn detected_restores(&self) -> Option<&DetectedRestores> {
        self.inner().detected_restores()
    }

    fn grant_lease(&self, ttl: Duration) -> StoreFuture<'_, Lease> {
        self.inner().grant_lease(ttl)
    }
}
