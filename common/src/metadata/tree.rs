//! Implements the in-memory key-value map with expectations, versions and child listing. It does no IO, and
//! underlies both the in-memory and the embedded store.

use super::error::MetadataError;
use super::lease::LeaseId;
use super::ops::{Expect, Op, Value, Version};
use super::watch::WatchEvent;
use bytes::Bytes;
use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};

/// etcd's default limit of operations in one transaction (`--max-txn-ops`). Every store checks it, so that a caller does not
/// depend on the kind of store or on the cluster's setting.
const OPS_MAX: usize = 128;

/// etcd's default limit on the size of a request (`--max-request-bytes`).
const REQUEST_BYTES_MAX: usize = 1536 << 10;

/// Upper bound on the size of an operation in etcd's request, without its key and its value.
const OP_OVERHEAD_BYTES: usize = 64;

/// A planned change of one key: its new value, or `None` for a removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) key: String,
    pub(super) value: Option<Value>,
}

/// The changes that are planned but not yet applied: the new value of each key, or `None` for a removal.
pub(super) type Pending = BTreeMap<String, Option<Value>>;

/// All keys of a store with their values.
///
/// The last assigned version is not persisted. A reloaded tree continues after the highest version that a key
/// still has. This is safe because callers that saw higher versions ran in the same process as the store and
/// have exited.
#[derive(Debug, Default)]
pub(super) struct Tree {
    values: BTreeMap<String, Value>,
    /// The last version that was assigned to a planned change.
    last_version: AtomicU64,
}

/// Checks that a key is an absolute path with no empty component.
pub(super) fn check_key(key: &str) -> Result<(), MetadataError> {
    let valid = key.len() > 1 && key.starts_with('/') && !key.ends_with('/') && !key.contains("//");
    if valid { Ok(()) } else { Err(MetadataError::InvalidKey(key.to_owned())) }
}

/// Checks the number of operations, and that every key of a transaction is a valid path and occurs only once.
pub(super) fn check_transaction(ops: &[Op]) -> Result<(), MetadataError> {
    if ops.len() > OPS_MAX {
        let reason = format!("a transaction has {} operations, but at most {OPS_MAX} are allowed", ops.len());
        return Err(MetadataError::Refused(reason));
    }
    let mut seen = HashSet::with_capacity(ops.len());
    for op in ops {
        check_key(op.key())?;
        if !seen.insert(op.key()) {
            return Err(MetadataError::InvalidKey(format!("{} (twice in one transaction)", op.key())));
        }
    }
    Ok(())
}

/// Fails for a transaction that etcd would refuse with its default settings, so that whatever a standalone server stores
/// can be restored into a cluster.
fn check_size(ops: &[Op]) -> Result<(), MetadataError> {
    let mut bytes = 0;
    for op in ops {
        // etcd receives each key for the comparison, for the change, and for the read after a conflict.
        bytes += 3 * op.key().len() + OP_OVERHEAD_BYTES;
        if let Op::Put { value, .. } = op {
            bytes += value.len();
        }
    }
    if bytes > REQUEST_BYTES_MAX {
        let reason =
            format!("the request is too large; it has {bytes} bytes, and the limit is {REQUEST_BYTES_MAX}");
        return Err(MetadataError::Refused(reason));
    }
    Ok(())
}

/// Returns the error for `op` if its precondition fails for a key with the version `found`. `None` means that
/// the key does not exist.
pub(super) fn mismatch(op: &Op, found: Option<Version>) -> Option<MetadataError> {
    let holds = match op.expect() {
        Expect::Any => true,
        Expect::Missing => found.is_none(),
        Expect::Version(version) => found == Some(version),
    };
    let key = || op.key().to_owned();
    match op {
        _ if !holds => Some(MetadataError::Conflict { key: key() }),
        Op::Delete { .. } if found.is_none() => Some(MetadataError::NotFound { key: key() }),
        _ => None,
    }
}

/// Returns the last sequence number that was issued, which is stored as 8 big-endian bytes. Files from older
/// releases store no value, and the key's version is the number.
fn sequence(last: &Value) -> u64 {
    last.bytes.as_ref().try_into().map_or(last.version.0, u64::from_be_bytes)
}

/// Whether the changes of a failed write are in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The file contains all changes of the failed write.
    Written,
    /// The file contains none of the changes of the failed write.
    NotWritten,
    /// The file matches neither the old nor the new state, so it was replaced or modified externally.
    Foreign,
}

impl Tree {
    /// Determines whether the `changes` of a failed write reached `file`, by comparing it with this tree,
    /// which is the state before the write.
    pub(super) fn outcome(&self, file: &Tree, changes: &[Change]) -> Outcome {
        let changed: Pending =
            changes.iter().map(|change| (change.key.clone(), change.value.clone())).collect();
        let nothing = Pending::new();
        if self.is_stored_in(file, &nothing) {
            Outcome::NotWritten
        } else if self.is_stored_in(file, &changed) {
            Outcome::Written
        } else {
            Outcome::Foreign
        }
    }

