//! Defines the record that says which log a JMS topic has. No IO.

use magnetar_broker_metadata::namespace::own_logs::JMS_TOPIC_KIND;
use magnetar_broker_metadata::records::{Record, key_of};
use magnetar_broker_topic::accounts::Limit;
use magnetar_common::topic_name::TopicName;
use serde::{Deserialize, Serialize};

/// The record is written at the topic's first use, never changes, and is deleted with that log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct JmsTopic {
    pub(crate) name: String,
    /// Whether a queue had the log with the plain name already.
    pub(crate) has_own_log: bool,
}

impl JmsTopic {
    pub(crate) fn key(plain: &TopicName) -> String {
        key_of::<JmsTopic>(plain.namespace(), plain.local())
    }
}

impl Record for JmsTopic {
    const KIND: &str = JMS_TOPIC_KIND;
    const FORMAT: &str = "jms-topic-1";
    const BYTES_MAX: usize = 32 << 10;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.name.len()
    }
}
