//! Maps RocketMQ's names to topics, and encodes the numbers by which clients refer to messages. No IO.

use magnetar_broker_metadata::access::origins::{DEAD_LETTERS_PREFIX, RETRIES_PREFIX, UNDECIDED_TOPIC};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};
use magnetar_proto_rocketmq::message::TOPIC_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::failure::{Kind, Outcome};

pub(crate) const CLUSTER: &str = "DefaultCluster";
/// The name of the broker that has all queues in every route. It stands for whichever broker the client uses.
pub(crate) const BROKER: &str = "magnetar";
/// The name under which another broker accepts sends to the same queues, so that a producer has a second choice.
pub(crate) const STANDBY_BROKER: &str = "magnetar-standby";

/// The prefix of the topics that only brokers use.
pub(crate) const RESERVED_PREFIX: &str = "__rocketmq_";

/// Maximum length of a group's name, so that the name of its retry topic is valid.
const GROUP_BYTES_MAX: usize = TOPIC_BYTES_MAX - RETRIES_PREFIX.len();

const OFFSET_BITS: u32 = 48;
const QUEUE_BITS: u32 = 13;
pub(crate) const QUEUES_MAX: u32 = 1 << QUEUE_BITS;

pub(crate) fn topic(namespace: &NamespaceName, name: &str) -> Outcome<TopicName> {
    let topic = TopicName::new(Domain::Persistent, namespace.clone(), name)
        .map_err(|error| Kind::Invalid.because(error))?;
    if name.len() > TOPIC_BYTES_MAX || name.starts_with(RESERVED_PREFIX) || topic.partition().is_some() {
        let rule = format!(
            "have at most {TOPIC_BYTES_MAX} bytes, and must neither start with {RESERVED_PREFIX} nor end with -partition-N"
        );
        return Err(Kind::Invalid.because(format_args!("the name of a topic must {rule}")));
    }
    Ok(topic)
}

pub(crate) fn check_group(name: &str) -> Outcome<&str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"%|_-".contains(&byte);
    if name.is_empty()
        || name.len() > GROUP_BYTES_MAX
        || !name.bytes().all(is_allowed)
        || magnetar_broker_topic::is_internal_cursor(name)
    {
        return Err(Kind::Invalid.because(format_args!("the name of a group must have 1 to {GROUP_BYTES_MAX} letters, digits and the signs %|_-, and must not be reserved")));
    }
    Ok(name)
}

pub(crate) fn retries_of(namespace: &NamespaceName, group: &str) -> Outcome<TopicName> {
    topic(namespace, &format!("{RETRIES_PREFIX}{}", check_group(group)?))
}

pub(crate) fn dead_letters_of(namespace: &NamespaceName, group: &str) -> Outcome<TopicName> {
    topic(namespace, &format!("{DEAD_LETTERS_PREFIX}{}", check_group(group)?))
}

/// Returns the group whose retries the topic holds.
pub(crate) fn group_of_retries(topic: &TopicName) -> Option<&str> {
    topic.local().strip_prefix(RETRIES_PREFIX)
}

/// Returns whether the topic has one queue and is created by its first message. It counts as empty until then.
pub(crate) fn is_implicit(topic: &TopicName) -> bool {
    let name = topic.local();
    name == UNDECIDED_TOPIC
        || [RETRIES_PREFIX, DEAD_LETTERS_PREFIX].iter().any(|prefix| name.starts_with(prefix))
}

/// The kind of topic that a physical offset refers to. A request names the first topic even for a retried message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Source {
    Topic,
    Retries,
    Half,
    Delayed,
}

const SOURCES: [Source; 4] = [Source::Topic, Source::Retries, Source::Half, Source::Delayed];
const SOURCE_SHIFT: u32 = OFFSET_BITS + QUEUE_BITS;

/// The content of a physical offset: a source, and a number within it. The number is a queue with an offset, or the
/// ledger of a held message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Physical {
    pub(crate) source: Source,
    pub(crate) number: u64,
}

impl Physical {
    pub(crate) fn in_queue(partition: &TopicName, offset: u64) -> Physical {
        let source = if group_of_retries(partition).is_some() { Source::Retries } else { Source::Topic };
        Physical { source, number: u64::from(partition.partition().unwrap_or(0)) << OFFSET_BITS | offset }
    }

    pub(crate) fn queue_and_offset(self) -> (u32, u64) {
        ((self.number >> OFFSET_BITS) as u32, self.number & ((1 << OFFSET_BITS) - 1))
    }

    pub(crate) fn encode(self) -> u64 {
        (self.source as u64) << SOURCE_SHIFT | self.number
    }

    pub(crate) fn decode(bits: u64) -> Physical {
        Physical {
            source: SOURCES[(bits >> SOURCE_SHIFT) as usize % SOURCES.len()],
            number: bits & ((1 << SOURCE_SHIFT) - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_physical_offset_tells_a_retry_from_its_first_topic() {
        let namespace = NamespaceName::default_namespace();
        let last = topic(&namespace, "orders").unwrap().with_partition(QUEUES_MAX - 1);
        for (partition, source, queue) in [
            (last, Source::Topic, QUEUES_MAX - 1),
            (retries_of(&namespace, "g").unwrap(), Source::Retries, 0),
        ] {
            let bits = Physical::in_queue(&partition, (1 << OFFSET_BITS) - 1).encode();
            assert!(i64::try_from(bits).is_ok(), "Java's numbers have a sign");
            assert_eq!(
                (Physical::decode(bits).source, Physical::decode(bits).queue_and_offset()),
                (source, (queue, (1 << OFFSET_BITS) - 1))
            );
        }
    }
}
