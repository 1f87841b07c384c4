//! Lists a namespace's non-persistent topics. They have no metadata records, so every broker is asked for the
//! ones that it has loaded.

use std::time::Duration;

use futures::stream::StreamExt;
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use super::Node;
use crate::calls::http::Unreachable;
use crate::calls::routes;

/// Timeout for one broker's topic list.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Returns the namespace's non-persistent topics that are in use on any broker, sorted. Fails if a live
    /// broker does not respond, because clients treat a topic that is missing from the list as deleted.
    #[magnetar_common::boxed]
    pub async fn non_persistent_topics(
        &self,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, Unreachable> {
        let mut topics = self.own_non_persistent_topics(namespace);
        let call = routes::non_persistent_topics(namespace).within(LIST_TIMEOUT);
        let mut answers = self.calls.call_each(self.calls.other_brokers(), &call);
        while let Some((broker, answer)) = answers.next().await {
            match answer.required() {
                Ok(names) => topics.extend(names.iter().filter_map(|name| name.parse::<TopicName>().ok())),
                // The broker's non-persistent topics are gone, although its lease has not expired yet.
                Err(error) if error.has_broker_ended() => {}
                Err(error) => {
                    let id = broker.broker_id;
                    let reason = format!("could not list the non-persistent topics of broker {id}: {error}");
                    return Err(Unreachable::new(reason));
                }
            }
        }
        topics.sort();
        topics.dedup();
        Ok(topics)
    }

    /// Returns the namespace's non-persistent topics that are in use on this broker, sorted.
    pub fn own_non_persistent_topics(&self, namespace: &NamespaceName) -> Vec<TopicName> {
        let mut topics = self.topics.loaded_or_loading_of(namespace);
        topics.retain(|topic| topic.domain() == Domain::NonPersistent);
        topics.sort();
        topics
    }
}
