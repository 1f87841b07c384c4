//! Provides typed reads and compare-and-set writes of JSON records in the metadata store.

use std::collections::BTreeSet;

use bytes::Bytes;
use magnetar_common::metadata::{Expect, MetadataError, Op, SharedMetadata, Value, Version};
use magnetar_common::topic_name::decode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::error::StoreError;
use super::marks::Target;
use super::written;
use magnetar_common::key_scan::KeyScan;

/// Maximum number of compare-and-set attempts for one update. Each conflict means that another update has succeeded, and
/// tools such as Terraform send ten changes of one namespace at a time.
const UPDATE_ATTEMPTS: usize = 200;
/// Number of records per read of a range.
const PAGE_SIZE: usize = 512;
/// Maximum number of keys that are listed at one revision, which reads no values. With more keys, such a listing is slow and
/// may outlast etcd's history.
const AT_ONE_REVISION_MAX: u64 = 250_000;
/// Number of records per read of a search that usually ends at its first record.
const SEARCH_PAGE_SIZE: usize = 32;

#[derive(Clone)]
pub struct Records {
    pub(super) metadata: SharedMetadata,
    pub(super) changes: PolicyChanges,
}

/// A counter of possible policy changes. This broker increments it after its own writes, and the metadata
/// watch increments it for other brokers' writes. Clones share the counter.
#[derive(Clone, Debug, Default)]
pub struct PolicyChanges(watch::Sender<u64>);

impl PolicyChanges {
    /// Returns the current count. Policies that are read after this call stay valid until the count changes.
    pub fn count(&self) -> u64 {
        *self.0.borrow()
    }

    /// Records that policies may have changed, which invalidates cached policies.
    pub fn note(&self) {
        self.0.send_modify(|count| *count += 1);
    }

    /// Resolves when the counter differs from `count`. Cancel-safe.
    pub async fn since(&self, count: u64) {
        // Waiting cannot fail, because `self` holds the sender.
        let _ = self.0.subscribe().wait_for(|now| *now != count).await;
    }
}

impl Records {
    pub(super) async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, StoreError> {
        Ok(self.read(key).await?.map(|(value, _)| value))
    }

    pub(super) async fn exists(&self, key: &str) -> Result<bool, StoreError> {
        Ok(self.metadata.get(key).await?.is_some())
    }

    /// Returns the sorted names of the records directly below a key.
    pub(super) async fn names(&self, key: &str) -> Result<Vec<String>, StoreError> {
        Ok(self.metadata.children(key).await?)
    }

    /// Works like [`Self::names`], for a key that may have millions of children.
    pub(super) async fn many_names(&self, key: &str) -> Result<Vec<String>, StoreError> {
        let prefix = format!("{key}/");
        if self.metadata.count(&prefix).await? <= AT_ONE_REVISION_MAX {
            return self.names(key).await;
        }
        self.scanned_names(&prefix).await
    }

    /// Returns the sorted names directly below a prefix. Each page is read at another revision.
    pub(super) async fn scanned_names(&self, prefix: &str) -> Result<Vec<String>, StoreError> {
        let mut names = BTreeSet::new();
        let scan = self.each_with_prefix(prefix, |key, _| {
            names.extend(key[prefix.len()..].split('/').next().map(str::to_owned));
        });
        scan.await?;
        Ok(Vec::from_iter(names))
    }

