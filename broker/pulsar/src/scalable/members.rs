//! Consumers that share a topic's segments: SCALABLE_TOPIC_SUBSCRIBE and SCALABLE_TOPIC_UNSUBSCRIBE.
//!
//! A member gets its segments here, and consumes each of them with an ordinary SUBSCRIBE.

use magnetar_broker_core::controller::{LayoutFeed, Membership, Told};
use magnetar_broker_core::scalable::Reading;
use magnetar_common::topic_name::Form;
use magnetar_proto::pulsar::api;

use super::layout::assignment;
use super::names::segmented_topic;
use crate::connection::context::{Context, Room};
use crate::wire::errors::for_lookup;
use crate::wire::refusal::Refusal;

/// Memberships of one connection.
pub(crate) const MEMBERSHIPS_MAX: usize = 1_000;

/// Of a subscription, and of a consumer: they are kept as long as it is a member.
const NAME_BYTES_MAX: usize = 1_024;

impl Context {
    pub(crate) fn on_scalable_topic_subscribe(
        &self,
        room: Room,
        command: api::CommandScalableTopicSubscribe,
    ) {
        let (id, request_id) = (command.consumer_id, command.request_id);
        let Some(stop) = self.memberships.begin(id) else {
            let message = format!("{MEMBERSHIPS_MAX} such consumers are open on this connection; close some");
            return self.send(refused(request_id, Refusal::not_allowed(message)));
        };
        let context = self.clone();
        self.spawn(room, async move {
            let joined = tokio::select! {
                biased;
                () = stop.given() => Err(Refusal::not_ready("the consumer was closed or opened again")),
                joined = context.join(&command) => joined,
            };
            match joined {
                Ok(membership) => drop(tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        () = stop.given() => {}
                        () = context.stay(id, membership) => {}
                    }
                })),
                Err(refusal) => {
                    context.memberships.done(id, &stop);
                    context.send(refused(request_id, refusal));
                }
            }
        });
    }

    /// Answers the request with the new member's segments.
    async fn join(&self, command: &api::CommandScalableTopicSubscribe) -> Result<Membership, Refusal> {
        for name in [&command.subscription, &command.consumer_name] {
            if name.is_empty() || name.len() > NAME_BYTES_MAX {
                let reason =
                    format!("a subscription's and a consumer's name have 1 to {NAME_BYTES_MAX} bytes");
                return Err(Refusal::not_allowed(reason));
            }
        }
        let topic = segmented_topic(&command.topic)?;
        let elsewhere = || Refusal::not_ready(format!("another broker serves {topic}; look it up again"));
        // A scalable topic is created by the session for its layout, which knows whether the client wants that.
        let feed = LayoutFeed::open(&self.service, &topic, topic.form() == Form::Regular).await?;
        if !self.service.ownership.is_owned(&topic) {
            return Err(elsewhere());
        }
        let reading = match command.consumer_type() {
            api::ScalableConsumerType::Stream => Reading::Stream,
            api::ScalableConsumerType::Checkpoint => Reading::Checkpoint,
        };
        let mut membership =
            Membership::new(&self.service, feed, &command.subscription, reading, &command.consumer_name);
        let Told::Segments(told) = membership.next().await else { return Err(elsewhere()) };
        self.send(api::CommandScalableTopicSubscribeResponse {
            request_id: command.request_id,
            assignment: Some(assignment(membership.topic(), &told)),
            ..Default::default()
        });
        Ok(membership)
    }

    /// As long as the topic is controlled here.
    async fn stay(&self, consumer_id: u64, mut membership: Membership) {
        while let Told::Segments(told) = membership.next().await {
            let assignment = assignment(membership.topic(), &told);
            self.send(api::CommandScalableTopicAssignmentUpdate { consumer_id, assignment });
        }
        // Nothing else makes a client ask the other broker for its segments; upstream does the same.
        let (topic, client) = (membership.topic(), &self.outbound.client().address);
        tracing::info!(%topic, client, "its group of consumers moves with it");
        self.outbound.close();
    }

    pub(crate) fn on_scalable_topic_unsubscribe(&self, command: &api::CommandScalableTopicUnsubscribe) {
        self.memberships.stop(command.consumer_id);
        self.succeed(command.request_id);
    }
}

pub(crate) fn refused(request_id: u64, refusal: Refusal) -> api::CommandScalableTopicSubscribeResponse {
    api::CommandScalableTopicSubscribeResponse {
        request_id,
        error: Some(for_lookup(refusal.code) as i32),
        message: Some(refusal.message),
        assignment: None,
    }
}
