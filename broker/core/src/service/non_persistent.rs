//! Non-persistent topics of a namespace: they are stored nowhere, so each broker is asked for those that it has.

use std::io;
use std::time::Duration;

use axum::http::Method;
use futures::stream::{self, StreamExt, TryStreamExt};
use magnetar_common::topic_name::{Domain, NamespaceName, TopicName};

use super::BrokerService;
use super::peers::Unreachable;
use crate::balance::BrokerRecord;

/// For one broker's answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Brokers asked at a time.
const AT_A_TIME: usize = 16;

/// In the query of `…/topics`: of this broker alone. Older brokers do not know it, and answer so anyway.
pub const THIS_BROKER: &str = "here";

impl BrokerService {
    /// Those in use on any broker, sorted. An error if a live broker does not tell its own: a client takes a topic that is missing
    /// in the list for deleted.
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
                .buffer_unordered(AT_A_TIME)
                .try_collect()
                .await?;
            topics.extend(lists.into_iter().flatten());
        }
        topics.sort();
        topics.dedup();
        Ok(topics)
    }

    /// Those in use on this broker, sorted.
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
            () = self.clock.sleep(ANSWER_MAX) => Err(io::ErrorKind::TimedOut.into()),
        };
        let names = match answer {
            // Its process has ended, and these topics with it, though its lease has not.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Ok(Vec::new()),
            Err(error) => Err(error.to_string()),
            Ok(answer) => answer.json::<Vec<String>>(),
        };
        let names = names.map_err(|reason| {
            Unreachable(format!("broker {} does not tell its topics: {reason}; try again", broker.broker_id))
        })?;
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }
}
