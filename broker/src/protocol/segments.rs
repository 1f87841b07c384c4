//! What is different for a producer or consumer whose topic is a segment of a scalable one.

use magnetar_common::topic_name::{Form, TopicName};
use magnetar_proto::pulsar::api::{self, command_subscribe::InitialPosition};

use super::context::{Context, properties};
use super::refusal::Refusal;
use crate::broker::scalable::{self, Request, Start};
use crate::namespace::LoadError;
use crate::topic::{Handle, TopicError};

impl Context {
    /// A producer with an old layout may name a segment that has been deleted since. Told that it is sealed, it waits for the next.
    pub(super) async fn unpublishable(&self, name: &TopicName, error: LoadError) -> Refusal {
        let (Some(id), LoadError::NotFound(_)) = (name.segment(), &error) else { return error.into() };
        match self.service.store.scalable_in_use(name).await {
            Ok(Some(record)) if id < record.layout.next_id => TopicError::Terminated.into(),
            Ok(_) => error.into(),
            Err(error) => error.into(),
        }
    }

    /// Has a subscription that is new to the whole topic created on all its segments.
    pub(super) async fn subscribe_to_whole(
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
        Ok(scalable::request(&self.service, name, request).await?)
    }
}
