//! Lists a namespace's non-persistent topics. They have no metadata records, so every broker is asked for the
//! ones that it has loaded.

use std::io;
use std::time::Duration;

use axum::http::Method;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use super::BrokerService;
use super::peers::Unreachable;
use crate::balance::BrokerRecord;

/// Timeout for one broker's topic list.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of brokers that are queried concurrently.
const CONCURRENCY: usize = 16;

/// The query parameter that restricts a request such as `…/topics` to the receiving broker. Older brokers
/// ignore it, and list only their own topics anyway.
pub const THIS_BROKER: &str = "here";

impl BrokerService {
    /// Returns the namespace's non-persistent topics that are in use on any broker, sorted. Fails if a live
    /// broker does not respond, because clients treat a topic that is missing from the list as deleted.
    #[magnetar_common::boxed]
    pub async fn non_persistent_topics(
        &self,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, Unreachable> {
        let mut topics = self.own_non_persistent_topics(namespace);
        if let Some(cluster) = &self.cluster {
            let mut others: Vec<BrokerRecord> = cluster.directory().now().values().cloned().collect();
            others.retain(|broker| broker.broker_id != cluster.id());
            let lists: Vec<Vec<TopicName>> = stream::iter(others)
                .map(|broker| self.ask_for_non_persistent(broker, namespace))
                .buffer_unordered(CONCURRENCY)
                .try_collect()
                .await?;
            topics.extend(lists.into_iter().flatten());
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

    async fn ask_for_non_persistent(
        &self,
        broker: BrokerRecord,
        namespace: &NamespaceName,
    ) -> Result<Vec<TopicName>, Unreachable> {
        let path = format!("/admin/v2/namespaces/{namespace}/topics?mode=NON_PERSISTENT&{THIS_BROKER}=true");
        let addresses = broker.addresses();
        let answer = tokio::select! {
            answer = self.peers.call(&addresses, Method::GET, &path, "") => answer,
            () = self.clock.sleep(LIST_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
        };
        let names = match answer {
            // The broker's process has exited and its non-persistent topics are gone, although its lease has
            // not expired yet.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(Vec::new()),
            Err(error) => Err(error.to_string()),
            Ok(answer) => answer.json::<Vec<String>>(),
        };
        let names = names.map_err(|reason| {
            Unreachable(format!(
                "could not list the non-persistent topics of broker {}: {reason}; retry the request",
                broker.broker_id
            ))
        })?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }
}
