//! Sessions for a topic's layout: SCALABLE_TOPIC_LOOKUP, which is answered at once and whenever the topic has more partitions.
//!
//! Every producer and consumer of Pulsar 5's client begins with one. Its `topic://` topics, which scale themselves, are refused.

use magnetar_common::topic_name::TopicName;
use magnetar_proto::pulsar::api;

use super::context::{Context, Room};
use super::errors::for_lookup;
use super::growth::Growth;
use super::layout::Layout;
use super::names::{no_scalable_topics, segmented_topic};
use super::refusal::Refusal;
use crate::namespace::Owner;

/// Sessions of one connection that hear of more partitions. Later ones learn of them when they connect again.
pub(super) const LAYOUTS_MAX: usize = 10_000;

impl Context {
    pub(super) fn on_scalable_topic_lookup(&self, room: Room, command: api::CommandScalableTopicLookup) {
        let id = command.session_id;
        let stop = self.layouts.begin(id);
        let context = self.clone();
        self.spawn(room, async move {
            let found = context.layout(&command.topic, command.create_if_missing()).await;
            let followed = match found {
                Ok((layout, growth)) => {
                    context.tell_layout(id, &layout).await;
                    Some(growth).filter(Growth::is_possible)
                }
                Err(refusal) => {
                    context.send(refused(id, refusal));
                    None
                }
            };
            match (stop, followed) {
                (Some(stop), Some(growth)) => drop(tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        () = stop.given() => {}
                        () = context.follow(id, growth) => {}
                    }
                })),
                (Some(stop), None) => context.layouts.done(id, &stop),
                (None, _) => {}
            }
        });
    }

    /// A topic's layout and what becomes of it. With `create`, a missing topic may come to be.
    pub(super) async fn layout(&self, topic: &str, create: bool) -> Result<(Layout, Growth), Refusal> {
        let topic = segmented_topic(topic)?;
        let partitions = self.service.topics.partitions_for_use(&topic, create).await?;
        let layout = Layout { topic, partitions };
        let growth = Growth::of(&self.service, layout.clone()).await?;
        Ok((layout, growth))
    }

    async fn follow(&self, session_id: u64, mut growth: Growth) {
        loop {
            let layout = growth.next().await;
            self.tell_layout(session_id, &layout).await;
        }
    }

    async fn tell_layout(&self, session_id: u64, layout: &Layout) {
        let controller = self.controller(&layout.topic).await;
        self.send(api::CommandScalableTopicUpdate {
            session_id,
            dag: Some(layout.dag(self.service.clock.unix_ms(), controller)),
            resolved_topic_name: Some(layout.scalable_name()),
            ..Default::default()
        });
    }

    /// Who assigns a topic's segments to consumers: the broker that serves the topic. `None`: any may be asked, or none can now.
    async fn controller(&self, topic: &TopicName) -> Option<Owner> {
        match self.service.ownership.is_shared() {
            true => self.service.serving(topic).await,
            false => None,
        }
    }

    /// Who consumes a whole namespace consumes its topics that scale themselves, and no others.
    pub(super) fn on_watch_scalable_topics(&self, command: &api::CommandWatchScalableTopics) {
        let refusal = no_scalable_topics();
        self.send(api::CommandWatchScalableTopicsUpdate {
            watch_id: command.watch_id,
            error: Some(refusal.code as i32),
            message: Some(refusal.message),
            ..Default::default()
        });
    }
}

pub(super) fn refused(session_id: u64, refusal: Refusal) -> api::CommandScalableTopicUpdate {
    api::CommandScalableTopicUpdate {
        session_id,
        error: Some(for_lookup(refusal.code) as i32),
        message: Some(refusal.message),
        ..Default::default()
    }
}
