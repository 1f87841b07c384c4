//! Handles the special cases of producers and consumers on a segment of a scalable topic.

use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_scalable as controller;
use magnetar_broker_scalable::{Request, Start};
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::topic_name::{Form, TopicName};
use magnetar_proto_pulsar::api::command_subscribe::InitialPosition;
use magnetar_proto_pulsar::api::{self};

use crate::connection::context::{Context, properties};
use crate::wire::error::PulsarError;

impl Context {
    /// Returns the error for a producer whose topic could not be loaded. A producer with an old layout may
    /// name a deleted segment; that is reported as terminated, so that the producer waits for the next
    /// layout.
    pub(crate) async fn producer_load_error(&self, name: &TopicName, error: LoadError) -> PulsarError {
        let (Some(id), LoadError::NotFound(_)) = (name.segment(), &error) else { return error.into() };
        match self.service.store.scalable_in_use(name).await {
            Ok(Some(record)) if id < record.layout.next_id => TopicError::Terminated.into(),
            Ok(_) => error.into(),
            Err(error) => error.into(),
        }
    }

    /// Creates the subscription on all segments of a scalable topic, if the scalable topic does not have it
    /// yet.
    pub(crate) async fn subscribe_to_all_segments(
        &self,
        name: &TopicName,
        topic: &Handle,
        command: &api::CommandSubscribe,
    ) -> Result<(), PulsarError> {
        // A regular topic becomes a segment only through a migration, which terminates it.
        if name.form() != Form::Segment && !topic.is_terminated() {
            return Ok(());
        }
        let record = self.service.store.scalable_in_use(name).await?;
        if record.is_none_or(|record| record.subscriptions.contains_key(&command.subscription)) {
            return Ok(());
        }
        let request = Request::Subscribe {
            name: command.subscription.clone(),
            start: match command.initial_position() {
                InitialPosition::Earliest => Start::Earliest,
                InitialPosition::Latest => Start::Latest,
            },
            properties: properties(command.subscription_properties.clone()),
        };
        Ok(controller::request(&self.service, name, request).await?)
    }
}
