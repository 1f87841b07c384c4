//! Stores deletion marks: durable records that a tenant, a namespace or a topic is being deleted.
//!
//! The mark is written before anything is deleted, and is removed in the deletion's last transaction. It has
//! three uses:
//!
//! - Every transaction that creates or opens something checks that the mark is missing, so nothing new
//!   appears.
//! - Every transaction that deletes a record checks that the mark is unchanged, so a stalled broker cannot
//!   delete the data of a later tenant, namespace or topic of the same name.
//! - The marks are the list of deletions to finish after a crash.
//!
//! The key is `/magnetar/deletions/<encoded name>`, and the value is `{"version": 1, "mode": "forced"}`.
//! The mark of a single partition can also have `subscriptions` and `indexed`, which earlier releases ignore.

use std::collections::BTreeMap;
use std::fmt;

use magnetar_common::layout;
use magnetar_common::metadata::{Expect, MetadataError, Op, Version};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName, decode, encode};
use serde::{Deserialize, Serialize};

use super::error::StoreError;
use super::policies::{PartitionedTopicMetadata, Policies};
use super::records::put;
use super::store::NamespaceStore;

/// The parent key of all deletion marks.
pub const MARKS: &str = "/magnetar/deletions";

const FORMAT_VERSION: u32 = 1;

/// Maximum number of attempts to write a deletion mark while other brokers write the same one.
const ATTEMPTS: usize = 8;

/// Maximum number of writes in one transaction. etcd allows 128 operations, including the checks.
const WRITES_MAX: usize = 100;

/// The properties of each subscription, by its name.
type Subscriptions = BTreeMap<String, BTreeMap<String, String>>;

/// The tenant, namespace or topic that a deletion applies to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    Tenant(String),
    Namespace(NamespaceName),
    /// A non-partitioned topic, a partitioned topic or a single partition. A scalable topic keeps its
    /// deletion mark in its own record instead.
    Topic(TopicName),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Mode {
    /// The target is deleted with everything in it.
    Forced,
    /// The tenant or namespace is deleted only if it is empty. This is the only kind of mark that is ever changed: it becomes
    /// `Forced` or is withdrawn.
    IfEmpty,
    /// The topic is deleted because no client has used it. It keeps its grants, since its next use creates it again.
    Inactive,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    mode: Mode,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    subscriptions: Subscriptions,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    indexed: bool,
}

/// A deletion mark, with the version at which it was read.
#[derive(Clone, Debug)]
pub struct Mark {
    pub target: Target,
    pub mode: Mode,
    pub version: Version,
    /// The subscriptions with which a deleted partition is created again.
    pub subscriptions: Subscriptions,
    /// Whether a deleted partition is created again with an index.
    pub is_indexed: bool,
}

impl Target {
    fn mark_key(&self) -> String {
        let name = match self {
            Target::Tenant(name) => name,
            Target::Namespace(name) => name.as_str(),
            Target::Topic(name) => name.as_str(),
        };
        format!("{MARKS}/{}", encode(name))
    }

    pub(super) fn of_mark_key(key: &str) -> Option<Target> {
        let name = decode(key.strip_prefix(MARKS)?.strip_prefix('/')?)?;
        match name.matches('/').count() {
            0 => Some(Target::Tenant(name)),
            1 => name.parse().ok().map(Target::Namespace),
            _ => name.parse().ok().map(Target::Topic),
        }
    }

    /// Returns the key of the target's own record. Among topics only a partitioned one has such a record.
    pub fn record_key(&self) -> String {
        match self {
            Target::Tenant(name) => layout::tenant(name),
            Target::Namespace(name) => layout::namespace(name),
            Target::Topic(name) => layout::partitioned_topic(name),
        }
    }

    /// Returns a transaction check that passes only if the target is not being deleted.
    pub fn is_unmarked(&self) -> Op {
        Op::Check { key: self.mark_key(), expect: Expect::Missing }
    }

    /// Returns the operation that creates a deletion mark for the target.
    pub fn new_mark(&self, mode: Mode) -> Op {
        self.put_mark(mode, Expect::Missing)
    }

    /// Returns the operation that creates the mark of a forced deletion that keeps a partition's subscriptions and index.
    pub fn new_mark_keeping(&self, subscriptions: Subscriptions, indexed: bool) -> Op {
        self.put_stored(
            &Stored { version: FORMAT_VERSION, mode: Mode::Forced, subscriptions, indexed },
            Expect::Missing,
        )
    }

    fn put_mark(&self, mode: Mode, expect: Expect) -> Op {
        self.put_stored(
            &Stored { version: FORMAT_VERSION, mode, subscriptions: BTreeMap::new(), indexed: false },
            expect,
        )
    }

    fn put_stored(&self, stored: &Stored, expect: Expect) -> Op {
        put(&self.mark_key(), stored, expect).expect("a deletion mark always serializes to JSON")
    }

