//! Translates a transaction into one etcd Txn. Expectations become compares, and the response becomes the new
//! versions or an error for the first key that failed.

use super::super::error::MetadataError;
use super::super::ops::{Expect, Op, Version};
use super::super::{Result, tree};
use etcd_client::{
    Compare, CompareOp, GetOptions, GetResponse, KeyValue, PutOptions, Txn, TxnOp, TxnOpResponse,
};

/// Returns a key's version, which is its modification revision. etcd's own per-key version is not used,
/// because it restarts when the key is recreated.
pub(super) fn version_of(found: &KeyValue) -> Version {
    version_at(found.mod_revision())
}

fn version_at(revision: i64) -> Version {
    Version(u64::try_from(revision).unwrap_or(0))
}

/// A transaction ready to be sent.
pub(super) struct Plan {
    ops: Vec<Op>,
}

impl Plan {
    /// Validates the keys and the number of operations before anything is sent.
    pub(super) fn new(ops: Vec<Op>) -> Result<Self> {
        tree::check_transaction(&ops)?;
        Ok(Self { ops })
    }

    pub(super) fn ops(&self) -> &[Op] {
        &self.ops
    }

    /// Builds the Txn request. Its success branch holds the operations. Its failure branch reads every key,
    /// to find the one whose expectation failed.
    pub(super) fn request(&self) -> Txn {
        let compares: Vec<_> = self.ops.iter().filter_map(compare).collect();
        let success: Vec<_> = self.ops.iter().filter_map(apply).collect();
        let failure: Vec<_> = self.ops.iter().map(|op| read_version(op.key())).collect();
        Txn::new().when(compares).and_then(success).or_else(failure)
    }

    /// Returns the new version of each put, and `None` for other operations. All puts get the transaction's
    /// revision.
    pub(super) fn versions(&self, revision: i64) -> Vec<Option<Version>> {
        self.ops.iter().map(|op| matches!(op, Op::Put { .. }).then(|| version_at(revision))).collect()
    }

    /// Returns the error for a transaction that was not applied, using the reads of its failure branch.
    pub(super) fn failure_reason(&self, responses: Vec<TxnOpResponse>) -> MetadataError {
        let mut reads = reads(responses);
        for op in &self.ops {
            let found = reads.next().and_then(|read| read.kvs().first().map(version_of));
            if let Some(error) = tree::mismatch(op, found) {
                return error;
            }
        }
        MetadataError::Corrupt("etcd: a transaction was rejected although all its expectations hold".into())
    }
}

fn compare(op: &Op) -> Option<Compare> {
    let key = op.key();
    match op.expect() {
        Expect::Missing => Some(Compare::create_revision(key, CompareOp::Equal, 0)),
        Expect::Version(version) => {
            // etcd compares a missing key as revision 0, so an invalid version becomes -1, which never
            // matches.
            let revision = i64::try_from(version.0).ok().filter(|revision| *revision > 0).unwrap_or(-1);
            Some(Compare::mod_revision(key, CompareOp::Equal, revision))
        }
        Expect::Any if matches!(op, Op::Delete { .. }) => {
            Some(Compare::create_revision(key, CompareOp::Greater, 0))
        }
        Expect::Any => None,
    }
}

fn apply(op: &Op) -> Option<TxnOp> {
    match op {
        Op::Put { key, value, lease, .. } => {
            let options = lease.map(|lease| PutOptions::new().with_lease(lease.0));
            Some(TxnOp::put(key.as_str(), value.to_vec(), options))
        }
        Op::Delete { key, .. } => Some(TxnOp::delete(key.as_str(), None)),
        Op::Check { .. } => None,
    }
}

/// Builds a Txn that puts `key` and reads back how many times it has been put.
pub(super) fn counted(key: &str) -> Txn {
    Txn::new().and_then([TxnOp::put(key, Vec::new(), None), read_version(key)])
}

/// Extracts the sequence number from the response to [`counted`]. etcd counts from 1, and sequence numbers
/// start at 0.
pub(super) fn count(responses: Vec<TxnOpResponse>) -> Option<u64> {
    let count = reads(responses).next()?.kvs().first()?.version();
    u64::try_from(count).ok()?.checked_sub(1)
}

fn read_version(key: &str) -> TxnOp {
    TxnOp::get(key, Some(GetOptions::new().with_keys_only()))
}

fn reads(responses: Vec<TxnOpResponse>) -> impl Iterator<Item = GetResponse> {
    responses.into_iter().filter_map(|response| match response {
        TxnOpResponse::Get(read) => Some(read),
        TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) | TxnOpResponse::Txn(_) => None,
    })
}
