//! Declares queues, and names the permissions for using them.

use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use magnetar_broker_core::access::{Permission, Scope, Subscriptions};

use super::{Host, check_equivalent, check_not_reserved, locked};
use crate::Amqp;
use crate::exception::{Code, Exception};
use crate::links;
use crate::names::SUBSCRIPTION;
use crate::queue::Request;
use crate::topology::{Home, Queue, QueueRecord, Record, Settings};

pub(crate) fn may_produce(queue: &Queue) -> Permission {
    Permission::Produce(Scope::Topic(queue.topic.clone()))
}

pub(crate) fn may_consume(queue: &Queue) -> Permission {
    Permission::Consume(Scope::Topic(queue.topic.clone()), Subscriptions::Named(SUBSCRIPTION.into()))
}

impl Amqp {
    /// Returns a name that cannot be guessed.
    pub(crate) fn new_name(&self, prefix: &str) -> String {
        let bytes = [(); 2].map(|()| self.service.random.next_u64().to_be_bytes());
        format!("{prefix}{}", BASE64_URL_SAFE_NO_PAD.encode(bytes.as_flattened()))
    }
}

impl Host {
    /// Checks a declaration, and gives the queue its id, its home and, if it has none, its name.
    pub(crate) async fn plan_queue(&self, mut wanted: QueueRecord) -> Result<Arc<Queue>, Exception> {
        if wanted.name.is_empty() {
            wanted.name = self.amqp.new_name("amq.gen-");
        } else {
            check_not_reserved("queue", &wanted.name)?;
        }
        wanted.id = self.amqp.new_id();
        if !wanted.durable || wanted.exclusive_to.is_some() {
            wanted.home = Home::Memory(self.amqp.service.advertised.http_url.clone());
        }
        let queue = Queue::new(&self.namespace, wanted)?;
        self.check(Permission::Lookup(Scope::Topic(queue.topic.clone()))).await?;
        Ok(queue)
    }

    /// Creates a planned queue, or checks that the existing one is equivalent. Returns the queue, which has the planned
    /// id if it was created.
    pub(crate) async fn declare_queue(&self, planned: &Queue) -> Result<Arc<Queue>, Exception> {
        let topology = &self.amqp.state.topology;
        if let Some(current) = topology.queue(&self.namespace, planned.name()) {
            return check_same_queue(planned, &current).map(|()| current);
        }
        // The queue would pass its messages on to other queues.
        if planned.settings.dead_letters.is_some() {
            self.check(may_consume(planned)).await?;
            self.check_writer().await?;
        }
        let mut received = planned.record.clone();
        if planned.is_stored() && self.amqp.service.store.topic_exists(&planned.topic).await? {
            received.home = Home::AdoptedTopic;
        }
        let create = |record: &mut Option<Record>| {
            record.get_or_insert_with(|| Record::Queue(received.clone()));
            Ok(())
        };
        self.amqp.change_record(&self.namespace, &planned.key(), create).await?;
        let queue = topology.queue(&self.namespace, planned.name()).ok_or_else(|| planned.not_found())?;
        check_same_queue(planned, &queue)?;
        if queue.id() == planned.id() {
            // The queue's task creates the topic, which a limit or a policy may forbid.
            if let Err(error) = links::ask(&self.amqp, &queue, Request::Count { is_use: true }).await {
                if error.code == Code::PreconditionFailed {
                    self.amqp.delete_queue_record(&queue).await?;
                }
                return Err(error);
            }
            self.audit_queue("declare", &queue);
        }
        Ok(queue)
    }

    pub(crate) fn audit_queue(&self, action: &str, queue: &Queue) {
        if queue.is_stored() {
            self.audit(action, "queue", queue.name());
        }
    }

    /// Checks that the caller may delete a queue, which discards its messages.
    pub(crate) async fn check_deleter(&self, queue: &Queue) -> Result<(), Exception> {
        if queue.record.exclusive_to.is_some() { Ok(()) } else { self.check(may_consume(queue)).await }
    }
}

fn check_same_queue(received: &Queue, current: &Queue) -> Result<(), Exception> {
    let (new, old) = (&received.record, &current.record);
    if new.exclusive_to != old.exclusive_to {
        return Err(locked(current));
    }
    // An exclusive queue is never durable, whatever its declaration says.
    let is_durable = |record: &QueueRecord| record.durable && record.exclusive_to.is_none();
    let properties = [
        ("durable", is_durable(new).into(), is_durable(old).into()),
        ("auto_delete", new.auto_delete.into(), old.auto_delete.into()),
    ];
    check_equivalent(
        &current.describe(),
        properties.into_iter().chain(Settings::compared(&new.arguments, &old.arguments)),
    )
}