    /// Returns the retriable error for an attempt to use the target while it is being deleted.
    pub fn being_deleted(&self) -> StoreError {
        StoreError::Unplaced(format!("{self} is being deleted; retry when the deletion has finished"))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Tenant(name) => write!(f, "tenant {name}"),
            Target::Namespace(name) => write!(f, "namespace {name}"),
            Target::Topic(name) => write!(f, "topic {name}"),
        }
    }
}

impl Mark {
    /// Returns whether the target is a partition that has something to be created again with.
    pub fn keeps_partition(&self) -> bool {
        self.is_indexed || !self.subscriptions.is_empty()
    }

    /// Returns a transaction check that passes only while this deletion is unfinished.
    pub fn fence(&self) -> Op {
        Op::Check { key: self.target.mark_key(), expect: Expect::Version(self.version) }
    }

    fn removal(&self) -> Op {
        Op::Delete { key: self.target.mark_key(), expect: Expect::Version(self.version) }
    }
}

impl NamespaceStore {
    /// Returns the target's mark, or `None` if the target is not being deleted.
    pub async fn mark_of(&self, target: &Target) -> Result<Option<Mark>, StoreError> {
        let key = target.mark_key();
        let Some((stored, version)) = self.records.read::<Stored>(&key).await? else { return Ok(None) };
        if stored.version != FORMAT_VERSION {
            let reason = format!("this release cannot read a deletion mark of version {}", stored.version);
            return Err(StoreError::Corrupt { key, reason });
        }
        Ok(Some(Mark {
            target: target.clone(),
            mode: stored.mode,
            version,
            subscriptions: stored.subscriptions,
            is_indexed: stored.indexed,
        }))
    }

    /// Returns all tenants, namespaces and topics that are being deleted.
    pub async fn marked(&self) -> Result<Vec<Target>, StoreError> {
        let names = self.records.names(MARKS).await?;
        Ok(names.iter().filter_map(|name| Target::of_mark_key(&format!("{MARKS}/{name}"))).collect())
    }

    /// Returns whether another broker, or another request, has finished the deletion.
    pub async fn is_finished(&self, mark: &Mark) -> Result<bool, StoreError> {
        Ok(self.mark_of(&mark.target).await?.is_none_or(|now| now.version != mark.version))
    }