    /// Returns whether `file` contains exactly the persistent keys of this tree with `pending` applied.
    fn is_stored_in(&self, file: &Tree, pending: &Pending) -> bool {
        let persistent = |value: &&Value| value.lease.is_none();
        let unchanged = self.values.iter().filter(|(key, _)| !pending.contains_key(*key));
        let changed = pending.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        let mut expected = 0;
        for (key, value) in unchanged.chain(changed).filter(|(_, value)| persistent(value)) {
            expected += 1;
            if file.values.get(key) != Some(value) {
                return false;
            }
        }
        expected == file.values.len()
    }

    pub(super) fn insert(&mut self, key: String, value: Value) {
        self.last_version.fetch_max(value.version.0, Ordering::Relaxed);
        self.values.insert(key, value);
    }

    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.values.get(key)
    }

    /// Returns the value that a key has once `pending` is applied.
    fn value<'a>(&'a self, pending: &'a Pending, key: &str) -> Option<&'a Value> {
        pending.get(key).map_or_else(|| self.values.get(key), Option::as_ref)
    }

    /// Returns the version that a key has once `pending` is applied.
    fn version(&self, pending: &Pending, key: &str) -> Option<Version> {
        self.value(pending, key).map(|value| value.version)
    }

    /// Checks a transaction on top of `pending`, and returns its changes and the version of each put without
    /// applying them.
    pub(super) fn plan(
        &self,
        pending: &Pending,
        ops: Vec<Op>,
    ) -> Result<(Vec<Change>, Vec<Option<Version>>), MetadataError> {
        self.check(pending, &ops)?;
        let version = Version(1 + self.last_version.fetch_add(1, Ordering::Relaxed));
        let mut changes = Vec::with_capacity(ops.len());
        let mut versions = Vec::with_capacity(ops.len());
        for op in ops {
            match op {
                Op::Put { key, value: bytes, lease, .. } => {
                    versions.push(Some(version));
                    changes.push(Change { key, value: Some(Value { bytes, version, lease }) });
                }
                Op::Delete { key, .. } => {
                    versions.push(None);
                    changes.push(Change { key, value: None });
                }
                Op::Check { .. } => versions.push(None),
            }
        }
        Ok((changes, versions))
    }

    fn check(&self, pending: &Pending, ops: &[Op]) -> Result<(), MetadataError> {
        check_transaction(ops)?;
        check_size(ops)?;
        let mut mismatches = ops.iter().filter_map(|op| mismatch(op, self.version(pending, op.key())));
        mismatches.next().map_or(Ok(()), Err)
    }

    /// Plans the change for [`next_sequence`](super::MetadataStore::next_sequence), and returns it with the
    /// new sequence number.
    pub(super) fn plan_sequence(
        &self,
        pending: &Pending,
        parent: &str,
    ) -> Result<(Vec<Change>, u64), MetadataError> {
        let number = self.value(pending, parent).map_or(0, |last| 1 + sequence(last));
        let value = Bytes::copy_from_slice(&number.to_be_bytes());
        let op = Op::Put { key: parent.to_owned(), value, expect: Expect::Any, lease: None };
        let (changes, _) = self.plan(pending, vec![op])?;
        Ok((changes, number))
    }

    /// Plans the removal of every key that belongs to a lease.
    pub(super) fn plan_lease_end(&self, pending: &Pending, lease: LeaseId) -> Vec<Change> {
        let applied = self.values.iter().filter(|(key, _)| !pending.contains_key(*key));
        let planned = pending.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
        let keys = applied.chain(planned).filter(|(_, value)| value.lease == Some(lease));
        keys.map(|(key, _)| Change { key: key.clone(), value: None }).collect()
    }

    /// Applies planned changes and returns the events to send to watchers.
    pub(super) fn apply(&mut self, changes: Vec<Change>) -> Vec<WatchEvent> {
        let mut events = Vec::with_capacity(changes.len());
        for Change { key, value } in changes {
            match value {
                Some(value) => {
                    let version = value.version;
                    let created = self.values.insert(key.clone(), value).is_none();
                    events.push(WatchEvent::Changed { key, version, created });
                }
                None => {
                    self.values.remove(&key);
                    events.push(WatchEvent::Deleted { key });
                }
            }
        }
        events
    }

    /// Returns the sorted names of the direct children of `key`. Costs one lookup per child, because deeper
    /// keys are skipped.
    pub(super) fn children(&self, key: &str) -> Vec<String> {
        let prefix = format!("{}/", key.trim_end_matches('/'));
        let mut names = Vec::new();
        let mut from = Bound::Included(prefix.clone());
        while let Some((found, _)) = self.values.range((from, Bound::Unbounded)).next() {
            let Some(rest) = found.strip_prefix(&prefix) else { break };
            let name = rest.split('/').next().unwrap_or(rest).to_owned();
            // '0' follows '/' in ASCII, so all keys below the child sort before "<child>0".
            from = if rest.len() == name.len() {
                Bound::Excluded(found.clone())
            } else {
                Bound::Included(format!("{prefix}{name}0"))
            };
            names.push(name);
        }
        names.sort_unstable();
        names.dedup();
        names
    }

    pub(super) fn scan(&self, prefix: &str, start_after: Option<&str>, limit: usize) -> Vec<(String, Value)> {
        let from = match start_after {
            Some(key) if key >= prefix => Bound::Excluded(key),
            _ => Bound::Included(prefix),
        };
        let range = self.values.range::<str, _>((from, Bound::Unbounded));
        let matching = range.take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        matching.map(|(key, value)| (key.clone(), value.clone())).collect()
    }
}
