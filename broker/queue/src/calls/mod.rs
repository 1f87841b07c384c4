//! Defines what brokers tell each other about queues, and serves it: links, changed records and direct messages.

mod json;

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use magnetar_broker_cluster::calls::{self, Broken, Contract, EventSender, Packet, Served, Tunnel};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::net::Stream;
use magnetar_common::topic_name::NamespaceName;
use serde::{Deserialize, Serialize};

use crate::QueueLayer;
use crate::contract::{Closed, Command, Event, Message, Reply, Resumption, Sink};
use crate::definition::{Home, Queue};
use crate::subscribers::Role;
use crate::topology::queue_key;

/// The name under which another broker asks for a tunnel to this one's queues.
pub const TUNNEL: &str = Calls::NAME;

/// The function that gets the messages which other brokers send with [`QueueLayer::send_direct`].
pub(crate) type DirectReceiver = Box<dyn Fn(&NamespaceName, Message) + Send + Sync>;

pub(crate) struct Calls;

/// Returns the entry of a broker's record by which the others know that it serves queues.
pub fn announcement() -> (String, String) {
    (Calls::ANNOUNCEMENT.to_owned(), Calls::LAYOUT.to_string())
}

impl Contract for Calls {
    // Released brokers know the tunnel under these names.
    const NAME: &str = "amqp";
    const ANNOUNCEMENT: &str = "magnetar.amqp";
    const LAYOUT: u8 = 5;
    type Request = Request;
    type Command = Command;
    type Event = Answer;
    type Json = json::Json;

    fn to_json(packet: Packet<Calls>, _: &mut Vec<Bytes>) -> json::Json {
        packet.into()
    }

    fn from_json(json: json::Json) -> Packet<Calls> {
        json.into()
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// Opens a link to the queue with this name and id.
    Open { namespace: String, name: String, id: u64, resumption: Resumption },
    /// Asks the other broker to read a record again. It answers with [`Answer::Refreshed`].
    Refresh { key: String },
    /// Carries a message that goes to no queue.
    Reply {
        namespace: String,
        #[serde(skip)]
        message: Box<Message>,
    },
    /// Opens a link to a queue without a record.
    OpenInTopic { topic: String, role: Role, resumption: Resumption },
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    OfQueue(Event),
    Refreshed,
}

fn parts_of(message: &Message) -> Vec<Bytes> {
    let Message { destination, routing_key, properties, body } = message.clone();
    vec![destination.into(), routing_key.into(), properties, body]
}

fn message_of(parts: &[Bytes]) -> Option<Box<Message>> {
    let [destination, routing_key, properties, body] = parts else { return None };
    let short =
        |text: &Bytes| String::from_utf8(text.to_vec()).ok().filter(|text| text.len() <= u8::MAX.into());
    Some(Box::new(Message {
        destination: short(destination)?,
        routing_key: short(routing_key)?,
        properties: properties.clone(),
        body: body.clone(),
    }))
}

impl calls::Message for Request {
    fn payloads(&self) -> Vec<Bytes> {
        if let Request::Reply { message, .. } = self { parts_of(message) } else { Vec::new() }
    }

    fn restore(&mut self, payloads: &[Bytes]) -> Option<()> {
        if let Request::Reply { message, .. } = self {
            *message = message_of(payloads)?;
        }
        Some(())
    }
}

impl calls::Message for Command {
    fn payloads(&self) -> Vec<Bytes> {
        if let Command::Publish(publish) | Command::DeadLetter(publish) = self {
            vec![publish.entry.clone()]
        } else {
            Vec::new()
        }
    }

    fn restore(&mut self, payloads: &[Bytes]) -> Option<()> {
        if let Command::Publish(publish) | Command::DeadLetter(publish) = self {
            publish.entry = payloads.first()?.clone();
        }
        Some(())
    }
}

impl calls::Message for Answer {
    fn payloads(&self) -> Vec<Bytes> {
        match self {
            Answer::OfQueue(
                Event::Delivered { delivery, .. }
                | Event::Reply(Ok(Reply::Message { delivery: Some(delivery), .. })),
            ) => parts_of(&delivery.message),
            _ => Vec::new(),
        }
    }

    fn restore(&mut self, payloads: &[Bytes]) -> Option<()> {
        if let Answer::OfQueue(
            Event::Delivered { delivery, .. }
            | Event::Reply(Ok(Reply::Message { delivery: Some(delivery), .. })),
        ) = self
        {
            delivery.message = message_of(payloads)?;
        }
        Some(())
    }
}

impl QueueLayer {
    /// Returns the other brokers that serve queues.
    pub fn other_brokers(&self) -> Vec<Owner> {
        self.service.calls.other_brokers_with(Calls::ANNOUNCEMENT)
    }