    /// Marks a tenant, a namespace or a partitioned topic for deletion, or returns its existing mark. `fence`
    /// is checked in the same transaction. Fails with `NotFound` if the target does not exist.
    #[magnetar_common::boxed]
    pub async fn mark(&self, target: &Target, mode: Mode, fence: Option<Op>) -> Result<Mark, StoreError> {
        for _ in 0..ATTEMPTS {
            let expect = match self.mark_of(target).await? {
                None => Expect::Missing,
                Some(mark) if mark.mode == Mode::IfEmpty && mode == Mode::Forced => {
                    Expect::Version(mark.version)
                }
                Some(mark) => return Ok(mark),
            };
            let ops: Vec<Op> = [target.put_mark(mode, expect)].into_iter().chain(fence.clone()).collect();
            let marked = match self.set_deleted(target, true, &ops).await {
                Err(StoreError::Corrupt { .. })
                    if mode == Mode::Forced && matches!(target, Target::Namespace(_)) =>
                {
                    self.replace_corrupt_namespace(target, ops).await
                }
                other => other,
            };
            match marked {
                Ok(()) => return self.written_mark(target).await,
                Err(StoreError::Contended(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Err(StoreError::Contended(target.to_string()))
    }

    /// Marks a topic that has no records of any kind, so that policies and schemas under its name can be deleted.
    pub async fn mark_missing_topic(&self, topic: &TopicName) -> Result<(), StoreError> {
        let target = Target::Topic(topic.clone());
        let mut keys = vec![target.record_key()];
        if topic.domain() == Domain::Persistent {
            keys.extend([
                layout::managed_ledger(&topic.managed_ledger_name()),
                layout::scalable_topic(topic),
            ]);
        }
        let missing = keys.into_iter().map(|key| Op::Check { key, expect: Expect::Missing });
        self.write_for(&target, missing.chain([target.new_mark(Mode::Forced)]).collect()).await
    }

    /// Turns an `IfEmpty` mark into a `Forced` one, after the tenant or namespace was found empty.
    pub async fn confirm(&self, mark: &Mark) -> Result<Mark, StoreError> {
        let confirmed = mark.target.put_mark(Mode::Forced, Expect::Version(mark.version));
        self.write_for(&mark.target, vec![confirmed]).await?;
        self.written_mark(&mark.target).await
    }

    /// Reads back a mark that was just written. If it is missing, another broker has already finished the deletion.
    async fn written_mark(&self, target: &Target) -> Result<Mark, StoreError> {
        self.mark_of(target).await?.ok_or_else(|| StoreError::NotFound(target.to_string()))
    }

    /// Removes an `IfEmpty` mark from a tenant or namespace that turned out not to be empty.
    pub async fn withdraw(&self, mark: &Mark) -> Result<(), StoreError> {
        assert_eq!(mark.mode, Mode::IfEmpty, "a deletion that may have deleted something is never withdrawn");
        self.set_deleted(&mark.target, false, &[mark.removal()]).await
    }

    /// Completes a deletion by removing the mark together with the target's own record. All other data of the
    /// target must already be deleted.
    pub async fn finish(&self, mark: &Mark) -> Result<(), StoreError> {
        assert_ne!(mark.mode, Mode::IfEmpty, "only a confirmed deletion is finished");
        if let Target::Namespace(name) = &mark.target
            && self.records.exists(&layout::namespace(name)).await?
        {
            return self.delete_namespace_records(name, Some(mark.removal())).await;
        }
        let key = mark.target.record_key();
        let has_record = match &mark.target {
            // A partitioned topic without the `deleted` flag only shares its name with the deleted
            // non-partitioned topic, so its record stays.
            Target::Topic(name) => self.partitions(name).await?.is_some_and(|record| record.deleted),
            Target::Tenant(_) | Target::Namespace(_) => self.records.exists(&key).await?,
        };
        let record = has_record.then_some(Op::Delete { key, expect: Expect::Any });
        self.write_for(&mark.target, [mark.removal()].into_iter().chain(record).collect()).await
    }

    /// Returns the checks that hold while `topic` is a stored partition of a topic that is not being deleted, or
    /// `None` if it is no such partition.
    pub async fn live_partition_checks(&self, topic: &TopicName) -> Result<Option<Vec<Op>>, StoreError> {
        let (Some(number), Domain::Persistent) = (topic.partition(), topic.domain()) else { return Ok(None) };
        let key = layout::partitioned_topic(&topic.without_partition());
        let Some((record, version)) = self.records.read::<PartitionedTopicMetadata>(&key).await? else {
            return Ok(None);
        };
        let namespace = Target::Namespace(topic.namespace().clone());
        let is_namespace_deleted =
            self.mark_of(&namespace).await?.is_some_and(|mark| mark.mode != Mode::IfEmpty);
        if record.deleted || number >= record.partitions || is_namespace_deleted {
            return Ok(None);
        }
        Ok(Some(vec![Op::Check { key, expect: Expect::Version(version) }, namespace.is_unmarked()]))
    }

    /// Completes the deletion of a partition by applying `writes` in order. The mark is removed together with
    /// the last of them, and `checks` are part of every transaction.
    pub async fn finish_with(&self, mark: &Mark, writes: &[Op], checks: &[Op]) -> Result<(), StoreError> {
        let batches = writes.len().div_ceil(WRITES_MAX);
        for (index, batch) in writes.chunks(WRITES_MAX).enumerate() {
            let mut ops = [checks, batch].concat();
            ops.push(if index + 1 == batches { mark.removal() } else { mark.fence() });
            self.records.metadata.transact(ops).await?;
        }
        Ok(())
    }

    /// Sets the `deleted` flag in the target's record, in one transaction with `ops`. Apache Pulsar uses this
    /// flag to reject new use, and older brokers honour it too. A tenant's record has no such flag.
    async fn set_deleted(&self, target: &Target, deleted: bool, ops: &[Op]) -> Result<(), StoreError> {
        let key = target.record_key();
        let what = target.to_string();
        match target {
            Target::Tenant(_) => {
                let found = self.records.metadata.get(&key).await?.ok_or(StoreError::NotFound(what))?;
                let exists = Op::Check { key, expect: Expect::Version(found.version) };
                self.write_for(target, [&[exists], ops].concat()).await
            }
            Target::Namespace(_) => {
                let set = |policies: &mut Policies| {
                    policies.deleted = deleted;
                    Ok(())
                };
                self.records.update_with(&key, &what, ops, set).await.map(drop)
            }
            Target::Topic(_) => {
                let set = |record: &mut PartitionedTopicMetadata| {
                    record.deleted = deleted;
                    Ok(())
                };
                self.records.update_with(&key, &what, ops, set).await.map(drop)
            }
        }
    }

    /// Replaces a namespace's unreadable record with default policies and the `deleted` flag, in one transaction
    /// with `ops`. Only a forced deletion may do this, because it is never withdrawn.
    async fn replace_corrupt_namespace(&self, target: &Target, mut ops: Vec<Op>) -> Result<(), StoreError> {
        let key = target.record_key();
        let Some(found) = self.records.metadata.get(&key).await? else {
            return Err(StoreError::NotFound(target.to_string()));
        };
        let policies = Policies { deleted: true, ..Policies::default() };
        ops.push(put(&key, &policies, Expect::Version(found.version))?);
        self.write_for(target, ops).await
    }

    async fn write_for(&self, target: &Target, ops: Vec<Op>) -> Result<(), StoreError> {
        match self.records.write(ops).await {
            Err(MetadataError::Conflict { .. } | MetadataError::NotFound { .. }) => {
                Err(StoreError::Contended(target.to_string()))
            }
            other => Ok(other?),
        }
    }
}
