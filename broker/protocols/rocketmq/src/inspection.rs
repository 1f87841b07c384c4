//! Describes RocketMQ's groups to the admin API.

use std::sync::Arc;

use futures::FutureExt;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::inspection::{Clients, Inspected, Inspection, InspectionError, Member};
use magnetar_common::topic_name::TopicName;

use crate::clients::group_name;
use crate::failure::Outcome;
use crate::{RocketMqBroker, RocketMqProtocol, names};

impl Inspection for RocketMqProtocol {
    fn clients<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: &'a str,
    ) -> Inspected<'a, Option<Clients>> {
        async move {
            let found = clients(&self.on(service), topic, subscription).await;
            found.map_err(|failure| InspectionError::Unavailable(failure.to_string()))
        }
        .boxed()
    }

    fn retry_topic(&self, topic: &TopicName, subscription: &str) -> Option<TopicName> {
        let retries = names::retries_of(topic.namespace(), subscription).ok()?;
        (retries != topic.without_partition()).then_some(retries)
    }

    fn create_retry_topic<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
    ) -> Inspected<'a, ()> {
        async move {
            let created = self.on(service).create_unpartitioned(topic, None).await;
            created.map_err(|failure| InspectionError::Unavailable(failure.to_string()))
        }
        .boxed()
    }
}

/// A group without members and without stored settings cannot be told from any other subscription.
async fn clients(rocketmq: &RocketMqBroker, topic: &TopicName, group: &str) -> Outcome<Option<Clients>> {
    if names::check_group(group).is_err() {
        return Ok(None);
    }
    let mut members = Vec::new();
    for mut member in rocketmq.members(group_name(topic.namespace(), group)).await? {
        if let Some((filter, _)) = member.filters.remove(topic.local()) {
            let filter = Some(filter.text);
            members.push(Member {
                name: member.client,
                address: member.address,
                partitions: Vec::new(),
                filter,
            });
        }
    }
    if members.is_empty() && rocketmq.stored_settings(topic.namespace(), group).await?.is_none() {
        return Ok(None);
    }
    Ok(Some(Clients::RocketmqGroup(members)))
}
