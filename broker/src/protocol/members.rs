//! Consumers that share a topic's segments: SCALABLE_TOPIC_SUBSCRIBE and SCALABLE_TOPIC_UNSUBSCRIBE.
//!
//! A member gets its segments here, and consumes each of them with an ordinary SUBSCRIBE.

use std::time::Duration;

use magnetar_common::topic_name::TopicName;
use magnetar_proto::pulsar::api;

use super::context::{Context, Room};
use super::errors::for_lookup;
use super::groups::{Key, Membership};
use super::growth::Growth;
use super::refusal::Refusal;
use crate::namespace::Asked;

/// Memberships of one connection.
pub(super) const MEMBERSHIPS_MAX: usize = 1_000;

/// Of a subscription, and of a consumer: they are kept as long as it is a member.
const NAME_BYTES_MAX: usize = 1_024;

/// How often a cluster's broker looks whether it still serves the topics of its members.
const LOOK_EVERY: Duration = Duration::from_secs(5);

impl Context {
    pub(super) fn on_scalable_topic_subscribe(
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
                Ok((topic, membership, growth)) => drop(tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        () = stop.given() => {}
                        () = context.stay(&topic, &membership, growth) => {}
                    }
                })),
                Err(refusal) => {
                    context.memberships.done(id, &stop);
                    context.send(refused(request_id, refusal));
                }
            }
        });
    }

    async fn join(
        &self,
        command: &api::CommandScalableTopicSubscribe,
    ) -> Result<(TopicName, Membership, Growth), Refusal> {
        for name in [&command.subscription, &command.consumer_name] {
            if name.is_empty() || name.len() > NAME_BYTES_MAX {
                let reason =
                    format!("a subscription's and a consumer's name have 1 to {NAME_BYTES_MAX} bytes");
                return Err(Refusal::not_allowed(reason));
            }
        }
        let (layout, growth) = self.layout(&command.topic, true).await?;
        if !self.service.ownership.is_owned(&layout.topic) {
            return Err(Refusal::not_ready(format!(
                "another broker serves {}; look it up again",
                layout.topic
            )));
        }
        let topic = layout.topic.clone();
        let key = Key {
            topic: topic.clone(),
            subscription: command.subscription.clone(),
            kind: command.consumer_type(),
        };
        let membership = self.groups.join(key, &layout, self.outbound.clone(), command);
        Ok((topic, membership, growth))
    }

    /// As long as the topic is served here.
    async fn stay(&self, topic: &TopicName, membership: &Membership, mut growth: Growth) {
        loop {
            tokio::select! {
                layout = growth.next() => membership.grow(&layout),
                () = self.moved_away(topic) => {
                    // Nothing else makes a client ask the other broker for its segments; upstream does the same.
                    tracing::info!(%topic, client = self.outbound.client().address, "its group of consumers moves with it");
                    return self.outbound.close();
                }
            }
        }
    }

    /// Resolves when another broker serves the topic. One that has lost touch with the others goes on.
    async fn moved_away(&self, topic: &TopicName) {
        let ownership = &self.service.ownership;
        if !ownership.is_shared() {
            std::future::pending::<()>().await;
        }
        loop {
            self.service.clock.sleep(LOOK_EVERY).await;
            let moved = !ownership.is_owned(topic)
                && ownership.locate(topic, Asked::default()).await.is_ok()
                && !ownership.is_owned(topic);
            if moved {
                return;
            }
        }
    }

    pub(super) fn on_scalable_topic_unsubscribe(&self, command: &api::CommandScalableTopicUnsubscribe) {
        self.memberships.stop(command.consumer_id);
        self.succeed(command.request_id);
    }
}

pub(super) fn refused(request_id: u64, refusal: Refusal) -> api::CommandScalableTopicSubscribeResponse {
    api::CommandScalableTopicSubscribeResponse {
        request_id,
        error: Some(for_lookup(refusal.code) as i32),
        message: Some(refusal.message),
        assignment: None,
    }
}
