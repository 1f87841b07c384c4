//! Handles SCALABLE_TOPIC_SUBSCRIBE and SCALABLE_TOPIC_UNSUBSCRIBE, through which a group of consumers shares
//! a topic's segments.
//!
//! A member receives its segment assignment here, and consumes each segment with an ordinary SUBSCRIBE.

use magnetar_broker_metadata::scalable::Reading;
use magnetar_broker_scalable::{LayoutFeed, MemberUpdate, Membership};
use magnetar_common::topic_name::Form;
use magnetar_proto_pulsar::api;

use super::layout::assignment;
use super::names::segmented_topic;
use crate::connection::context::{Context, RequestPermit};
use crate::wire::codes::for_lookup;
use crate::wire::error::PulsarError;

/// Maximum number of consumer group memberships per connection.
pub(crate) const MEMBERSHIPS_MAX: usize = 1_000;

/// Maximum length of a subscription name and of a consumer name. Both are kept in memory for the duration of
/// the membership.
const NAME_BYTES_MAX: usize = 1_024;

impl Context {
    pub(crate) fn on_scalable_topic_subscribe(
        &self,
        request_permit: RequestPermit,
        command: api::CommandScalableTopicSubscribe,
    ) {
        let id = command.consumer_id;
        let request_id = command.request_id;
        let Some(stop) = self.memberships.begin(id) else {
            let message = format!(
                "this connection has reached its limit of {MEMBERSHIPS_MAX} scalable topic consumers; \
                 close some of them"
            );
            return self.send(error_response(request_id, PulsarError::not_allowed(message)));
        };
        let context = self.clone();
        self.spawn(request_permit, async move {
            let closed = "the consumer was closed, or replaced by a request with the same id";
            let joined = tokio::select! {
                biased;
                () = stop.triggered() => Err(PulsarError::not_ready(closed)),
                joined = context.join(&command) => joined,
            };
            match joined {
                Ok(membership) => drop(tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        () = stop.triggered() => {}
                        () = context.send_assignments(id, membership) => {}
                    }
                })),
                Err(error) => {
                    context.memberships.done(id, &stop);
                    context.send(error_response(request_id, error));
                }
            }
        });
    }

    /// Joins the consumer group, and responds with the new member's segments.
    async fn join(&self, command: &api::CommandScalableTopicSubscribe) -> Result<Membership, PulsarError> {
        for name in [&command.subscription, &command.consumer_name] {
            if name.is_empty() || name.len() > NAME_BYTES_MAX {
                let reason = format!(
                    "the subscription name and the consumer name must each be 1 to {NAME_BYTES_MAX} \
                         bytes long"
                );
                return Err(PulsarError::not_allowed(reason));
            }
        }
        let topic = segmented_topic(&command.topic)?;
        let not_served_here =
            || PulsarError::not_ready(format!("another broker serves {topic}; repeat the lookup"));
        // A scalable topic is not created here. Its layout session creates it, because only that request
        // states whether the client wants creation.
        let feed = LayoutFeed::open(&self.service, &topic, topic.form() == Form::Regular).await?;
        if !self.service.ownership.is_owned(&topic) {
            return Err(not_served_here());
        }
        let reading = match command.consumer_type() {
            api::ScalableConsumerType::Stream => Reading::Stream,
            api::ScalableConsumerType::Checkpoint => Reading::Checkpoint,
        };
        let mut membership =
            Membership::new(&self.service, feed, &command.subscription, reading, &command.consumer_name);
        let MemberUpdate::Segments(assigned) = membership.next().await else { return Err(not_served_here()) };
        self.send(api::CommandScalableTopicSubscribeResponse {
            request_id: command.request_id,
            assignment: Some(assignment(membership.topic(), &assigned)),
            ..Default::default()
        });
        Ok(membership)
    }

    /// Sends each new assignment to the member for as long as this broker controls the topic, and then closes
    /// the connection.
    async fn send_assignments(&self, consumer_id: u64, mut membership: Membership) {
        while let MemberUpdate::Segments(assigned) = membership.next().await {
            let assignment = assignment(membership.topic(), &assigned);
            self.send(api::CommandScalableTopicAssignmentUpdate { consumer_id, assignment });
        }
        // Only a closed connection makes the client ask the new controller for its segments. Apache Pulsar
        // does the same.
        let topic = membership.topic();
        let client = &self.outbound.client().address;
        tracing::info!(%topic, client, "this broker stopped controlling the scalable topic; closing the connection so that the \
             consumer joins at the new controller");
        self.outbound.close();
    }

    pub(crate) fn on_scalable_topic_unsubscribe(&self, command: &api::CommandScalableTopicUnsubscribe) {
        self.memberships.stop(command.consumer_id);
        self.succeed(command.request_id);
    }
}

pub(crate) fn error_response(
    request_id: u64,
    error: PulsarError,
) -> api::CommandScalableTopicSubscribeResponse {
    api::CommandScalableTopicSubscribeResponse {
        request_id,
        error: Some(for_lookup(error.code) as i32),
        message: Some(error.message),
        assignment: None,
    }
}
