//! Parses the topic names that Pulsar 5 clients send in commands for scalable topics.

use magnetar_common::topic_name::{Domain, Form, TopicName};
use magnetar_proto_pulsar::api::ServerError;

use crate::wire::error::PulsarError;

/// Parses the name of a topic that has a segment layout. The topic must be persistent, and must not be a
/// segment or a partition.
pub(crate) fn segmented_topic(text: &str) -> Result<TopicName, PulsarError> {
    let topic: TopicName = text.parse()?;
    if topic.domain() != Domain::Persistent {
        return Err(PulsarError::not_allowed(format!("{topic} is not persistent and has no segments")));
    }
    if topic.form() == Form::Segment {
        return Err(PulsarError::not_allowed(format!("{topic} is a segment; use {}", topic.scalable())));
    }
    if topic.partition().is_some() {
        let whole = topic.without_partition();
        // Apache Pulsar returns the same error code.
        return Err(PulsarError::new(
            ServerError::TopicNotFound,
            format!("{topic} is a partition; use {whole}"),
        ));
    }
    Ok(topic)
}