    /// Returns whether the decoded name of any child of a key matches, and reads no further than the first that does.
    pub(super) async fn has_child(
        &self,
        key: &str,
        is_match: impl Fn(&str) -> bool,
    ) -> Result<bool, StoreError> {
        let prefix = format!("{key}/");
        let mut scan = KeyScan::new(self.metadata.clone(), &prefix, SEARCH_PAGE_SIZE);
        while !scan.is_over() {
            let page = scan.next_page().await?;
            let mut names = page.iter().filter_map(|(key, _)| decode(key[prefix.len()..].split('/').next()?));
            if names.any(|name| is_match(&name)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads the records whose keys start with `prefix` in pages, and passes each to `visit` with its key, in key order.
    pub async fn each_with_prefix(
        &self,
        prefix: &str,
        mut visit: impl FnMut(&str, Value) + Send,
    ) -> Result<(), StoreError> {
        let mut scan = KeyScan::new(self.metadata.clone(), prefix, PAGE_SIZE);
        loop {
            let page = scan.next_page().await?;
            if page.is_empty() {
                return Ok(());
            }
            for (key, value) in page {
                visit(&key, value);
            }
        }
    }

    /// Creates a record, or fails with `Exists`. `what` describes the record in errors.
    pub(super) async fn create<T: Serialize>(
        &self,
        key: &str,
        value: &T,
        what: &str,
    ) -> Result<(), StoreError> {
        match self.write(vec![put(key, value, Expect::Missing)?]).await {
            Err(MetadataError::Conflict { .. }) => Err(StoreError::Exists(what.to_owned())),
            other => Ok(other?),
        }
    }

    /// Creates a record if `parent` exists and is not being deleted. The operations in `beside` are part of
    /// the same transaction, and a failed check among them is reported as `Exists`.
    pub(super) async fn create_in<T: Serialize>(
        &self,
        parent: &Target,
        key: &str,
        value: &T,
        what: &str,
        beside: &[Op],
    ) -> Result<(), StoreError> {
        let parent_key = parent.record_key();
        for _ in 0..UPDATE_ATTEMPTS {
            let Some(found) = self.metadata.get(&parent_key).await? else {
                return Err(StoreError::NotFound(parent.to_string()));
            };
            let unchanged = Op::Check { key: parent_key.clone(), expect: Expect::Version(found.version) };
            let ops =
                [&[put(key, value, Expect::Missing)?, unchanged, parent.is_unmarked()], beside].concat();
            let failed = match self.write(ops).await {
                Err(MetadataError::Conflict { key }) => key,
                other => return Ok(other?),
            };
            if let Some(deleted) = Target::of_mark_key(&failed) {
                return Err(deleted.being_deleted());
            }
            if beside.iter().any(|op| matches!(op, Op::Put { key, .. } if *key == failed)) {
                break;
            }
            if failed != parent_key {
                return Err(StoreError::Exists(what.to_owned()));
            }
        }
        Err(StoreError::Contended(what.to_owned()))
    }

    /// Updates an existing record with compare-and-set. `change` may run several times.
    pub(super) async fn update<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        what: &str,
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        self.update_with(key, what, &[], change).await
    }

    /// Works like [`Self::update`], with further operations in the same transaction. Fails with `Contended`
    /// if one of those operations conflicts.
    pub(super) async fn update_with<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        what: &str,
        beside: &[Op],
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        self.change(key, what, beside, || Err(StoreError::NotFound(what.to_owned())), change).await
    }

    /// Updates a record, starting from its default value if it does not exist. `change` may run several
    /// times.
    pub(super) async fn upsert<T: Serialize + DeserializeOwned + Default>(
        &self,
        key: &str,
        what: &str,
        change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        self.change(key, what, &[], || Ok(T::default()), change).await
    }

    async fn change<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        what: &str,
        beside: &[Op],
        missing: impl Fn() -> Result<T, StoreError>,
        mut change: impl FnMut(&mut T) -> Result<(), StoreError>,
    ) -> Result<T, StoreError> {
        for _ in 0..UPDATE_ATTEMPTS {
            let (mut value, expect) = match self.read::<T>(key).await? {
                Some((value, version)) => (value, Expect::Version(version)),
                None => (missing()?, Expect::Missing),
            };
            change(&mut value)?;
            match self.write([&[put(key, &value, expect)?], beside].concat()).await {
                Ok(()) => return Ok(value),
                Err(MetadataError::Conflict { key: failed }) if failed == key => {}
                Err(MetadataError::Conflict { .. }) => break,
                Err(other) => return Err(other.into()),
            }
        }
        Err(StoreError::Contended(what.to_owned()))
    }

    pub(super) async fn delete(&self, key: &str, what: &str) -> Result<(), StoreError> {
        match self.write(vec![Op::Delete { key: key.to_owned(), expect: Expect::Any }]).await {
            Err(MetadataError::NotFound { .. }) => Err(StoreError::NotFound(what.to_owned())),
            other => Ok(other?),
        }
    }

    /// Runs a transaction and increments the policy change counter. The counter is incremented on failure
    /// too, because the transaction may have been applied.
    pub(super) async fn write(&self, ops: Vec<Op>) -> Result<(), MetadataError> {
        let _guard = ChangeGuard(&self.changes);
        written::transact(&self.metadata, ops).await
    }

    pub async fn read<T: DeserializeOwned>(&self, key: &str) -> Result<Option<(T, Version)>, StoreError> {
        let Some(found) = self.metadata.get(key).await? else { return Ok(None) };
        let value = serde_json::from_slice(&found.bytes)
            .map_err(|error| StoreError::Corrupt { key: key.to_owned(), reason: error.to_string() })?;
        Ok(Some((value, found.version)))
    }
}

/// A guard that increments the policy change counter when it is dropped, so that a cancelled write is counted
/// too.
struct ChangeGuard<'a>(&'a PolicyChanges);

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.0.note();
    }
}

/// Returns an operation that stores `value` as JSON.
pub(super) fn put<T: Serialize>(key: &str, value: &T, expect: Expect) -> Result<Op, StoreError> {
    let json = serde_json::to_vec(value)
        .map_err(|error| StoreError::Invalid(format!("cannot serialize record {key} as JSON: {error}")))?;
    check_depth(&json)?;
    Ok(Op::Put { key: key.to_owned(), value: Bytes::from(json), expect, lease: None })
}

/// Maximum nesting of a record. The JSON parser stops at 128 levels, and backups and responses add some of their own.
const DEPTH_MAX: usize = 64;

/// Fails for a JSON record that is nested too deeply to be read back everywhere.
pub fn check_depth(json: &[u8]) -> Result<(), StoreError> {
    let mut depth = 0_usize;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match (is_in_string, byte) {
            (_, b'"') => is_in_string = !is_in_string,
            (true, b'\\') => _ = bytes.next(),
            (false, b'[' | b'{') => depth += 1,
            (false, b']' | b'}') => depth = depth.saturating_sub(1),
            _ => {}
        }
        if depth > DEPTH_MAX {
            return Err(StoreError::Invalid(format!(
                "the value is nested too deeply; a stored record may have at most {DEPTH_MAX} levels"
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_is_refused_for_its_nesting_and_not_for_the_brackets_in_its_strings() {
        let text = format!("\\\"{}\\", "[{".repeat(DEPTH_MAX));
        let mut record = json!(text);
        for _ in 0..DEPTH_MAX {
            record = json!({ &text: text, "z": record });
        }
        assert!(put("key", &record, Expect::Any).is_ok());
        assert!(matches!(put("key", &json!([record]), Expect::Any), Err(StoreError::Invalid(_))));
    }
}
