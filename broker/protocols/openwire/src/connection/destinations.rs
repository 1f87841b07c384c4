//! Finds the queues and partitions of destinations, and creates and deletes queues.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::Caller;
use magnetar_broker_queue::{Declaration, DeclaredSettings, ErrorCode, Queue, Request};
use magnetar_common::topic_name::TopicName;
use magnetar_proto_openwire::commands::DestinationInfo;

use super::handshake::Client;
use super::virtual_topics::implied_topics;
use super::{Connection, Handled};
use crate::OpenWire;
use crate::exception::{Code, Exception, required};
use crate::names::{self, Address, CONSUMER_SEPARATOR};

/// The age up to which a cached number of partitions is used.
const PARTITIONS_AGE_MAX: Duration = Duration::from_secs(10);
/// Delay before the deletion of a temporary destination is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

impl OpenWire {
    /// Returns the log of a JMS topic, or its partitions. With a `creator`, a missing topic counts as existing if the policies
    /// and the creator's permissions allow its creation. Otherwise the list is empty for it.
    pub(super) async fn partitions_of(
        &self,
        plain: &TopicName,
        creator: Option<&Caller>,
    ) -> Result<Vec<TopicName>, Exception> {
        if let Some(log) = self.layer.known_log_of_topic(plain)? {
            return self.partitions_of_log(&log, creator).await;
        }
        // A topic that the client may not create must not get a record.
        let partitions = self.partitions_of_log(plain, creator).await?;
        if partitions.is_empty() {
            return Ok(partitions);
        }
        let log = Box::pin(self.layer.log_of_topic(plain)).await?;
        if log == *plain { Ok(partitions) } else { self.partitions_of_log(&log, creator).await }
    }

    async fn partitions_of_log(
        &self,
        topic: &TopicName,
        creator: Option<&Caller>,
    ) -> Result<Vec<TopicName>, Exception> {
        let age_max = if creator.is_some() { PARTITIONS_AGE_MAX } else { Duration::ZERO };
        let count = match (self.service.catalog.describe(topic, age_max).await?, creator) {
            (Some(description), _) => description.partitions,
            (None, Some(creator)) => {
                self.service.check_creation(creator, topic).await?;
                self.service.topics.partitions_for_use(topic, true).await?
            }
            (None, None) => return Ok(Vec::new()),
        };
        if count == 0 {
            return Ok(vec![topic.clone()]);
        }
        Ok((0..count).map(|number| topic.with_partition(number)).collect())
    }

    async fn declare(
        &self,
        client: &Client,
        name: &str,
        owner: Option<u64>,
    ) -> Result<Arc<Queue>, Exception> {
        let caller = client.session.caller();
        let settings = DeclaredSettings::of_jms();
        let declaration =
            Declaration { namespace: &client.namespace, name, caller, peer: &client.peer, owner, settings };
        self.layer.declare(declaration).await.map_err(|error| match error.code {
            ErrorCode::Forbidden => Code::Security.because(error),
            _ => error.into(),
        })
    }

    /// Deletes a queue in memory in the background, and retries until it is gone.
    fn delete_later(&self, queue: Arc<Queue>) {
        let broker = self.clone();
        self.layer.spawn(async move {
            while broker.layer.delete_transient(&queue).await.is_err() {
                broker.service.clock.sleep(RETRY_DELAY).await;
            }
        });
    }
}

/// The queues in memory that end with a connection, by their names. Dropping the value deletes them.
pub(super) struct TemporaryQueues {
    broker: OpenWire,
    pub(super) by_name: BTreeMap<String, Arc<Queue>>,
}

impl TemporaryQueues {
    pub(super) fn new(broker: &OpenWire) -> Self {
        TemporaryQueues { broker: broker.clone(), by_name: Default::default() }
    }

    pub(super) fn delete(&mut self, name: &str) {
        if let Some(queue) = self.by_name.remove(name) {
            self.broker.delete_later(queue);
        }
    }
}

impl Drop for TemporaryQueues {
    fn drop(&mut self) {
        // Without a runtime the process is ending, and its queues end with it.
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        for queue in std::mem::take(&mut self.by_name).into_values() {
            self.broker.delete_later(queue);
        }
    }
}

