//! Defines the metadata store, which records bundle ownership, the ledgers of each topic, and the bookies of
//! each ledger.
//!
//! Every role calls it through `dyn MetadataStore`. The store never interprets a value, and never reports a
//! failed read as a missing key. The data model is etcd's, with Pulsar's keys: keys are paths, each change
//! has a unique version, and ephemeral keys live as long as their lease.

mod embedded;
mod error;
mod etcd;
mod lease;
mod memory;
mod ops;
mod silence;
mod space;
mod tree;
mod watch;

pub mod conformance;
pub mod intercepting;

pub use embedded::{EmbeddedStore, MetadataLost, OpenError};
pub use error::MetadataError;
pub use etcd::{EtcdConfig, EtcdStore, EtcdTls, EtcdUrlError, EtcdUser};
pub use lease::{Lease, LeaseId};
pub use memory::MemoryStore;
pub use ops::{Expect, Op, Value, Version};
pub use silence::SilenceWatch;
pub use space::Space;
pub use watch::{Watch, WatchEvent};

use bytes::Bytes;
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// A store shared by all parts of a role.
pub type SharedMetadata = Arc<dyn MetadataStore>;

/// The result of a metadata operation.
pub type Result<T> = std::result::Result<T, MetadataError>;

/// Number of records per read with which [`MetadataStore::count`] counts by default.
const COUNT_PAGE_RECORDS: usize = 1_024;

/// A consistent, versioned map from paths to bytes.
///
/// Every operation is atomic and, once it has returned, durable and visible to all later reads. If a write's
/// future is dropped, the write may or may not have happened, so read before retrying.
pub trait MetadataStore: Send + Sync + 'static {
    /// Returns the value of a key, or `None` if the key certainly does not exist.
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<Value>>>;

    /// Returns the sorted, distinct names of the direct children of `key`, including children that exist only
    /// as a prefix of deeper keys.
    fn children<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Vec<String>>>;

    /// Returns up to `limit` keys that start with `prefix` and sort after `start_after`, in key order, with
    /// their values.
    fn scan<'a>(
        &'a self,
        prefix: &'a str,
        start_after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, Value)>>>;

    /// Returns the number of keys that start with `prefix`. A key that is created or deleted meanwhile may be counted or not.
    fn count<'a>(&'a self, prefix: &'a str) -> BoxFuture<'a, Result<u64>> {
        Box::pin(async move {
            let mut count = 0;
            let mut last: Option<String> = None;
            loop {
                let mut page = self.scan(prefix, last.as_deref(), COUNT_PAGE_RECORDS).await?;
                count += page.len() as u64;
                if page.len() < COUNT_PAGE_RECORDS {
                    return Ok(count);
                }
                last = page.pop().map(|(key, _)| key);
            }
        })
    }

    /// Returns how much of its quota the store uses, or `None` if it has no quota.
    fn space(&self) -> BoxFuture<'_, Result<Option<Space>>> {
        Box::pin(async { Ok(None) })
    }

    /// Applies all operations atomically, or none of them. No key may occur twice.
    ///
    /// Returns one element per operation: the new version for a put, and `None` otherwise. A failed
    /// expectation returns [`MetadataError::Conflict`] with the first key that failed.
    fn transact(&self, ops: Vec<Op>) -> BoxFuture<'_, Result<Vec<Option<Version>>>>;

    /// Returns a unique sequence number, which is the number of earlier calls for `parent`. The key must be
    /// used for nothing else and never be deleted. In etcd the number is the key's count of puts, as with
    /// Pulsar's sequential keys.
    fn next_sequence<'a>(&'a self, parent: &'a str) -> BoxFuture<'a, Result<u64>>;

    /// Starts watching the changes to keys that start with `prefix`. See [`Watch`].
    fn watch(&self, prefix: &str) -> Watch;

    /// Starts watching the deletions of the keys in a range. A store that cannot filter events also reports
    /// other changes, so the caller must ignore those.
    fn watch_deletions(&self, keys: Range<&str>) -> Watch {
        self.watch(watch::common_prefix(&keys))
    }

    /// Returns once the watches of exactly these prefixes have queued every change that was complete before the call. The
    /// default suits a store that queues the events of a change before it confirms the change.
    fn sync_watches<'a>(&'a self, _prefixes: &'a [&'a str]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Grants a lease, which is kept alive in the background until it is dropped or lost.
    fn grant_lease(&self, ttl: Duration) -> BoxFuture<'_, Result<Lease>>;

    /// Returns the restores from a backup that this client has noticed, or `None` if it cannot notice any.
    fn detected_restores(&self) -> Option<&crate::restore_mode::DetectedRestores> {
        None
    }

    /// Writes a value if `expect` holds, and returns its new version.
    fn put<'a>(&'a self, key: &'a str, value: Bytes, expect: Expect) -> BoxFuture<'a, Result<Version>> {
        Box::pin(put_one(self.transact(vec![Op::Put { key: key.to_owned(), value, expect, lease: None }])))
    }

    /// Writes a value that is deleted when the lease ends.
    fn put_ephemeral<'a>(
        &'a self,
        key: &'a str,
        value: Bytes,
        expect: Expect,
        lease: LeaseId,
    ) -> BoxFuture<'a, Result<Version>> {
        Box::pin(put_one(self.transact(vec![Op::Put {
            key: key.to_owned(),
            value,
            expect,
            lease: Some(lease),
        }])))
    }

    /// Deletes a key. A missing key returns [`MetadataError::NotFound`], or a conflict if a version was
    /// expected.
    fn delete<'a>(&'a self, key: &'a str, expect: Expect) -> BoxFuture<'a, Result<()>> {
        Box::pin(
            async move { self.transact(vec![Op::Delete { key: key.to_owned(), expect }]).await.map(drop) },
        )
    }
}

async fn put_one(transaction: BoxFuture<'_, Result<Vec<Option<Version>>>>) -> Result<Version> {
    version_of_put(transaction.await?.first())
}

/// Extracts the new version from a put's element in the result of [`MetadataStore::transact`].
pub fn version_of_put(result: Option<&Option<Version>>) -> Result<Version> {
    result
        .copied()
        .flatten()
        .ok_or_else(|| MetadataError::Corrupt("the transaction returned no version for a put".into()))
}

/// Checks that every lease that the operations use is still alive.
fn check_leases(ops: &[Op], alive: impl Fn(LeaseId) -> bool) -> Result<()> {
    let named = ops.iter().filter_map(|op| match op {
        Op::Put { lease, .. } => *lease,
        Op::Delete { .. } | Op::Check { .. } => None,
    });
    if named.into_iter().all(alive) { Ok(()) } else { Err(MetadataError::LeaseLost) }
}
