//! Defines how a protocol describes topics, readers and messages in its own terms.
//!
//! The admin API calls this interface for the console and the command line. It must never depend on a protocol's frames.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{self, BoxFuture};
use magnetar_broker_metadata::access::Caller;
use magnetar_broker_metadata::namespace::StoreError;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::api::KeyValue;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::service::BrokerService;

/// The future of an inspection.
pub type Inspected<'a, T> = BoxFuture<'a, Result<T, InspectionError>>;

/// Adds the metadata that a protocol has stored in an encoded form to a message's properties, as readable text.
pub type PropertyDecoder = fn(&mut Vec<KeyValue>);

/// Describes what a protocol keeps on top of the topics. `topic` is always a whole topic, and any broker can answer unless
/// a method says otherwise.
pub trait Inspection: Send + Sync {
    /// Returns the topic's settings as the protocol's clients see them, or `None` if they do not use the topic. The caller
    /// may look the topic up.
    fn view<'a>(
        &'a self,
        _service: &'a Arc<BrokerService>,
        _caller: &'a Caller,
        _topic: &'a TopicName,
    ) -> Inspected<'a, Option<Value>> {
        future::ok(None).boxed()
    }

    /// Returns the protocol's clients that read through a subscription, or `None` if the subscription is not theirs.
    fn clients<'a>(
        &'a self,
        service: &'a Arc<BrokerService>,
        topic: &'a TopicName,
        subscription: &'a str,
    ) -> Inspected<'a, Option<Clients>>;

    /// Returns the members of the group with this full name. Only the group's coordinator can answer.
    fn members<'a>(
        &'a self,
        _service: &'a Arc<BrokerService>,
        _group: &'a str,
        _topic: &'a TopicName,
    ) -> Inspected<'a, Vec<Member>> {
        future::ok(Vec::new()).boxed()
    }

    /// Durably sets a group's offsets in some partitions, or deletes all its offsets in the topic if `offsets` is `None`.
    /// Only the group's coordinator can do that, and it refuses while members could overwrite the change.
    fn change_offsets<'a>(
        &'a self,
        _service: &'a Arc<BrokerService>,
        _group: &'a str,
        _topic: &'a TopicName,
        _offsets: Option<BTreeMap<i32, u64>>,
    ) -> Inspected<'a, ()> {
        future::err(InspectionError::Refused("the protocol stores no offsets of its own".into())).boxed()
    }

    /// Returns the topic from which the clients of a subscription would also get their retries, under the same name.
    fn retry_topic(&self, _topic: &TopicName, _subscription: &str) -> Option<TopicName> {
        None
    }

    /// Creates a topic that [`Self::retry_topic`] has named, as its first retry would. Only the topic's owner can do that.
    fn create_retry_topic<'a>(
        &'a self,
        _service: &'a Arc<BrokerService>,
        _topic: &'a TopicName,
    ) -> Inspected<'a, ()> {
        future::ok(()).boxed()
    }

    /// Publishes a replayed dead letter to the queue that this topic stores, within that queue's limits. Returns false if
    /// the topic has no queue.
    fn return_to_queue<'a>(
        &'a self,
        _service: &'a Arc<BrokerService>,
        _topic: &'a TopicName,
        _entry: Bytes,
    ) -> Inspected<'a, bool> {
        future::ok(false).boxed()
    }

    fn property_decoder(&self) -> Option<PropertyDecoder> {
        None
    }
}

#[derive(Debug, thiserror::Error)]
pub enum InspectionError {
    /// The current state forbids the request.
    #[error("{0}")]
    Refused(String),
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum ReaderKind {
    Subscription,
    KafkaGroup,
    ShareGroup,
    RocketmqGroup,
    Queue,
}

impl ReaderKind {
    pub fn name(self) -> &'static str {
        match self {
            ReaderKind::Subscription => "subscription",
            ReaderKind::KafkaGroup => "Kafka group",
            ReaderKind::ShareGroup => "share group",
            ReaderKind::RocketmqGroup => "RocketMQ group",
            ReaderKind::Queue => "AMQP queue",
        }
    }
}

/// The clients of a subscription that the topic does not know as its consumers.
pub enum Clients {
    /// A queue knows only the number of its consumers.
    Queue(u64),
    /// The coordinator of the group with this full name knows the members.
    ShareGroup(String),
    RocketmqGroup(Vec<Member>),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    pub name: String,
    pub address: String,
    /// The partitions that are assigned to the member. The list is empty if the broker does not know them.
    pub partitions: Vec<u32>,
    /// The tags or the condition by which the member selects messages.
    pub filter: Option<String>,
}

impl BrokerService {
    /// Returns the inspection of each protocol that has ports.
    pub fn inspections(&self) -> Vec<(&'static str, &dyn Inspection)> {
        let served = self.protocols.iter().filter(|protocol| self.serves(protocol.name()));
        served.filter_map(|protocol| Some((protocol.name(), protocol.inspection()?))).collect()
    }

    /// Returns the decoders of all protocols, because a message outlives the port through which it came.
    pub fn property_decoders(&self) -> Vec<PropertyDecoder> {
        self.protocols.iter().filter_map(|protocol| protocol.inspection()?.property_decoder()).collect()
    }
}
