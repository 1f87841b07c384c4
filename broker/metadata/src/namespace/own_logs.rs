//! Names the log of a JMS queue or topic whose plain name the other kind of destination had taken already.
//!
//! Permissions refer to the plain name. No destination's name maps to such a log, because its `%` would be encoded.

use magnetar_common::topic_name::TopicName;
use serde::Deserialize;

use super::areas::{routing_key, topic_routing_key};
use super::{NamespaceStore, StoreError};

/// The ends of the names of these logs. They are part of the stored format.
pub const OF_QUEUE: &str = "%queue";
pub const OF_TOPIC: &str = "%topic";
/// The kind of the records that say which log a JMS topic has.
pub const JMS_TOPIC_KIND: &str = "jms-topics";

/// Returns the log with one of the two suffixes, or `None` if its name would be too long.
pub fn own_log(plain: &TopicName, suffix: &str) -> Option<TopicName> {
    TopicName::new(plain.domain(), plain.namespace().clone(), &format!("{}{suffix}", plain.local())).ok()
}

/// Returns a local name without the suffix of an own log.
pub fn plain_name(local: &str) -> &str {
    local.strip_suffix(OF_QUEUE).or_else(|| local.strip_suffix(OF_TOPIC)).unwrap_or(local)
}

/// Returns the topic with the plain name, if this one is an own log or a partition of one.
pub fn plain_topic(log: &TopicName) -> Option<TopicName> {
    if !log.local().contains('%') {
        return None;
    }
    let whole = log.whole();
    let plain = Some(plain_name(whole.local())).filter(|plain| *plain != whole.local())?;
    TopicName::new(log.domain(), log.namespace().clone(), plain).ok()
}

/// The field that the records of queues and of JMS topics have in common.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Placement {
    has_own_log: bool,
}

impl NamespaceStore {
    /// Returns the keys that end with a persistent topic, because their queue or JMS topic has its messages there.
    #[magnetar_common::boxed]
    pub async fn destination_keys(&self, log: &TopicName) -> Result<Vec<String>, StoreError> {
        let mut keys = Vec::new();
        for suffix in [OF_QUEUE, OF_TOPIC] {
            let plain = plain_topic(log).filter(|_| log.local().ends_with(suffix));
            let named = plain.as_ref().unwrap_or(log);
            let key = if suffix == OF_QUEUE {
                topic_routing_key(named)
            } else {
                routing_key(named.namespace(), JMS_TOPIC_KIND, named.local())
            };
            let is_of_log = match self.metadata().get(&key).await? {
                Some(found) => {
                    let placement: Placement = serde_json::from_slice(&found.bytes).unwrap_or_default();
                    found.lease.is_none() && placement.has_own_log == plain.is_some()
                }
                // An interrupted deletion may have left the parts of a queue's record.
                None => suffix == OF_QUEUE,
            };
            keys.extend(is_of_log.then_some(key));
        }
        Ok(keys)
    }
}
