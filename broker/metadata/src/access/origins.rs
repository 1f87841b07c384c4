//! Tells from the name of a topic which other topics' messages are copied into it.
//!
//! Brokers and clients choose these names for retries and dead letters, so nobody thinks of them when writing a denial.

use magnetar_common::topic_name::TopicName;

use crate::namespace::{NamespaceStore, StoreError};

/// The queue to which the dead letters of all JMS queues and subscriptions go.
pub const JMS_DEAD_LETTER_QUEUE: &str = "ActiveMQ.DLQ";
/// The topic of RocketMQ's half messages that no producer has decided.
pub const UNDECIDED_TOPIC: &str = "TRANS_CHECK_MAX_TIME_TOPIC";
/// The start of the name of a RocketMQ group's retry topic.
pub const RETRIES_PREFIX: &str = "%RETRY%";
/// The start of the name of a RocketMQ group's dead-letter topic.
pub const DEAD_LETTERS_PREFIX: &str = "%DLQ%";
/// The ends of the names `TOPIC-SUBSCRIPTION-DLQ` and `TOPIC-SUBSCRIPTION-RETRY`.
const SUFFIXES: [&str; 2] = ["-DLQ", "-RETRY"];

pub(super) enum Origins<'a> {
    AnyTopic,
    /// A subscription's name may contain dashes too, so each start of the name may be the topic.
    OneOf(Vec<&'a str>),
}

/// Returns `None` for a topic whose name does not show that it holds copies.
pub(super) fn origins_of(name: &str) -> Option<Origins<'_>> {
    if [JMS_DEAD_LETTER_QUEUE, UNDECIDED_TOPIC].contains(&name)
        || [RETRIES_PREFIX, DEAD_LETTERS_PREFIX].iter().any(|prefix| name.starts_with(prefix))
    {
        return Some(Origins::AnyTopic);
    }
    let is_copy = SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    is_copy.then(|| Origins::OneOf(name.match_indices('-').map(|(at, _)| &name[..at]).collect()))
}

/// Returns the starts of a copy's name that only look like its topic, as `orders` does in `orders-eu-billing-DLQ` if
/// `orders-eu` exists and `orders` has no subscription `eu-billing`.
#[magnetar_common::boxed]
pub(super) async fn lookalikes(store: &NamespaceStore, copy: &TopicName) -> Result<Vec<String>, StoreError> {
    let copy = copy.whole();
    let Some(name) = SUFFIXES.iter().find_map(|suffix| copy.local().strip_suffix(suffix)) else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    let mut longest: Option<TopicName> = None;
    for (at, _) in name.rmatch_indices('-') {
        let Ok(topic) = TopicName::new(copy.domain(), copy.namespace().clone(), &name[..at]) else {
            continue;
        };
        let partition = topic.with_partition(0);
        let subscription = &name[at + 1..];
        match &longest {
            None if store.topic_exists(&topic).await? || store.partitions(&topic).await?.is_some() => {
                longest = Some(topic.whole());
            }
            Some(longest)
                if at < longest.local().len()
                    && !store.has_subscription(&topic, subscription).await?
                    && !store.has_subscription(&partition, subscription).await? =>
            {
                found.push(name[..at].to_owned());
            }
            _ => {}
        }
    }
    Ok(found)
}
