//! Connects AMQP's names, messages and routing to the queue layer.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_message::Expansion;
use magnetar_broker_metadata::records::Record;
use magnetar_broker_queue::{
    self as layer, Codec, Declaration, Decoded, Handler, Mark, QueueError, QueueKind, QueueLayer, Reply,
    Request, RoutedLetter, UnroutedLetter,
};
use magnetar_common::topic_name::NamespaceName;
use magnetar_proto_amqp::Value;

use crate::Amqp;
use crate::death_headers::DeadLetter;
use crate::exception::Exception;
use crate::host::Host;
use crate::message::{self, Message};
use crate::topology::{Destination, OperatorPolicy, PolicyRecord, Queue, QueueRecord, Route, queue_key};

static CODEC: Codec = Codec {
    client_version: "AMQP 0-9-1",
    decode,
    traits: message::traits,
    groups_of: message::groups_of,
    add_readable_properties: message::add_readable_properties,
    mark,
};

fn decode(entry: &Bytes, queue: &layer::Queue, expansion: &mut Expansion) -> Decoded {
    let decoded = message::decode(entry, queue.name(), expansion);
    Decoded {
        messages: decoded.messages.into_iter().map(Into::into).collect(),
        deliver_at_ms: decoded.deliver_at_ms,
        is_dead_letter: decoded.recent_deaths > 0,
    }
}

fn mark(message: layer::Message, mark: Mark) -> layer::Message {
    let (name, number) = match mark {
        Mark::FailedAttempts(count) => ("x-delivery-count", count.into()),
        Mark::StreamOffset(offset) => ("x-stream-offset", offset.cast_signed()),
    };
    Message::from(message).with_header(name, Value::LongLongInt(number)).into()
}

impl From<Message> for layer::Message {
    fn from(Message { exchange, routing_key, properties, body }: Message) -> Self {
        layer::Message { destination: exchange, routing_key, properties, body }
    }
}

impl From<layer::Message> for Message {
    fn from(layer::Message { destination, routing_key, properties, body }: layer::Message) -> Self {
        Message { exchange: destination, routing_key, properties, body }
    }
}

impl Amqp {
    pub(crate) fn queues(&self) -> QueueLayer {
        QueueLayer::new(&self.service, &self.state.layer, Arc::new(self.clone()))
    }

    /// Sends one request to a queue.
    pub(crate) async fn ask(&self, queue: &Queue, request: Request) -> Result<Reply, Exception> {
        Ok(self.queues().ask(queue, request).await?)
    }

    /// Returns the queue of a name, and creates it for a client of JMS if there is none.
    async fn declare_for_jms(&self, declaration: Declaration<'_>) -> Result<Arc<Queue>, Exception> {
        let Declaration { namespace, name, caller, peer, owner } = declaration;
        let host = Host {
            amqp: self.clone(),
            namespace: namespace.clone(),
            caller: caller.clone(),
            peer: peer.to_owned(),
            connection: owner,
            named_as: None,
        };
        let wanted = QueueRecord {
            name: name.to_owned(),
            durable: owner.is_none(),
            exclusive_to: owner,
            is_jms: true,
            ..QueueRecord::default()
        };
        let planned = host.plan_queue(wanted).await?;
        let declared = host.declare_queue(&planned).await;
        // The declaration also fails for a queue that another client has just created with other settings.
        let other = self.state.topology.queue(namespace, name).filter(|found| found.id() != planned.id());
        other.map_or(declared, Ok)
    }

