//! Tells a client which destinations exist. It refuses to send to a temporary one that it has not been told about.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use magnetar_proto_openwire::commands::{DestinationInfo, Head, MessageDispatch};
use magnetar_proto_openwire::ids::{
    ConnectionId, ConsumerId, Destination, DestinationKind, MessageId, ProducerId,
};
use magnetar_proto_openwire::message::{Advisory, MessageFields};
use magnetar_proto_openwire::{Command, Message, MessageKind};
use tokio::sync::broadcast::error::TryRecvError;

use super::consumers::ConsumerKey;
use super::listing::Listing;
use super::{Connection, Handled};
use crate::exception::Code;
use crate::names::{self, CONSUMER_SEPARATOR};

const OF_QUEUES: &str = "ActiveMQ.Advisory.TempQueue";
const OF_TOPICS: &str = "ActiveMQ.Advisory.TempTopic";
pub(super) const OF_LASTING: [&str; 2] = ["ActiveMQ.Advisory.Queue", "ActiveMQ.Advisory.Topic"];
const LISTENERS_MAX: usize = 16;

#[derive(Default)]
pub(super) struct Advisories {
    /// The consumers, each with its advisory topics.
    pub(super) listeners: BTreeMap<ConsumerKey, (ConsumerId, Vec<Destination>)>,
    /// The names of the queues that the listeners have been told about.
    announced: BTreeSet<Arc<str>>,
    pub(super) listing: Listing,
}

/// Returns whether a destination is the topic of advisories that the broker sends.
pub(super) fn is_advisory(destination: &Destination) -> bool {
    destination.kind == DestinationKind::Topic
        && [OF_QUEUES, OF_TOPICS, OF_LASTING[0], OF_LASTING[1]].contains(&&*destination.name)
}

impl Connection<'_> {
    pub(super) fn add_listener(&mut self, id: ConsumerId, topics: Vec<Destination>) -> Handled {
        if self.advisories.listeners.len() >= LISTENERS_MAX {
            let rule = format!("a connection may have at most {LISTENERS_MAX} consumers of advisories");
            return Err(Code::ResourceAllocation.because(rule).into());
        }
        self.announce_all();
        let listener = (id, topics);
        for name in self.advisories.announced.clone() {
            self.send_advisory(&listener, &name, false);
        }
        self.advisories.listeners.insert((listener.0.session, listener.0.value), listener);
        self.advisories.listing.is_due = true;
        Ok(())
    }

    /// Handles the creation or the deletion of a queue, or of a topic's record. `None` means that some changes were missed.
    pub(super) fn on_queue_changed(&mut self, name: Option<Arc<str>>) {
        self.advisories.listing.is_due |=
            name.as_deref().is_none_or(|name| names::temporary_destination(name).is_none());
        let Some(name) = name else {
            self.incomplete_consumers.extend(self.consumers.keys());
            return self.announce_all();
        };
        if names::temporary_destination(&name).is_none() {
            self.sending.forget_partitions(&name);
            let covering = self.consumers.iter().filter(|(_, consumer)| consumer.covers(&name));
            self.incomplete_consumers.extend(covering.map(|(number, _)| *number));
        } else if !self.advisories.listeners.is_empty() {
            self.announce(name);
        }
    }

    /// Handles the changes that have arrived, so that a message does not overtake the advisory for its reply's destination.
    pub(super) fn take_queue_changes(&mut self) {
        loop {
            match self.changes.try_recv() {
                Ok(name) => self.on_queue_changed(Some(name)),
                Err(TryRecvError::Lagged(_)) => self.on_queue_changed(None),
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            }
        }
    }

    fn announce_all(&mut self) {
        let mut names = self.advisories.announced.clone();
        for queue in self.broker.layer.find_all(&self.client.namespace, names::TEMPORARY_PREFIX) {
            names.insert(queue.name().into());
        }
        for name in names {
            self.announce(name);
        }
    }

    /// Tells the listeners whether a temporary destination exists, unless they know.
    fn announce(&mut self, name: Arc<str>) {
        let exists = !name.contains(CONSUMER_SEPARATOR)
            && self.broker.layer.find(&self.client.namespace, &name).is_some();
        let announced = &mut self.advisories.announced;
        let is_news = if exists { announced.insert(Arc::clone(&name)) } else { announced.remove(&name) };
        if is_news {
            for listener in Vec::from_iter(self.advisories.listeners.values().cloned()) {
                self.send_advisory(&listener, &name, !exists);
            }
        }
    }

    fn send_advisory(&mut self, listener: &(ConsumerId, Vec<Destination>), queue: &str, is_removal: bool) {
        if let Some(subject) = names::temporary_destination(queue) {
            self.advise(listener, subject, is_removal);
        }
    }

    /// Tells a listener about a destination, if it listens for that kind.
    pub(super) fn advise(
        &mut self,
        (consumer, topics): &(ConsumerId, Vec<Destination>),
        subject: Destination,
        is_removal: bool,
    ) {
        // The name of a temporary destination starts with the id of the connection that has created it.
        let creator = || subject.name.rsplit_once(':').map(|(id, _)| id.to_owned());
        let (wanted, creator) = match subject.kind {
            DestinationKind::Queue => (OF_LASTING[0], None),
            DestinationKind::Topic => (OF_LASTING[1], None),
            DestinationKind::TemporaryQueue => (OF_QUEUES, creator()),
            DestinationKind::TemporaryTopic => (OF_TOPICS, creator()),
        };
        let Some(topic) = topics.iter().find(|topic| topic.name == wanted) else { return };
        let info = DestinationInfo {
            connection: Some(ConnectionId { value: creator }),
            destination: Some(subject),
            is_removal,
            ..Default::default()
        };
        let producer = ProducerId { connection: Some("ID:magnetar-advisories".into()), session: 0, value: 0 };
        let number = self.next_number().cast_signed();
        let id = MessageId {
            text: None,
            producer: Some(producer.clone()),
            producer_sequence: number,
            broker_sequence: number,
        };
        let fields = MessageFields {
            producer: Some(producer),
            destination: Some(topic.clone()),
            id: Some(id),
            jms_type: Some("Advisory".into()),
            advisory: Some(Box::new(Advisory { head: Head::default(), info })),
            ..MessageFields::default()
        };
        self.transport.send(Command::MessageDispatch(MessageDispatch {
            consumer: Some(consumer.clone()),
            destination: Some(topic.clone()),
            message: Some(Box::new(Message { kind: MessageKind::Plain, fields })),
            redelivery_count: 0,
        }));
        self.count_answer();
    }
}
