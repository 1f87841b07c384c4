//! What is different for a producer or consumer whose topic is a segment of a scalable one.

use magnetar_broker_core::controller;
use magnetar_broker_core::controller::{Request, Start};
use magnetar_broker_core::namespace::LoadError;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::topic_name::{Form, TopicName};
use magnetar_proto::pulsar::api::command_subscribe::InitialPosition;
use magnetar_proto::pulsar::api::{self};

use crate::connection::context::{Context, properties};
use crate::wire::refusal::Refusal;

impl Context {
    /// A producer with an old layout may name a segment that has been deleted since. Told that it is sealed, it waits for the next.
    pub(crate) async fn unpublishable(&self, name: &TopicName, error: LoadError) -> Refusal {
        let (Some(id), LoadError::NotFound(_)) = (name.segment(), &error) else { return error.into() };
        match self.service.store.scalable_in_use(name).await {
            Ok(Some(record)) if id < record.layout.next_id => TopicError::Terminated.into(),
            Ok(_) => error.into(),
            Err(error) => error.into(),
        }
    }

    /// Has a subscription that is new to the whole topic created on all its segments.
    pub(crate) async fn subscribe_to_whole(
        &self,
        name: &TopicName,
        topic: &Handle,
        command: &api::CommandSubscribe,
    ) -> Result<(), Refusal> {
        // A regular topic is a segment only after a migration, which has terminated it.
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