    /// Routes a message through its queue's dead-letter exchange.
    async fn route_letter(&self, unrouted: UnroutedLetter<'_>) -> Result<RoutedLetter, String> {
        let UnroutedLetter { source, target, entry, index, exit, converter } = unrouted;
        let queue = Arc::clone(source);
        let decode =
            move |entry: &Bytes, expansion: &mut Expansion| message::decode(entry, queue.name(), expansion);
        let decoded = converter.run(entry.clone(), decode).await.map_err(|error| error.to_string())?;
        let Some(original) = decoded.messages.get(index).or(decoded.messages.last()) else {
            return Ok(RoutedLetter { entry: Bytes::new(), queues: Vec::new() });
        };
        let namespace = source.namespace();
        if source.settings.uses_jms_dead_letter_queue() || source.settings.dead_letters.is_none() {
            self.create_jms_dead_letter_queue(namespace).await.map_err(|error| error.reason)?;
        }
        let now_ms = self.service.clock.unix_ms();
        let mut letter =
            DeadLetter::new(original, decoded.recent_deaths, source.name(), exit, target, now_ms);
        letter.blind_keys = decoded.blind_keys.filter(|_| target.routing_key.is_none());
        let route = match self.state.topology.exchange(namespace, &target.destination) {
            Some(exchange) => {
                let properties = letter.message.decoded_properties();
                self.route(
                    namespace,
                    exchange,
                    &letter.message.routing_key,
                    &properties,
                    &letter.routing_headers(),
                )
                .await
            }
            None => Route {
                missing: [Destination::Exchange(target.destination.clone())].into(),
                ..Route::default()
            },
        };
        self.check_route(namespace, &route).map_err(|error| error.reason)?;
        let queues = route.queues.iter().filter(|queue| !letter.is_cycle_at(queue.name()));
        Ok(RoutedLetter {
            entry: letter.to_entry(source, now_ms, route.delay_ms),
            queues: queues.map(|queue| Arc::clone(&queue.definition)).collect(),
        })
    }
}

impl Handler for Amqp {
    fn codec(&self) -> &'static Codec {
        &CODEC
    }

    fn find(&self, namespace: &NamespaceName, name: &str) -> Option<Arc<layer::Queue>> {
        self.state.topology.queue(namespace, name).map(|queue| Arc::clone(&queue.definition))
    }

    fn find_all(&self, namespace: &NamespaceName, prefix: &str) -> Vec<Arc<layer::Queue>> {
        self.state.topology.read(namespace, |host| {
            let following = host.queues.range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
            let matching = following.take_while(|(name, _)| name.starts_with(prefix));
            matching.map(|(_, queue)| Arc::clone(&queue.definition)).collect()
        })
    }

    fn check_namespace<'a>(&'a self, namespace: &'a NamespaceName) -> BoxFuture<'a, Result<(), QueueError>> {
        Box::pin(async move { Ok(self.check_virtual_host(namespace).await?) })
    }

    fn declare<'a>(
        &'a self,
        declaration: Declaration<'a>,
    ) -> BoxFuture<'a, Result<Arc<layer::Queue>, QueueError>> {
        Box::pin(async move { Ok(Arc::clone(&self.declare_for_jms(declaration).await?.definition)) })
    }

    fn queues_where(&self, is_wanted: &dyn Fn(&layer::Queue) -> bool) -> Vec<Arc<layer::Queue>> {
        let queues = self.state.topology.queues_where(|queue| is_wanted(queue));
        queues.iter().map(|queue| Arc::clone(&queue.definition)).collect()
    }

    fn key_of(&self, namespace: &NamespaceName, name: &str) -> Option<String> {
        queue_key(namespace, name)
    }

    fn check_settings(&self, queue: &layer::Queue) -> Result<(), String> {
        let kinds = [PolicyRecord::KIND, OperatorPolicy::KIND];
        match self.service.records.unreadable(queue.namespace(), &kinds).pop() {
            Some(key) if queue.settings.kind != QueueKind::Stream => {
                Err(format!("a policy is corrupt; set it again or remove it: {key}"))
            }
            _ => Ok(()),
        }
    }

    fn prepare_deletion(&self, queue: &layer::Queue) -> BoxFuture<'static, Result<(), QueueError>> {
        let Some(queue) = self.state.topology.current(queue) else {
            return std::future::ready(Ok(())).boxed();
        };
        let bindings = self.bindings_to_queue(&queue);
        let amqp = self.clone();
        Box::pin(async move {
            amqp.delete_queue_record(&queue).await?;
            Ok(amqp.delete_unused_sources(queue.namespace(), bindings).await?)
        })
    }

    fn route_dead_letter<'a>(
        &'a self,
        letter: UnroutedLetter<'a>,
    ) -> BoxFuture<'a, Result<RoutedLetter, String>> {
        self.route_letter(letter).boxed()
    }

    fn on_direct_message(&self, namespace: &NamespaceName, message: layer::Message) {
        self.deliver_reply(namespace, Arc::new(message.into()));
    }
}
