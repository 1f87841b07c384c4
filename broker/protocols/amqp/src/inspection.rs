//! Describes queues and messages to the admin API in AMQP's terms.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::inspection::{
    Clients, Inspected, Inspection, InspectionError, PropertyDecoder,
};
use magnetar_broker_metadata::access::{Caller, Permission, Scope};
use magnetar_broker_queue::forms::amqp::add_readable_properties;
use magnetar_broker_queue::topology::DeclaredQueue;
use magnetar_broker_queue::{Counts, Overflow, QueueKind, Request, SUBSCRIPTION};
use magnetar_broker_topic::Why;
use magnetar_common::text::{count, size};
use magnetar_common::topic_name::TopicName;
use serde_json::{Value, json};

use crate::{Amqp, AmqpProtocol};

const COUNT_TIMEOUT: Duration = Duration::from_secs(5);
const BINDINGS_SHOWN: usize = 100;

impl Inspection for AmqpProtocol {
    fn view<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        caller: &'a Caller,
        topic: &'a TopicName,
    ) -> Inspected<'a, Option<Value>> {
        async move { self.on(service).view(caller, topic).await }.boxed()
    }

    fn clients<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: &'a str,
    ) -> Inspected<'a, Option<Clients>> {
        async move {
            let amqp = self.on(service);
            let Some(queue) = amqp.queue_on(topic).filter(|_| subscription == SUBSCRIPTION) else {
                return Ok(None);
            };
            Ok(Some(Clients::Queue(amqp.count(&queue).await?.consumers)))
        }
        .boxed()
    }

    fn return_to_queue<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        entry: Bytes,
    ) -> Inspected<'a, bool> {
        async move {
            let amqp = self.on(service);
            let Some(queue) = amqp.queue_on(topic) else { return Ok(false) };
            amqp.replay(&queue, entry).await.map(|()| true)
        }
        .boxed()
    }

    fn property_decoder(&self) -> Option<PropertyDecoder> {
        Some(add_readable_properties)
    }
}

impl Amqp {
    /// Returns the queue whose messages a topic stores.
    fn queue_on(&self, topic: &TopicName) -> Option<Arc<DeclaredQueue>> {
        self.layer.queue_on(topic)
    }

    pub(crate) async fn count(&self, queue: &Arc<DeclaredQueue>) -> Result<Counts, InspectionError> {
        let asked = self.within(COUNT_TIMEOUT, self.layer.ask(queue, Request::Count { is_use: false })).await;
        match asked.unwrap_or_else(|| Err(queue.timed_out())) {
            Ok(reply) => Ok(reply.counts()),
            Err(error) => Err(InspectionError::Unavailable(error.reason)),
        }
    }

    async fn view(&self, caller: &Caller, topic: &TopicName) -> Result<Option<Value>, InspectionError> {
        let Some(queue) = self.queue_on(topic) else { return Ok(None) };
        let counts = self.count(&queue).await?;
        let mut view = json!({
            "queue": queue.name(),
            "virtualHost": topic.namespace().as_str(),
            "type": queue.settings.kind.name(),
            "arguments": queue.record.arguments,
            "policy": queue.policies.definition(),
            "ready": counts.ready,
            "unacknowledged": counts.unacknowledged,
            "consumers": counts.consumers,
        });
        // As in the management API, only those who may list the virtual host see its bindings.
        let listing = Permission::Lookup(Scope::Namespace(topic.namespace().clone()));
        if self.service.access.allows(caller, &listing).await? {
            let mut bindings = self.layer.bindings_to_queue(&queue);
            bindings.retain(|record| self.layer.topology().is_in_force(topic.namespace(), record));
            let mut shown = Vec::new();
            for record in bindings.iter().take(BINDINGS_SHOWN) {
                let binding = &record.binding;
                shown.push(
                    json!({ "exchange": binding.source, "routingKey": binding.key, "arguments": binding.arguments }),
                );
            }
            view["bindingCount"] = bindings.len().into();
            view["bindings"] = shown.into();
        }
        Ok(Some(view))
    }
}

/// Corrects the diagnosis of publishing if the queue is full, and otherwise names the limits that can remove its messages.
pub(crate) fn explain_limits(queue: &DeclaredQueue, counts: Counts, why: &mut Why) {
    let settings = &queue.settings;
    if settings.kind == QueueKind::Stream {
        return;
    }
    let effect = match settings.overflow {
        Overflow::DropHead => "each new message pushes out the oldest",
        Overflow::Reject => "new messages are rejected",
        Overflow::RejectToDeadLetters => "new messages are rejected as dead letters",
    };
    match settings.length_max {
        Some(length) if counts.ready >= length => {
            why.flowing = false;
            why.because =
                format!("the AMQP queue has reached its maximum length of {}, so {effect}", count(length));
        }
        Some(length) => why.because += &format!("; from a length of {} on, {effect}", count(length)),
        None => {}
    }
    if let Some(bytes) = settings.bytes_max {
        why.because += &format!("; from a size of {} on, {effect}", size(bytes));
    }
    if let Some(ttl_ms) = settings.message_ttl_ms {
        why.because += &format!("; messages expire after {} ms", count(ttl_ms));
    }
}
