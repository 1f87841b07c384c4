//! Tells from a ledger's metadata which topic it belongs to, and what it stores.

use magnetar_common::topic_name::{self, NamespaceName, TopicName};
use magnetar_proto_bookkeeper::metadata_format::LedgerMetadata;

/// The topic that a ledger belongs to.
pub(super) enum Owner {
    Messages(TopicName),
    /// The ledger has the acknowledgements of the named subscription.
    Cursor(TopicName, String),
    Compacted(TopicName),
    /// No broker has written the ledger.
    Unknown,
}

impl Owner {
    pub(super) fn of(record: &LedgerMetadata) -> Owner {
        let text = |key: &str| std::str::from_utf8(record.custom.get(key)?).ok();
        if let Some(topic) = text("pulsar/compactedTopic").and_then(|name| name.parse().ok()) {
            return Owner::Compacted(topic);
        }
        match (text("pulsar/managed-ledger").and_then(topic_of), text("pulsar/cursor")) {
            (Some(topic), Some(cursor)) => Owner::Cursor(topic, cursor.to_owned()),
            (Some(topic), None) => Owner::Messages(topic),
            (None, _) => Owner::Unknown,
        }
    }

    fn topic(&self) -> Option<&TopicName> {
        match self {
            Owner::Messages(topic) | Owner::Cursor(topic, _) | Owner::Compacted(topic) => Some(topic),
            Owner::Unknown => None,
        }
    }

    /// Returns whether the ledger belongs to `wanted`, or to one of its partitions or segments.
    pub(super) fn is_part_of(&self, wanted: &TopicName) -> bool {
        self.topic()
            .is_some_and(|topic| topic == wanted || topic.whole() == *wanted || topic.scalable() == *wanted)
    }
}

impl std::fmt::Display for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Owner::Messages(topic) => write!(f, "{topic}"),
            Owner::Cursor(topic, name) => write!(f, "{topic} (subscription {name})"),
            Owner::Compacted(topic) => write!(f, "{topic} (compacted)"),
            Owner::Unknown => f.write_str("no topic"),
        }
    }
}

fn topic_of(managed_ledger: &str) -> Option<TopicName> {
    let [tenant, namespace, scheme, local] = Vec::from_iter(managed_ledger.split('/')).try_into().ok()?;
    TopicName::of_scheme(scheme, NamespaceName::new(tenant, namespace).ok()?, &topic_name::decode(local)?)
        .ok()
}
