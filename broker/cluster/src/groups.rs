//! Defines how the rest of a broker reaches the consumer groups that a protocol stores itself.
//!
//! Deletions, retention, transactions, backups and the admin API call this interface. It must never depend on a protocol's frames.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_broker_topic::transactions::{Decision, TransactionError};
use magnetar_broker_topic::{ConsumerUsage, GroupOffset};
use magnetar_common::topic_name::{NamespaceName, TopicName};

use crate::calls::{Endpoint, Route};
use crate::lookup::Owner;

/// The groups of each protocol that has any, by the protocol's name. Clones are cheap.
#[derive(Clone, Default)]
pub struct GroupStores(pub Arc<BTreeMap<&'static str, Box<dyn Groups>>>);

impl GroupStores {
    pub fn of(&self, protocol: &str) -> Option<&dyn Groups> {
        self.0.get(protocol).map(AsRef::as_ref)
    }

    pub fn all(&self) -> Vec<(&'static str, &dyn Groups)> {
        self.0.iter().map(|(protocol, groups)| (*protocol, groups.as_ref())).collect()
    }
}

/// The call that [`Groups::serve_purge`] serves.
pub const PURGE_GROUPS: Endpoint<serde_json::Value, ()> = Endpoint::new(Route::KafkaPurge);
/// The call that [`Groups::serve_usage`] serves.
pub const GROUP_USAGE: Endpoint<Vec<String>, BTreeMap<String, ConsumerUsage>> =
    Endpoint::new(Route::KafkaUsage);

/// Consumer groups that a protocol stores itself. Deletions, the admin API and the metrics reach them through this trait.
pub trait Groups: Send + Sync {
    /// Durably deletes, in the whole cluster, the groups and offsets that belong to a deleted namespace or
    /// topic.
    ///
    /// The caller has already marked the namespace or topic as deleted, so clients cannot store anything new.
    /// The call is idempotent.
    fn forget<'a>(&'a self, deleted: Deleted<'a>) -> BoxFuture<'a, Result<(), StoreError>>;

    /// Serves the request that [`Self::forget`] sends to the other brokers.
    fn serve_purge(&self, request: serde_json::Value) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Returns the groups that have offsets in a topic or in one partition, or `None` if the topic does not exist.
    fn of_topic<'a>(
        &'a self,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Option<TopicGroups>, GroupsError>>;

    /// Returns the groups of these shards that read a partition, or a topic without partitions. Fails unless this broker
    /// coordinates all the shards.
    fn readers<'a>(
        &'a self,
        shards: Vec<u32>,
        topic: &'a TopicName,
    ) -> BoxFuture<'a, Result<Vec<GroupOffset>, GroupsError>>;

    /// Counts, across the cluster, the groups and members that count against a topic's subscription and
    /// consumer limits. `topic` is a whole topic, not a partition.
    fn usage<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Result<ConsumerUsage, GroupsError>>;

    /// Serves the request that [`Self::usage`] sends to the other brokers. Topics are given by their full names.
    fn serve_usage(
        &self,
        topics: Vec<String>,
    ) -> BoxFuture<'_, Result<BTreeMap<String, ConsumerUsage>, GroupsError>>;

    /// Returns the topic whose owner coordinates the group with this full name.
    fn state_topic_of<'a>(&'a self, group: &'a str) -> BoxFuture<'a, Result<TopicName, GroupsError>>;

    /// Returns whether a shard of this broker serves a group, for another broker's [`Self::state_topic_of`].
    fn serves(&self, shard: u32, group: String) -> BoxFuture<'_, Result<bool, GroupsError>>;

    /// Durably applies or drops the offsets that a transaction has committed for a group of this broker. Afterwards
    /// the group can store nothing more for the transaction. Idempotent.
    fn end_transaction<'a>(
        &'a self,
        group: &'a str,
        decision: Decision,
    ) -> BoxFuture<'a, Result<(), TransactionError>>;

    /// Returns the topics that store the groups now. The owner of each one serves it for [`Self::export`] and [`Self::import`].
    fn shards(&self) -> BoxFuture<'_, Result<Vec<TopicName>, StoreError>>;

    /// Returns the committed offsets in one shard for a backup: all of them, or those on the topics of one namespace. Each
    /// value holds some offsets of one group.
    fn export(
        &self,
        shard: u32,
        namespace: Option<NamespaceName>,
    ) -> BoxFuture<'_, Result<Vec<serde_json::Value>, GroupsError>>;

    /// Durably stores offsets that [`Self::export`] has returned. Their groups must belong to one shard of this broker.
    /// Offsets that exist already are kept.
    fn import(&self, offsets: Vec<serde_json::Value>) -> BoxFuture<'_, Result<(), GroupsError>>;

    /// Creates the topics of [`Self::shards`], unless they exist.
    fn create_shards(&self) -> BoxFuture<'_, Result<(), StoreError>>;

    /// Returns the groups that this broker has in memory. Groups whose coordinator does not respond within
    /// `timeout` are omitted.
    fn in_memory(&self, timeout: Duration) -> BoxFuture<'_, Vec<Group>>;
}

#[derive(Clone, Copy, Debug)]
pub enum Deleted<'a> {
    Namespace(&'a NamespaceName),
    /// A whole topic, or one partition of it.
    Topic(&'a TopicName),
}

/// A consumer group and its committed offsets.
#[derive(Clone, Debug)]
pub struct Group {
    pub namespace: NamespaceName,
    pub name: String,
    /// The state as the protocol's own tools name it.
    pub state: &'static str,
    pub members: usize,
    /// Whether the group subscribes to topics, so that a partition without an offset is still to be read.
    pub reads_whole_topics: bool,
    /// The offset that is committed for each topic and partition number.
    pub offsets: BTreeMap<(TopicName, i32), i64>,
}

/// The result of [`Groups::of_topic`].
#[derive(Clone, Debug)]
pub struct TopicGroups {
    /// The groups that this broker coordinates, with their offsets in the topic only.
    pub local: Vec<Group>,
    /// The brokers that coordinate the other groups.
    pub other_brokers: Vec<Owner>,
    /// The topic that stores each partition, in the order of their numbers.
    pub partitions: Vec<TopicName>,
}

#[derive(Debug, thiserror::Error)]
pub enum GroupsError {
    #[error("the groups cannot be read now ({0}); try again")]
    CoordinatorUnavailable(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}
