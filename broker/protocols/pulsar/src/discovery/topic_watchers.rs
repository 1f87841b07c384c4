//! Implements topic list watchers (PIP-145), which notify a client of new and deleted topics that match a
//! pattern, so that it need not poll.

use magnetar_broker_metadata::namespace::{TopicFeed, TopicWatch, topic_list};
use magnetar_broker_topic::accounts::{Charge, Purpose};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_pulsar::api;
use regex::RegexBuilder;

use crate::connection::context::{Context, RequestPermit};
use crate::outbound::frames::encoded;
use crate::wire::error::PulsarError;

/// Maximum number of watchers per connection. A client has one per pattern subscription, and a compiled
/// pattern may take a megabyte.
pub(crate) const WATCHERS_MAX: usize = 100;

/// The memory of a watcher, besides its compiled pattern.
const WATCHER_BYTES: usize = 24 << 10;
/// The sizes against which a compiled pattern is measured. The last one is the limit of [`topic_list::compile`].
const PATTERN_SIZES: [usize; 4] = [8 << 10, 64 << 10, 256 << 10, 1 << 20];

impl Context {
    pub(crate) fn on_watch_topic_list(
        &self,
        request_permit: RequestPermit,
        command: api::CommandWatchTopicList,
    ) {
        let Some(stop) = self.watchers.begin(command.watcher_id) else {
            let advice = "close some of them, or list the topics instead";
            let message = format!(
                "this connection has reached its limit of {WATCHERS_MAX} topic list watchers; {advice}"
            );
            return self.send_error(command.request_id, PulsarError::not_allowed(message));
        };
        let context = self.clone();
        self.spawn(request_permit, async move {
            let started = tokio::select! {
                biased;
                () = stop.triggered() => None,
                started = context.start_watching(&command) => Some(started),
            };
            match started {
                Some(Ok((watch, feed, charge))) => {
                    tokio::spawn(async move {
                        let _charge = charge;
                        tokio::select! {
                            biased;
                            () = stop.triggered() => {}
                            () = context.send_topic_updates(command.watcher_id, watch, feed) => {}
                        }
                    });
                }
                Some(Err(error)) => {
                    context.watchers.done(command.watcher_id, &stop);
                    context.send_error(command.request_id, error);
                }
                None => {
                    let reason =
                        "the topic list watcher was closed, or replaced by a request with the same id";
                    context.send_error(command.request_id, PulsarError::not_ready(reason));
                }
            }
        });
    }

    /// Starts a watcher, and sends the topics that currently match its pattern.
    async fn start_watching(
        &self,
        command: &api::CommandWatchTopicList,
    ) -> Result<(TopicWatch, TopicFeed, Charge), PulsarError> {
        let namespace: NamespaceName = command.namespace.parse()?;
        let pattern = topic_list::compile(&command.topics_pattern).ok_or_else(|| {
            PulsarError::not_allowed(
                "the topic pattern is too long or uses unsupported syntax; list the topics instead",
            )
        })?;
        let account = self.service.accounts.of_tenant(namespace.tenant());
        let charge = account
            .try_charge(Purpose::Clients, WATCHER_BYTES + pattern_bytes(&command.topics_pattern))
            .map_err(|refused| PulsarError::not_allowed(refused.to_string()))?;
        let mut feed = self.service.feeds.follow(&namespace).await?;
        let watch = TopicWatch::new(pattern, &feed.topics());
        // The response is encoded under the tenant's limit on listings, but from the feed's snapshot, because
        // later updates are relative to that snapshot.
        let first = watch.clone();
        let command = command.clone();
        let frame = self
            .service
            .listings
            .list_topics(&namespace, move |_| first_response(&command, &first.known()))
            .await?;
        self.outbound.send_encoded(frame);
        Ok((watch, feed, charge))
    }

    /// Sends an update for each change to the matching topics, until the metadata store's feed ends.
    async fn send_topic_updates(&self, watcher_id: u64, mut watch: TopicWatch, mut feed: TopicFeed) {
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

/// Estimates the memory of a compiled pattern, which has one program for each direction. A `Regex` does not report its
/// size, so this finds the smallest limit under which the pattern compiles.
fn pattern_bytes(pattern: &str) -> usize {
    let [smaller @ .., largest] = PATTERN_SIZES;
    let fits = |bytes: &usize| RegexBuilder::new(pattern).size_limit(*bytes).build().is_ok();
    2 * smaller.into_iter().find(fits).unwrap_or(largest)
}

fn first_response(command: &api::CommandWatchTopicList, known: &[TopicName]) -> Vec<u8> {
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
