//! Names of topics as clients of Pulsar 5 say them.

use magnetar_common::topic_name::{Domain, Form, TopicName};
use magnetar_proto::pulsar::api::ServerError;

use crate::wire::refusal::Refusal;

/// A topic that can be seen as segments: stored, and whole.
pub(crate) fn segmented_topic(text: &str) -> Result<TopicName, Refusal> {
    let topic: TopicName = text.parse()?;
    if topic.domain() != Domain::Persistent {
        return Err(Refusal::not_allowed(format!("{topic} is not persistent and has no segments")));
    }
    if topic.form() == Form::Segment {
        return Err(Refusal::not_allowed(format!("{topic} is a segment; use {}", topic.scalable())));
    }
    if topic.partition().is_some() {
        let whole = topic.without_partition();
        // As upstream.
        return Err(Refusal::new(ServerError::TopicNotFound, format!("{topic} is a partition; use {whole}")));
    }
    Ok(topic)
}