impl Connection<'_> {
    /// Returns the queue of a name, and creates a durable one if there is none.
    pub(super) async fn queue(&mut self, name: &str) -> Handled<Arc<Queue>> {
        if let Some(queue) = self.broker.layer.find(&self.client.namespace, name) {
            return Ok(queue);
        }
        let broker = self.broker.clone();
        let client = Arc::clone(&self.client);
        Ok(self.while_serving(Box::pin(broker.declare(&client, name, None))).await??)
    }

    /// Creates a queue in this broker's memory, which ends with the connection.
    pub(super) async fn create_temporary_queue(&mut self, name: &str) -> Handled<Arc<Queue>> {
        if let Some(queue) = self.temporary_queues.by_name.get(name) {
            return Ok(Arc::clone(queue));
        }
        let broker = self.broker.clone();
        let client = Arc::clone(&self.client);
        let wanted = name.to_owned();
        // The task also ends a queue whose connection has ended while it was being created.
        let creation = tokio::spawn(async move {
            let is_own = |queue: &Arc<Queue>| queue.owner == Some(client.owner);
            // The client's previous connection would delete its queue later.
            if let Some(stale) = broker.layer.find(&client.namespace, &wanted).filter(is_own) {
                broker.layer.delete_transient(&stale).await?;
            }
            let declared = broker.declare(&client, &wanted, Some(client.owner)).await;
            let mut created = TemporaryQueues::new(&broker);
            created.by_name.extend(
                broker.layer.find(&client.namespace, &wanted).filter(is_own).map(|queue| (wanted, queue)),
            );
            declared.map(|_| created)
        });
        let mut created =
            self.while_serving(creation).await?.map_err(|error| Code::Unavailable.because(error))??;
        self.temporary_queues.by_name.append(&mut created.by_name);
        Ok(self.own_temporary_queue(name)?)
    }

    pub(super) fn own_temporary_queue(&self, name: &str) -> Result<Arc<Queue>, Exception> {
        self.temporary_queues.by_name.get(name).cloned().ok_or_else(|| {
            let destination = names::destination_of_queue(name);
            Code::InvalidDestination
                .because(format_args!("{destination} does not exist, or belongs to another connection"))
        })
    }

    pub(super) async fn on_destination(&mut self, info: DestinationInfo) -> Handled {
        for address in names::addresses(&required(info.destination, "destination")?)? {
            match (address, info.is_removal) {
                (Address::TemporaryQueue(name) | Address::TemporaryTopic(name), false) => {
                    self.create_temporary_queue(&name).await?;
                }
                (Address::TemporaryQueue(name) | Address::TemporaryTopic(name), true) => {
                    self.delete_temporary_destination(&name).await?;
                }
                (Address::Queue(name), false) => _ = self.queue(&name).await?,
                (Address::Queue(name), true) => self.delete_queue(&name).await?,
                (Address::Virtual { queue, topic }, false) => {
                    _ = self.create_virtual_queue(&queue, &topic).await?
                }
                (Address::Virtual { queue, topic }, true) => {
                    self.delete_virtual_queue(&queue, &topic).await?
                }
                (Address::Queues(pattern), true) if implied_topics(&pattern).is_some() => {
                    let name = self.record_name_of(&pattern);
                    self.forget_subscription(&name).await?;
                }
                // A topic is created by its first producer or consumer.
                (_, false) => {}
                (_, true) => {
                    return Err(Code::Refused
                        .because("a client may delete only single queues; use `magnetar admin`")
                        .into());
                }
            }
        }
        Ok(())
    }

    async fn delete_temporary_destination(&mut self, name: &str) -> Handled {
        // A client may also try to delete the destinations that it knows from advisories, or one that has ended.
        let Ok(queue) = self.own_temporary_queue(name) else { return Ok(()) };
        let of_consumers = format!("{name}{CONSUMER_SEPARATOR}");
        let has_subscriber =
            self.temporary_queues.by_name.keys().any(|other| other.starts_with(&of_consumers));
        if has_subscriber
            || self.consumers.values().any(|consumer| consumer.sources.contains_key(&queue.id()))
        {
            return Err(Code::Refused.because("the temporary destination still has a consumer").into());
        }
        let layer = self.broker.layer.clone();
        self.while_serving(layer.delete_transient(&queue)).await?.map_err(Exception::from)?;
        self.temporary_queues.by_name.remove(name);
        Ok(())
    }

    async fn delete_queue(&mut self, name: &str) -> Handled {
        let Some(queue) = self.broker.layer.find(&self.client.namespace, name) else { return Ok(()) };
        let session = &self.client.session;
        session.check(&queue.permission_to_delete(session.caller())).await.map_err(Exception::from)?;
        if queue.owner.is_some() {
            return Err(Code::Refused
                .because(format_args!("{} belongs to another connection", queue.describe()))
                .into());
        }
        let deletion = Request::Delete { only_if_unused: true, only_if_empty: false };
        Ok(self.ask(&queue, deletion).await?.map(drop).map_err(Exception::from)?)
    }
}
