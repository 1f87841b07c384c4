//! Keeps the record by which a durable subscription is found from its client id and its name, and deletes such subscriptions.

use std::sync::Arc;

use magnetar_broker_metadata::records::{Record, key_of};
use magnetar_broker_queue::{ErrorCode, Queue, Request, Role, Subscriber};
use magnetar_broker_topic::accounts::Limit;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_openwire::commands::RemoveSubscriptionInfo;
use magnetar_proto_openwire::ids::{Destination, DestinationKind};
use serde::{Deserialize, Serialize};

use super::consumers::{Consumer, may_subscribe};
use super::{Connection, Handled};
use crate::exception::{Code, Exception, required};
use crate::names;

/// Maximum size of a client id and a subscription's name together.
const NAME_BYTES_MAX: usize = 512;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DurableRecord {
    /// The name of the subscription in its topics.
    subscription: String,
    /// The name of the topic, or a list of topics with commas.
    topics: String,
    selector: Option<String>,
    is_no_local: bool,
}

impl Record for DurableRecord {
    const KIND: &str = "jms-subscriptions";
    const FORMAT: &str = "jms-subscription-1";
    const BYTES_MAX: usize = 32 << 10;
    const LIMIT: Option<Limit> = None;

    fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + self.subscription.len()
            + self.topics.len()
            + self.selector.as_ref().map_or(0, String::len)
    }
}

impl Connection<'_> {
    /// Records a consumer's durable subscription, and returns whether it is new. One with another topic or selector is deleted.
    pub(super) async fn record_subscription(&mut self, consumer: &Consumer) -> Handled<bool> {
        let wanted = DurableRecord {
            subscription: consumer.subscription.clone(),
            topics: consumer.destination.name.clone(),
            selector: consumer.spec.selector.clone(),
            is_no_local: consumer.is_no_local,
        };
        self.check_permissions(&wanted).await?;
        match self.read_unused(&wanted.subscription).await? {
            Some(current) if current == wanted => return Ok(false),
            Some(current) => self.delete_subscriptions(&current).await?,
            None => {}
        }
        self.write_record(&wanted.subscription, Some(&wanted)).await?;
        Ok(true)
    }

    pub(super) async fn forget_subscription(&mut self, subscription: &str) -> Handled {
        self.write_record(subscription, None).await
    }

    pub(super) async fn unsubscribe(&mut self, info: RemoveSubscriptionInfo) -> Handled {
        let name = required(info.subscription, "subscription name")?;
        let subscription = names::durable_subscription(&self.client.client_id, &name);
        let Some(record) = self.read_unused(&subscription).await? else {
            let reason =
                format!("the client id '{}' has no durable subscription '{name}'", self.client.client_id);
            return Err(Code::InvalidDestination.because(reason).into());
        };
        self.delete_subscriptions(&record).await?;
        self.forget_subscription(&subscription).await
    }

    /// Reads the record of a subscription. Fails if it has a consumer, which only this connection can have with its client id.
    async fn read_unused(&mut self, subscription: &str) -> Handled<Option<DurableRecord>> {
        if subscription.len() > NAME_BYTES_MAX {
            let rule = format!(
                "a client id and a subscription's name may have at most {NAME_BYTES_MAX} bytes together"
            );
            return Err(Code::Refused.because(rule).into());
        }
        if self
            .consumers
            .values()
            .any(|consumer| consumer.is_durable && consumer.subscription == subscription)
        {
            return Err(Code::Refused
                .because(format_args!("the durable subscription '{subscription}' is in use"))
                .into());
        }
        let service = Arc::clone(&self.broker.service);
        let key = key_of::<DurableRecord>(&self.client.namespace, subscription);
        let stored = self.while_serving(service.records.read::<DurableRecord>(&key)).await?;
        Ok(stored.map_err(Exception::from)?.map(|stored| stored.record))
    }

    async fn write_record(&mut self, subscription: &str, record: Option<&DurableRecord>) -> Handled {
        let service = Arc::clone(&self.broker.service);
        let namespace = self.client.namespace.clone();
        let key = key_of::<DurableRecord>(&namespace, subscription);
        self.while_serving(service.records.set(&namespace, &key, record)).await?.map_err(Exception::from)?;
        Ok(())
    }

    /// Checks that the client may use a subscription, and returns its topics.
    async fn check_permissions(&mut self, record: &DurableRecord) -> Result<Vec<TopicName>, Exception> {
        let mut topics = Vec::new();
        for member in
            names::members(&Destination { kind: DestinationKind::Topic, name: record.topics.clone() })?
        {
            let topic = names::topic_of(&self.client.namespace, &member.name)?;
            self.client.session.check(&may_subscribe(&topic, &record.subscription)).await?;
            topics.push(topic);
        }
        Ok(topics)
    }

    async fn delete_subscriptions(&mut self, record: &DurableRecord) -> Handled {
        let broker = self.broker.clone();
        for topic in self.check_permissions(record).await? {
            let partitions = self.while_serving(broker.partitions_of(&topic, None)).await??;
            self.delete_subscription(&record.subscription, partitions).await?;
        }
        Ok(())
    }

    /// Deletes a durable subscription from these partitions, unless it has a consumer.
    pub(super) async fn delete_subscription(&mut self, name: &str, partitions: Vec<TopicName>) -> Handled {
        let subscriber = Subscriber { name: name.to_owned(), is_durable: true, ..Default::default() };
        for partition in partitions {
            let queue = Queue::of_topic(partition, Role::Subscriber(subscriber.clone()));
            match self.ask(&queue, Request::Delete { only_if_unused: true, only_if_empty: false }).await? {
                Err(error) if error.code != ErrorCode::NotFound => return Err(Exception::from(error).into()),
                _ => {}
            }
            // The link still names the old selector, so it must end before the subscription is created again.
            self.serve_until(super::DRAIN_TIMEOUT, |connection| !connection.links.has(queue.id())).await?;
        }
        Ok(())
    }
}
