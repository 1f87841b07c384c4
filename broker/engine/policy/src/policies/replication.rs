//! Reads the policies that copy a topic's messages to other clusters.

use magnetar_common::topic_name::{Domain, Form, SYSTEM_TENANT, TopicName};
use serde_json::{Map, Value};

use super::Rate;
use super::read::{Records, dispatch_rate, names};

pub(super) const CLUSTERS: &str = "replication_clusters";
pub(super) const RATE: &str = "replicatorDispatchRate";

/// The start of the name of a replicator's subscription and producer.
pub const REPLICATOR_PREFIX: &str = "pulsar.repl.";

/// The policies of a topic that several clusters have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replication {
    /// The clusters that have the topic. There are at least two.
    pub(super) clusters: Vec<String>,
    /// The rate limit of each replicator.
    pub(super) rate: Rate,
}

pub(super) fn read(namespace: &Map<String, Value>, topic: &Map<String, Value>) -> Option<Box<Replication>> {
    let records = Records { namespace, topic };
    let mut clusters = names(&records, CLUSTERS);
    clusters.sort_unstable();
    clusters.dedup();
    (clusters.len() > 1).then(|| Box::new(Replication { clusters, rate: dispatch_rate(&records, RATE) }))
}

/// Returns whether the topic is never replicated. Each cluster has its own system topics and its own segments.
pub(super) fn stays_local(topic: &TopicName) -> bool {
    topic.domain() != Domain::Persistent
        || topic.form() != Form::Regular
        || topic.local().starts_with("__")
        || topic.namespace().tenant() == SYSTEM_TENANT
}
