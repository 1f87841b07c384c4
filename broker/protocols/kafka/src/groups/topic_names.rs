//! Maps Kafka topic names to Pulsar topic names, and back. No IO.
//!
//! Pulsar reads `a-partition-1` as a partition of topic `a`. The Kafka topic of that name is therefore stored
//! as `a-partition=1`, which is not a valid Kafka name and so cannot collide with another topic.

use magnetar_common::topic_name::{Domain, Form, InvalidName, NamespaceName, TopicName};

const PARTITION_SUFFIX: &str = "-partition-";
const ESCAPED_SUFFIX: &str = "-partition=";

/// The reason why a name does not identify a topic that Kafka clients can use.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidTopic {
    #[error(
        "a topic name must have 1 to 249 letters, digits, '.', '_' or '-', or have the form \
         tenant/namespace/name"
    )]
    Characters,
    #[error(transparent)]
    Pulsar(#[from] InvalidName),
    #[error("Kafka clients cannot use a non-persistent topic, because it has no offsets")]
    NonPersistent,
    #[error("Kafka clients cannot use a scalable topic, because it has no partitions and no offsets")]
    Scalable,
    #[error("this Pulsar name identifies a partition; use the topic name without -partition-N")]
    Partition,
}

fn is_kafka_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=249).contains(&name.len()) && name.bytes().all(is_allowed) && name != "." && name != ".."
}

fn replace_last(name: &str, from: &str, to: &str) -> Option<String> {
    name.rsplit_once(from).map(|(before, after)| format!("{before}{to}{after}"))
}

/// Parses a topic name from a Kafka client. Accepts a bare name in `namespace`, `tenant/namespace/name`, or a
/// full Pulsar name.
pub(crate) fn parse_topic(namespace: &NamespaceName, name: &str) -> Result<TopicName, InvalidTopic> {
    let topic: TopicName = if name.contains('/') {
        name.parse()?
    } else if is_kafka_name(name) {
        TopicName::new(Domain::Persistent, namespace.clone(), name)?
    } else {
        return Err(InvalidTopic::Characters);
    };
    if topic.domain() != Domain::Persistent {
        return Err(InvalidTopic::NonPersistent);
    }
    if topic.form() != Form::Regular {
        return Err(InvalidTopic::Scalable);
    }
    if topic.partition().is_none() {
        return Ok(topic);
    }
    if name.contains("://") || !is_kafka_name(topic.local()) {
        return Err(InvalidTopic::Partition);
    }
    let escaped = replace_last(topic.local(), PARTITION_SUFFIX, ESCAPED_SUFFIX)
        .expect("the name of a partition contains the partition suffix");
    Ok(TopicName::new(Domain::Persistent, topic.namespace().clone(), &escaped)?)
}

/// Returns the shortest name that [`parse_topic`] maps to this topic.
pub(crate) fn short_topic_name(namespace: &NamespaceName, topic: &TopicName) -> String {
    let unescaped = replace_last(topic.local(), ESCAPED_SUFFIX, PARTITION_SUFFIX)
        .filter(|name| parse_topic(topic.namespace(), name).as_ref() == Ok(topic));
    let local = unescaped.as_deref().unwrap_or(topic.local());
    if topic.namespace() == namespace && is_kafka_name(local) {
        local.into()
    } else {
        format!("{}/{local}", topic.namespace())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_name_that_looks_like_a_partition_is_a_topic_of_its_own() {
        let parse =
            |name| parse_topic(&NamespaceName::default_namespace(), name).map(|topic| topic.to_string());
        assert_eq!(parse("a-partition-1").unwrap(), "persistent://public/default/a-partition=1");
        assert_eq!(parse("shop/eu/a-partition-1").unwrap(), "persistent://shop/eu/a-partition=1");
        assert_eq!(parse("a-partition-01").unwrap(), "persistent://public/default/a-partition-01");
        assert_eq!(parse("a-partition=1"), Err(InvalidTopic::Characters));
        assert_eq!(parse("persistent://shop/eu/a-partition-1"), Err(InvalidTopic::Partition));
    }

    proptest! {
        #[test]
        fn every_kafka_name_is_listed_as_it_was_written(name in "(a|0|1|-|_|-partition|-partition-){1,6}") {
            let namespace = NamespaceName::default_namespace();
            let topic = parse_topic(&namespace, &name).unwrap();
            prop_assert_eq!(topic.partition(), None);
            prop_assert_eq!(short_topic_name(&namespace, &topic.with_partition(1).without_partition()), name);
        }

        #[test]
        fn every_pulsar_topic_is_found_under_its_listed_name(
            namespace in "public/default|shop/eu", local in "(a|0|1|=|/|-partition=|-partition-){1,6}",
        ) {
            let own = NamespaceName::default_namespace();
            let topic = format!("{namespace}/{local}").parse::<TopicName>().unwrap();
            if topic.partition().is_none() {
                prop_assert_eq!(parse_topic(&own, &short_topic_name(&own, &topic)), Ok(topic));
            }
        }
    }
}
