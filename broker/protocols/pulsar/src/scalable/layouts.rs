//! Handles SCALABLE_TOPIC_LOOKUP, which opens a session that receives a topic's layout immediately and again
//! whenever its segments change.
//!
//! Every producer and consumer of the Pulsar 5 client opens such a session first, even for a regular topic.

use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_scalable::LayoutFeed;
use magnetar_proto_pulsar::api;

use super::layout::dag;
use super::names::segmented_topic;
use crate::connection::context::{Context, RequestPermit};
use crate::wire::codes::for_lookup;
use crate::wire::error::PulsarError;

/// Maximum number of layout sessions per connection.
pub(crate) const LAYOUTS_MAX: usize = 10_000;

impl Context {
    pub(crate) fn on_scalable_topic_lookup(
        &self,
        request_permit: RequestPermit,
        command: api::CommandScalableTopicLookup,
    ) {
        let id = command.session_id;
        let Some(stop) = self.layouts.begin(id) else {
            let message = format!(
                "this connection has reached its limit of {LAYOUTS_MAX} topic layout sessions; use \
                     more connections"
            );
            return self.send(error_response(id, PulsarError::not_allowed(message)));
        };
        let context = self.clone();
        self.spawn(request_permit, async move {
            let opened = async {
                let topic = segmented_topic(&command.topic)?;
                Ok(LayoutFeed::open(&context.service, &topic, command.create_if_missing()).await?)
            };
            match opened.await {
                Ok(feed) => {
                    context.send_layout(id, &feed).await;
                    tokio::spawn(async move {
                        tokio::select! {
                            biased;
                            () = stop.triggered() => {}
                            () = context.follow(id, feed) => {}
                        }
                    });
                }
                Err(error) => {
                    context.layouts.done(id, &stop);
                    context.send(error_response(id, error));
                }
            }
        });
    }

    async fn follow(&self, session_id: u64, mut feed: LayoutFeed) {
        loop {
            feed.changed().await;
            // The controller is not looked up, because producers are waiting for this update and a client
            // reads the controller only from a session's first response.
            self.send(update(session_id, &feed, None));
        }
    }

    async fn send_layout(&self, session_id: u64, feed: &LayoutFeed) {
        let controller = if self.service.ownership.is_shared() {
            self.service.calls.serving(feed.topic()).await
        } else {
            None
        };
        self.send(update(session_id, feed, controller));
    }
}

fn update(session_id: u64, feed: &LayoutFeed, controller: Option<Owner>) -> api::CommandScalableTopicUpdate {
    api::CommandScalableTopicUpdate {
        session_id,
        dag: Some(dag(feed.topic(), feed.layout(), controller)),
        // The canonical name is sent regardless of the name that the client used, because the Java client
        // accepts no other scheme.
        resolved_topic_name: Some(feed.topic().to_string()),
        ..Default::default()
    }
}

pub(crate) fn error_response(session_id: u64, error: PulsarError) -> api::CommandScalableTopicUpdate {
    api::CommandScalableTopicUpdate {
        session_id,
        error: Some(for_lookup(error.code) as i32),
        message: Some(error.message),
        ..Default::default()
    }
}
