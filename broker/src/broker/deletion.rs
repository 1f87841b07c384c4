//! Deletes topics with their policies and schemas: on demand, and when no client has used them for long.

use std::sync::Arc;
use std::time::Duration;

use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::{Domain, TopicName};
use tokio::sync::mpsc::UnboundedReceiver;

use super::BrokerService;
use crate::namespace::{LoadError, Policies, StoreError, is_heartbeat, topic_list};
use crate::policies::{GRANTS, Keeps};
use crate::schemas::is_of_bytes;
use crate::trouble::Trouble;

static UNDELETED: Trouble = Trouble::new("delete topics that nobody uses");

impl BrokerService {
    /// Deletes a topic that this broker serves. One that does not exist is `NotFound`, and leaves nothing behind either.
    pub(crate) async fn delete_topic(&self, topic: &TopicName, force: bool) -> Result<(), LoadError> {
        self.store.check_regular(topic).await?;
        match self.topics.delete(topic, force, self.forget_topic(topic)).await {
            Ok(forgotten) => Ok(forgotten?),
            // An earlier try may have failed after the topic was gone.
            Err(LoadError::NotFound(name)) => {
                self.forget_topic(topic).await?;
                Err(LoadError::NotFound(name))
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes a topic if its policies say so; false if not. `before`: for how long it had not been used when it was loaded.
    pub(super) async fn delete_if_inactive(
        &self,
        topic: &TopicName,
        before: Duration,
    ) -> Result<bool, LoadError> {
        // Brokers delete their own topics themselves.
        if is_heartbeat(topic) || topic_list::is_system(topic) {
            return Ok(false);
        }
        // Its controller deletes a segment, also one that was a regular topic.
        if self.store.scalable(topic).await?.is_some() {
            return Ok(false);
        }
        // One that goes only if it holds nothing: a schema was given to it to be kept.
        let rule = self.policies.of(topic).await?.inactive;
        if rule.is_some_and(|rule| rule.keeps == Keeps::Anything)
            && self.schemas.latest(topic).await?.is_some_and(|(_, record)| !is_of_bytes(&record.schema))
        {
            return Ok(false);
        }
        let Some(forgotten) = self.topics.delete_inactive(topic, before, self.forget_settings(topic)).await?
        else {
            return Ok(false);
        };
        forgotten?;
        tracing::info!(%topic, "nobody has used this topic for as long as its policies say: deleted it");
        Ok(true)
    }

    /// Deletes what is left of a topic that was deleted on demand. One that went for want of use keeps its grants: its next use creates it.
    pub(crate) async fn forget_topic(&self, topic: &TopicName) -> Result<(), StoreError> {
        let revoke = |policies: &mut Policies| {
            policies
                .others
                .get_mut(GRANTS)?
                .get_mut("destination_auth")?
                .as_object_mut()?
                .remove(topic.as_str())
        };
        if self.store.namespace(topic.namespace()).await?.as_mut().and_then(revoke).is_some() {
            let change = |policies: &mut Policies| {
                revoke(policies);
                Ok(())
            };
            self.store.update_namespace(topic.namespace(), change).await?;
        }
        self.forget_settings(topic).await
    }

    /// Deletes policies and schemas of a deleted topic: the next one of that name must not have them. Partitions share those of
    /// their partitioned topic.
    async fn forget_settings(&self, topic: &TopicName) -> Result<(), StoreError> {
        if topic.partition().is_some() {
            return Ok(());
        }
        self.store.delete_topic_policies(topic).await?;
        // A persistent and a non-persistent topic of one name share the schemas, and only the first has stored messages.
        match topic.domain() {
            Domain::Persistent => self.schemas.forget(topic).await,
            Domain::NonPersistent => Ok(()),
        }
    }
}

/// Deletes the topics that report themselves as inactive. Runs until `stop` is given.
pub(crate) async fn delete_unused(
    service: Arc<BrokerService>,
    stop: Signal,
    mut unused: UnboundedReceiver<Arc<str>>,
) {
    loop {
        let name = tokio::select! {
            () = stop.given() => return,
            name = unused.recv() => name,
        };
        let Some(name) = name else { return };
        let Ok(topic) = name.parse::<TopicName>() else { continue };
        if let Err(error) = service.delete_if_inactive(&topic, Duration::ZERO).await {
            UNDELETED.failed(service.clock.now(), topic.as_str(), &error);
        }
    }
}
