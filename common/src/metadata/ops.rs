//! Defines values, versions, expectations and the operations of a transaction.

use super::lease::LeaseId;
use bytes::Bytes;

/// The version of a key's value, which in etcd is the revision of its last change. Versions are never reused,
/// so a caller that read a key before it was deleted and recreated cannot overwrite the new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub u64);

/// The precondition of a metadata operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The operation has no precondition.
    Any,
    /// The key must not exist.
    Missing,
    /// The key must exist with this version.
    Version(Version),
}

/// The value of a key, with its version and lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The stored bytes.
    pub bytes: Bytes,
    /// The version to pass in [`Expect::Version`] for a conditional update of this value.
    pub version: Version,
    /// The lease of an ephemeral key, or `None` for a persistent key.
    pub lease: Option<LeaseId>,
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes a value.
    Put {
        /// The key to write.
        key: String,
        /// The new value.
        value: Bytes,
        /// The precondition for the write.
        expect: Expect,
        /// The lease that makes the key ephemeral, or `None` for a persistent key.
        lease: Option<LeaseId>,
    },
    /// Deletes a key, which must exist.
    Delete {
        /// The key to delete.
        key: String,
        /// The precondition for the deletion.
        expect: Expect,
    },
    /// Changes nothing, but fails the transaction unless the expectation holds.
    Check {
        /// The key to check.
        key: String,
        /// The condition that the key must meet.
        expect: Expect,
    },
}

impl Op {
    /// Returns the key that the operation applies to.
    pub fn key(&self) -> &str {
        match self {
            Op::Put { key, .. } | Op::Delete { key, .. } | Op::Check { key, .. } => key,
        }
    }

    /// Returns the precondition of the operation.
    pub fn expect(&self) -> Expect {
        match self {
            Op::Put { expect, .. } | Op::Delete { expect, .. } | Op::Check { expect, .. } => *expect,
        }
    }
}