    pub(crate) fn broker_at(&self, http_url: &str) -> Option<Owner> {
        self.other_brokers().into_iter().find(|broker| broker.http_url == http_url)
    }

    pub(crate) fn tunnel_to(&self, broker: &Owner) -> Tunnel<Calls> {
        self.state.tunnels.to(&self.service.calls, &self.state.stopped, broker)
    }

    /// Returns when no broker routes by an earlier form of the record any more.
    pub(crate) async fn refresh_others(&self, key: &str) -> Result<(), StoreError> {
        let refresh = |broker: Owner| async move {
            let request = Request::Refresh { key: key.to_owned() };
            let answer = self.tunnel_to(&broker).call(request).await;
            matches!(answer, Ok(Answer::Refreshed) | Err(Broken { is_refused: true, .. }))
        };
        Box::pin(self.service.confirm_with(Calls::ANNOUNCEMENT, refresh)).await
    }

    /// Sets the function that gets the messages from [`Self::send_direct`]. Only the first call has an effect. The function must
    /// not refer to the broker's service.
    pub fn receive_direct(&self, receive: impl Fn(&NamespaceName, Message) + Send + Sync + 'static) {
        self.state.direct_receiver.get_or_init(|| Box::new(receive));
    }

    /// Sends a message to another broker without storing it. It is dropped if too many wait.
    pub fn send_direct(&self, broker: &Owner, namespace: &NamespaceName, message: Message) {
        let bytes = message.cost();
        let request = Request::Reply { namespace: namespace.to_string(), message: Box::new(message) };
        self.tunnel_to(broker).notify(request, bytes);
    }

    /// Serves a tunnel until it breaks. Its links then leave their queues.
    pub async fn serve_tunnel(self, stream: Stream) {
        self.state.started.triggered().await;
        calls::serve(stream, &self.service.clock, |request, events| self.serve_request(request, events))
            .await;
    }

    fn serve_request(&self, request: Request, events: EventSender<Calls>) -> Served<Calls> {
        match request {
            Request::Open { namespace, name, id, resumption } => {
                let unknown =
                    Answer::OfQueue(Event::Closed(Closed::Retry("its broker does not know it".into())));
                let Ok(namespace) = namespace.parse() else {
                    return Served::Answer(async { unknown }.boxed());
                };
                let is_here = |home: &Home| !matches!(home, Home::Memory(url) if *url != self.service.advertised.http_url);
                let found = self.find(&namespace, &name);
                let Some(queue) = found.filter(|queue| queue.id() == id && is_here(&queue.home)) else {
                    // One of the two brokers has an outdated copy of the record.
                    return self
                        .refresh_and_answer(queue_key(&namespace, &name).unwrap_or_default(), unknown);
                };
                self.serve_link(&queue, events, resumption)
            }
            Request::OpenInTopic { topic, role, resumption } => match topic.parse() {
                Ok(topic) => self.serve_link(&Queue::of_topic(topic, role), events, resumption),
                Err(error) => {
                    let refusal = Answer::OfQueue(Event::Closed(Closed::Refused(format!("{error}"))));
                    Served::Answer(async { refusal }.boxed())
                }
            },
            Request::Refresh { key } => self.refresh_and_answer(key, Answer::Refreshed),
            Request::Reply { namespace, message } => {
                if let Ok(namespace) = namespace.parse::<NamespaceName>()
                    && let Some(receive) = self.state.direct_receiver.get()
                {
                    receive(&namespace, *message);
                }
                Served::Done
            }
        }
    }

    fn serve_link(
        &self,
        queue: &Arc<Queue>,
        events: EventSender<Calls>,
        resumption: Resumption,
    ) -> Served<Calls> {
        let sink = Sink::new(move |event| events.send(Answer::OfQueue(event)));
        let link = self.attach_here(queue, sink, resumption);
        Served::Link(Box::new(move |command| link.send(command)))
    }

    fn refresh_and_answer(&self, key: String, answer: Answer) -> Served<Calls> {
        let service = Arc::clone(&self.service);
        Served::Answer(Box::pin(async move {
            match service.records.refresh(&key).await {
                Ok(()) => answer,
                Err(error) => Answer::OfQueue(Event::Closed(Closed::Retry(error.to_string()))),
            }
        }))
    }
}
