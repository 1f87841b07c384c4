//! Watchers of a namespace's topics (PIP-145): a client with a pattern hears of new topics without asking again and again.

use magnetar_broker_core::namespace::{TopicFeed, TopicWatch, topic_list};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto::pulsar::api;

use crate::connection::context::{Context, Room};
use crate::outbound::frames::encoded;
use crate::wire::refusal::Refusal;

/// Watchers of one connection. A client has one for each pattern it consumes; a compiled pattern may take a megabyte.
pub(crate) const WATCHERS_MAX: usize = 100;

impl Context {
    pub(crate) fn on_watch_topic_list(&self, room: Room, command: api::CommandWatchTopicList) {
        let Some(stop) = self.watchers.begin(command.watcher_id) else {
            let advice = "close some, or list the topics instead";
            let message = format!("{WATCHERS_MAX} topic list watchers are open on this connection; {advice}");
            return self.refuse(command.request_id, Refusal::not_allowed(message));
        };
        let context = self.clone();
        self.spawn(room, async move {
            tokio::select! {
                biased;
                () = stop.given() => {
                    context.refuse(command.request_id, Refusal::not_ready("the watcher was closed or opened again"));
                }
                started = context.start_watching(&command) => match started {
                    Ok((watch, feed)) => drop(tokio::spawn(async move {
                        tokio::select! {
                            biased;
                            () = stop.given() => {}
                            () = context.tell(command.watcher_id, watch, feed) => {}
                        }
                    })),
                    Err(refusal) => {
                        context.watchers.done(command.watcher_id, &stop);
                        context.refuse(command.request_id, refusal);
                    }
                },
            }
        });
    }

    /// Answers with what is there.
    async fn start_watching(
        &self,
        command: &api::CommandWatchTopicList,
    ) -> Result<(TopicWatch, TopicFeed), Refusal> {
        let namespace: NamespaceName = command.namespace.parse()?;
        let pattern = topic_list::compile(&command.topics_pattern).ok_or_else(|| {
            Refusal::not_allowed("the pattern is too long or not understood here; list the topics instead")
        })?;
        let mut feed = self.service.feeds.follow(&namespace).await?;
        let watch = TopicWatch::new(pattern, &feed.topics());
        // Made in the tenant's turn like every list, but of the feed's: changes are told from that one on.
        let (first, command) = (watch.clone(), command.clone());
        let frame =
            self.service.list_topics(&namespace, move |_| first_answer(&command, &first.known())).await?;
        self.outbound.send_encoded(frame);
        Ok((watch, feed))
    }

    /// Until the store has gone.
    async fn tell(&self, watcher_id: u64, mut watch: TopicWatch, mut feed: TopicFeed) {
        while feed.changed().await {
            if let Some(change) = watch.on_listed(&feed.topics()) {
                self.send(api::CommandWatchTopicUpdate {
                    watcher_id,
                    new_topics: names(&change.new),
                    deleted_topics: names(&change.deleted),
                    topics_hash: change.hash,
                });
            }
        }
    }

    pub(crate) fn on_watch_topic_list_close(&self, command: &api::CommandWatchTopicListClose) {
        self.watchers.stop(command.watcher_id);
        self.succeed(command.request_id);
    }
}

fn first_answer(command: &api::CommandWatchTopicList, known: &[TopicName]) -> Vec<u8> {
    let topics_hash = topic_list::hash(known);
    let known_already = command.topics_hash.as_deref() == Some(topics_hash.as_str());
    encoded(api::CommandWatchTopicListSuccess {
        request_id: command.request_id,
        watcher_id: command.watcher_id,
        topic: if known_already { Vec::new() } else { names(known) },
        topics_hash,
    })
}

fn names(topics: &[TopicName]) -> Vec<String> {
    topics.iter().map(ToString::to_string).collect()
}
