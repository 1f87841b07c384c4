//! Names the topics that the brokers keep for themselves inside a tenant's namespace.
//!
//! An internal topic is left out of listings, patterns, topic limits and operations on all subscriptions of a
//! namespace. No role may produce to it or consume from it, and only the tenant's administrators may look it up.

use magnetar_common::topic_name::{Domain, TopicName};

/// The topic of the delayed and retried messages of RocketMQ's clients. The name is part of the stored format.
pub const DELAYED_MESSAGES: &str = "__rocketmq_delayed";
/// The topic of the undecided half messages of RocketMQ's clients. The name is part of the stored format.
pub const HALF_MESSAGES: &str = "__rocketmq_half";
/// The topic of the queue layer's scheduled messages. The name is part of the stored format.
pub const SCHEDULED_MESSAGES: &str = "__scheduled_messages";
/// The dead-letter topic of the delayed messages whose senders have lost their access. It is not internal, because an
/// administrator reads and replays it.
pub const PARKED_TOPIC: &str = "%DLQ%PARKED_MESSAGES";

pub fn is_internal(topic: &TopicName) -> bool {
    topic.domain() == Domain::Persistent
        && [DELAYED_MESSAGES, HALF_MESSAGES, SCHEDULED_MESSAGES].contains(&topic.local())
}

/// Returns whether only the tenant's administrators may use a topic. Operations on a whole namespace skip it.
pub fn is_protected(topic: &TopicName) -> bool {
    is_internal(topic) || (topic.domain() == Domain::Persistent && topic.whole().local() == PARKED_TOPIC)
}
