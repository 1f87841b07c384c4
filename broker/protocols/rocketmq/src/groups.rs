//! Stores the settings of consumer groups. A group needs no record: it has the default settings until a tool changes them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::records::{Record, key_of};
use magnetar_broker_topic::accounts::Limit;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde::{Deserialize, Serialize};

use crate::RocketMqBroker;
use crate::failure::Outcome;

/// Time for which a request waits for a starting broker to read its records.
const LOAD_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const RETRIES_DEFAULT: u32 = 16;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Settings {
    /// Number of retries after which a message becomes a dead letter.
    pub(crate) retries_max: u32,
    /// The delays before the retries of a gRPC push consumer. RocketMQ's delay levels apply if the list is empty.
    pub(crate) retry_delays_ms: Vec<u64>,
    pub(crate) is_ordered: bool,
    /// The topics on which remoting consumers pop instead of pulling.
    pub(crate) popped_topics: BTreeSet<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            retries_max: RETRIES_DEFAULT,
            retry_delays_ms: Vec::new(),
            is_ordered: false,
            popped_topics: BTreeSet::new(),
        }
    }
}

impl Record for Settings {
    const KIND: &str = "rocketmq-groups";
    const FORMAT: &str = "rocketmq-group-1";
    const BYTES_MAX: usize = 64 << 10;
    const LIMIT: Option<Limit> = Some(Limit::Groups);

    fn memory_bytes(&self) -> usize {
        let topics: usize =
            self.popped_topics.iter().map(|topic| 3 * size_of::<String>() + topic.len()).sum();
        4 * size_of::<Settings>() + 2 * size_of_val(self.retry_delays_ms.as_slice()) + topics
    }
}

impl RocketMqBroker {
    pub(crate) async fn group_settings(
        &self,
        namespace: &NamespaceName,
        group: &str,
    ) -> Outcome<Arc<Settings>> {
        Ok(self.stored_settings(namespace, group).await?.unwrap_or_default())
    }

    /// Returns the settings of a group that an administrator has created.
    pub(crate) async fn stored_settings(
        &self,
        namespace: &NamespaceName,
        group: &str,
    ) -> Outcome<Option<Arc<Settings>>> {
        let records = &self.service.records;
        self.within(LOAD_TIMEOUT, records.loaded()).await;
        Ok(records.get(&key_of::<Settings>(namespace, group))?)
    }

    /// Returns the number of retries of a group's messages, which a dead-letter policy of their topic can lower.
    pub(crate) async fn retries_max(&self, topic: &TopicName, group: &str, own: u32) -> Outcome<u32> {
        let policy = self.service.policies.of(topic).await?.dead_letters.of(topic.as_str(), group);
        Ok(policy.map_or(own, |(max, _)| max.min(own)))
    }

    /// Changes a group's settings, or deletes them if `change` returns `None`.
    pub(crate) async fn change_group(
        &self,
        namespace: &NamespaceName,
        group: &str,
        change: impl Fn(Settings) -> Option<Settings>,
    ) -> Outcome {
        let change = |record: &mut Option<Settings>| {
            *record = change(record.take().unwrap_or_default());
            Ok(())
        };
        self.service
            .records
            .change(namespace, &key_of::<Settings>(namespace, group), None, change)
            .await
            .map(drop)
    }
}
