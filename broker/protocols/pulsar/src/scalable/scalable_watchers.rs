//! Handles WATCH_SCALABLE_TOPICS, which reports the scalable topics of a namespace that have given
//! properties, for consumers that subscribe to all of them.

use std::collections::BTreeSet;
use std::time::Duration;

use magnetar_broker_metadata::namespace::LoadError;
use magnetar_broker_scalable::Scalable;
use magnetar_common::topic_name::{NamespaceName, TopicName};
use magnetar_proto_pulsar::api;

use crate::connection::context::{Context, RequestPermit};
use crate::discovery::topic_watchers::WATCHERS_MAX;
use crate::wire::codes::for_lookup;
use crate::wire::error::PulsarError;

/// Length of a watcher's pause after a listing, as a multiple of the listing's duration. The pause combines
/// many new topics into one update.
const PAUSE_FACTOR: u32 = 20;

/// Delay before a failed listing is retried. A failed listing must not be reported as deleted topics.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl Context {
    pub(crate) fn on_watch_scalable_topics(
        &self,
        request_permit: RequestPermit,
        command: api::CommandWatchScalableTopics,
    ) {
        let id = command.watch_id;
        let Some(stop) = self.scalable_watchers.begin(id) else {
            let message = format!(
                "this connection has reached its limit of {WATCHERS_MAX} scalable topic watchers; \
                     close some consumers"
            );
            return self.send(error_response(id, PulsarError::not_allowed(message)));
        };
        let context = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stop.triggered() => {}
                Err(error) = context.watch_scalable_topics(request_permit, command) => {
                    context.scalable_watchers.done(id, &stop);
                    context.send(error_response(id, error));
                }
            }
        });
    }

    /// Sends the matching topics and then every change to them. Returns only if the initial snapshot cannot
    /// be sent.
    async fn watch_scalable_topics(
        &self,
        request_permit: RequestPermit,
        command: api::CommandWatchScalableTopics,
    ) -> Result<(), PulsarError> {
        let service = &self.service;
        let watch_id = command.watch_id;
        let namespace: NamespaceName = command.namespace.parse()?;
        if service.store.namespace(&namespace).await?.is_none() {
            return Err(LoadError::UnknownNamespace(namespace).into());
        }
        let filters = Vec::from_iter(command.property_filters.into_iter().map(|pair| (pair.key, pair.value)));
        let list = || async {
            service.store.scalable_topics_with(&namespace, &filters).await.map(BTreeSet::from_iter)
        };
        let changes = Scalable::of(service).feeds.of_namespace(&namespace);
        let mut seen = changes.count();
        let mut known: BTreeSet<TopicName> = list().await?;
        let snapshot = Some(api::ScalableTopicsSnapshot { topics: names(known.iter()) });
        self.send(api::CommandWatchScalableTopicsUpdate { watch_id, snapshot, ..Default::default() });
        drop(request_permit);
        loop {
            changes.since(seen).await;
            let count = changes.count();
            let began = service.clock.now();
            let Ok(listed) = list().await else {
                service.clock.sleep(RETRY_DELAY).await;
                continue;
            };
            if listed != known {
                let added = names(listed.difference(&known));
                let removed = names(known.difference(&listed));
                let diff = Some(api::ScalableTopicsDiff { added, removed });
                self.send(api::CommandWatchScalableTopicsUpdate { watch_id, diff, ..Default::default() });
            }
            seen = count;
            known = listed;
            let took = service.clock.now().saturating_sub(began);
            if !took.is_zero() {
                service.clock.sleep(took * PAUSE_FACTOR).await;
            }
        }
    }
}

fn names<'a>(topics: impl Iterator<Item = &'a TopicName>) -> Vec<String> {
    topics.map(ToString::to_string).collect()
}

pub(crate) fn error_response(watch_id: u64, error: PulsarError) -> api::CommandWatchScalableTopicsUpdate {
    api::CommandWatchScalableTopicsUpdate {
        watch_id,
        error: Some(for_lookup(error.code) as i32),
        message: Some(error.message),
        ..Default::default()
    }
}
