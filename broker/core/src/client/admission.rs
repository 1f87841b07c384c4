//! Admits a producer of any protocol: loads the topic and applies the namespace's policies.
//!
//! The topic itself applies the encryption policy, to each producer and to each entry.

use magnetar_broker_cluster::loading::Purpose;
use magnetar_broker_message::schemas::is_of_bytes;
use magnetar_broker_topic::{ENCRYPTION_REQUIRED, Handle, TopicError};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api;

use super::{ClientError, Messaging};
use crate::state_topic::StateTopic;

/// A loaded topic that a producer may join.
pub struct Admitted {
    pub topic: Handle,
    /// The schema version that the producer's messages carry, or `None` if the producer has no schema.
    pub schema_version: Option<u64>,
}

impl Messaging {
    /// Admits a user's producer to a topic of this broker. The topic is created if its namespace allows auto-creation.
    #[magnetar_common::boxed]
    pub async fn admit_producer(
        &self,
        name: &TopicName,
        schema: Option<&api::Schema>,
        initial_subscription: Option<&str>,
    ) -> Result<Admitted, ClientError> {
        let topic = self.load_for_producer(name).await?;
        if let Some(subscription) = initial_subscription
            && !self.node.may_create_subscription(name).await?
            && !topic.subscriptions().await?.iter().any(|known| known == subscription)
        {
            let reason = format!(
                "subscription {subscription} does not exist, and the namespace does not allow subscription \
                 auto-creation"
            );
            return Err(TopicError::NotAllowed(reason).into());
        }
        let schema_version = self.producer_schema(name, schema).await?;
        Ok(Admitted { topic, schema_version })
    }

    pub(super) async fn load_for_producer(&self, name: &TopicName) -> Result<Handle, ClientError> {
        check_writable(name)?;
        Ok(self.node.topics.get_or_load_for(name, true, Purpose::Publish).await?)
    }

    /// Applies the schema policies to a producer with this schema, and returns the version that its messages carry.
    #[magnetar_common::boxed]
    pub async fn producer_schema(
        &self,
        topic: &TopicName,
        schema: Option<&api::Schema>,
    ) -> Result<Option<u64>, ClientError> {
        if let Some(schema) = schema.filter(|schema| !is_of_bytes(schema)) {
            return self.register_schema(topic, schema).await.map(Some);
        }
        if self.node.enforces_schema(topic).await? {
            return Err(ClientError::SchemaRequired);
        }
        match schema {
            // Clients also put the version of a bytes schema in their messages, and fetch that version to
            // read them.
            Some(of_bytes) if self.node.policies.schema_rule(topic).await?.auto_update => {
                self.register_schema(topic, of_bytes).await.map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns the schema's version. An unknown schema is registered if the namespace allows schema
    /// auto-update.
    #[magnetar_common::boxed]
    pub async fn register_schema(&self, topic: &TopicName, schema: &api::Schema) -> Result<u64, ClientError> {
        let rule = self.node.policies.schema_rule(topic).await?;
        if rule.auto_update {
            return Ok(self.node.schemas.add(topic, schema, rule.strategy).await?);
        }
        self.node.schemas.find(topic, schema).await?.ok_or(ClientError::UnknownSchema)
    }

    /// Fails if the topic requires encryption. A request that cannot encrypt calls this before it changes anything.
    #[magnetar_common::boxed]
    pub async fn check_plaintext_allowed(&self, topic: &TopicName) -> Result<(), ClientError> {
        if self.node.policies.of(topic).await?.encryption_required {
            return Err(TopicError::NotAllowed(ENCRYPTION_REQUIRED.into()).into());
        }
        Ok(())
    }
}

/// Fails for a topic that only brokers may write to. A client's entry would stop the topic's coordinator.
pub fn check_writable(topic: &TopicName) -> Result<(), ClientError> {
    if StateTopic::TRANSACTIONS.contains(topic) || StateTopic::KAFKA_GROUPS.contains(topic) {
        return Err(TopicError::NotAllowed(format!(
            "{topic} stores the state of transactions or groups; only brokers write to it"
        ))
        .into());
    }
    Ok(())
}
