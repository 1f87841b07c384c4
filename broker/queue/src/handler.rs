//! Defines what a protocol supplies to the layer: its names, the form of its messages, and its routing.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use magnetar_broker_message::{Entry, Expansion};
use magnetar_broker_topic::{Converter, Exit, GroupsOf, Traits};
use magnetar_common::topic_name::NamespaceName;
use magnetar_proto_pulsar::api::KeyValue;

use crate::catalog::Declaration;
use crate::contract::Message;
use crate::definition::{DeadLetterTarget, Queue};
use crate::error::QueueError;

pub trait Handler: Send + Sync + 'static {
    fn codec(&self) -> &'static Codec;

    /// Returns a queue by this broker's copies of the records.
    fn find(&self, namespace: &NamespaceName, name: &str) -> Option<Arc<Queue>>;

    fn find_all(&self, namespace: &NamespaceName, prefix: &str) -> Vec<Arc<Queue>>;

    fn check_namespace<'a>(&'a self, namespace: &'a NamespaceName) -> BoxFuture<'a, Result<(), QueueError>>;

    fn declare<'a>(&'a self, declaration: Declaration<'a>) -> BoxFuture<'a, Result<Arc<Queue>, QueueError>>;

    fn queues_where(&self, is_wanted: &dyn Fn(&Queue) -> bool) -> Vec<Arc<Queue>>;

    /// Returns the key that the record of a queue with this name has, or `None` if no queue can have the name.
    fn key_of(&self, namespace: &NamespaceName, name: &str) -> Option<String>;

    /// Fails with the reason if the queue's settings may be incomplete. It might then drop messages that it should keep.
    fn check_settings(&self, queue: &Queue) -> Result<(), String>;

    /// Returns the work that deletes a queue's record and what depends on it. It is prepared before the queue's topic is
    /// deleted, which may delete those records too, and awaited afterwards.
    fn prepare_deletion(&self, queue: &Queue) -> BoxFuture<'static, Result<(), QueueError>>;

    /// Builds a dead letter, and finds the queues that get a copy. After an error, the message stays and is retried.
    fn route_dead_letter<'a>(
        &'a self,
        letter: UnroutedLetter<'a>,
    ) -> BoxFuture<'a, Result<RoutedLetter, String>>;

    /// Receives a message that another broker has sent with [`QueueLayer::send_direct`](crate::QueueLayer::send_direct).
    fn on_direct_message(&self, namespace: &NamespaceName, message: Message);
}

/// The functions that read the entries of a queue for one protocol.
pub struct Codec {
    /// The version that a topic's statistics show for the queue's producer.
    pub client_version: &'static str,
    /// Decodes an entry in Pulsar's format. An entry that cannot be decoded must become one message, because it would be lost.
    pub decode: fn(&Bytes, &Queue, &mut Expansion) -> Decoded,
    pub traits: fn(&Entry) -> Traits,
    pub groups_of: GroupsOf,
    /// Adds the facts that the protocol has stored in a form of its own to a message's properties, as text.
    pub add_readable_properties: fn(&mut Vec<KeyValue>),
    /// Adds a fact about one delivery to its message.
    pub mark: fn(Message, Mark) -> Message,
}

pub struct Decoded {
    pub messages: Vec<Message>,
    /// The time until which the publisher has postponed the messages, in ms since 1970, or 0.
    pub deliver_at_ms: u64,
    /// Whether a queue has given the message up since a client last published it.
    pub is_dead_letter: bool,
}

#[derive(Clone, Copy, Debug)]
pub enum Mark {
    FailedAttempts(u32),
    StreamOffset(u64),
}

/// A message that leaves its queue without an acknowledgement.
pub struct UnroutedLetter<'a> {
    pub source: &'a Arc<Queue>,
    pub target: &'a DeadLetterTarget,
    pub entry: &'a Bytes,
    /// The message's index in its entry.
    pub index: usize,
    pub exit: Exit,
    /// The converter of the queue's topic, which can decode a large entry on a worker thread.
    pub converter: &'a Converter,
}

pub struct RoutedLetter {
    pub entry: Bytes,
    pub queues: Vec<Arc<Queue>>,
}
