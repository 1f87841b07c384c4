//! Sessions for a topic's layout: SCALABLE_TOPIC_LOOKUP, which is answered at once and whenever the topic has other segments.
//!
//! Every producer and consumer of Pulsar 5's client begins with one, for a regular topic too.

use magnetar_broker_core::controller::LayoutFeed;
use magnetar_broker_core::namespace::Owner;
use magnetar_proto::pulsar::api;

use super::layout::dag;
use super::names::segmented_topic;
use crate::connection::context::{Context, Room};
use crate::wire::errors::for_lookup;
use crate::wire::refusal::Refusal;

/// Sessions of one connection.
pub(crate) const LAYOUTS_MAX: usize = 10_000;

impl Context {
    pub(crate) fn on_scalable_topic_lookup(&self, room: Room, command: api::CommandScalableTopicLookup) {
        let id = command.session_id;
        let Some(stop) = self.layouts.begin(id) else {
            let message =
                format!("{LAYOUTS_MAX} topics are followed on this connection; use more connections");
            return self.send(refused(id, Refusal::not_allowed(message)));
        };
        let context = self.clone();
        self.spawn(room, async move {
            let opened = async {
                let topic = segmented_topic(&command.topic)?;
                Ok(LayoutFeed::open(&context.service, &topic, command.create_if_missing()).await?)
            };
            match opened.await {
                Ok(feed) => {
                    context.tell_layout(id, &feed).await;
                    tokio::spawn(async move {
                        tokio::select! {
                            biased;
                            () = stop.given() => {}
                            () = context.follow(id, feed) => {}
                        }
                    });
                }
                Err(refusal) => {
                    context.layouts.done(id, &stop);
                    context.send(refused(id, refusal));
                }
            }
        });
    }

    async fn follow(&self, session_id: u64, mut feed: LayoutFeed) {
        loop {
            feed.changed().await;
            // Producers wait for it, and a client takes the controller from a session's first answer only.
            self.send(update(session_id, &feed, None));
        }
    }

    async fn tell_layout(&self, session_id: u64, feed: &LayoutFeed) {
        let controller = match self.service.ownership.is_shared() {
            true => self.service.serving(feed.topic()).await,
            false => None,
        };
        self.send(update(session_id, feed, controller));
    }
}

fn update(session_id: u64, feed: &LayoutFeed, controller: Option<Owner>) -> api::CommandScalableTopicUpdate {
    api::CommandScalableTopicUpdate {
        session_id,
        dag: Some(dag(feed.topic(), feed.layout(), controller)),
        // Whatever name the client used: Java's takes no other scheme.
        resolved_topic_name: Some(feed.topic().to_string()),
        ..Default::default()
    }
}

pub(crate) fn refused(session_id: u64, refusal: Refusal) -> api::CommandScalableTopicUpdate {
    api::CommandScalableTopicUpdate {
        session_id,
        error: Some(for_lookup(refusal.code) as i32),
        message: Some(refusal.message),
        ..Default::default()
    }
}
