//! Defines the stored records of exchanges and queues, and their validated forms. No IO.

use std::sync::Arc;

use magnetar_broker_core::namespace::{ROUTING, routing_key, topic_routing_key};
use magnetar_common::topic_name::{NamespaceName, TopicName};
use serde::{Deserialize, Serialize};

use super::arguments::{Arguments, QueueKind, Settings};
use crate::exception::{Code, Exception};
use crate::names;

/// The exchanges that every virtual host has. Their id is 0.
pub(super) const PREDECLARED: [(&str, &str); 6] = [
    ("", "direct"),
    ("amq.direct", "direct"),
    ("amq.fanout", "fanout"),
    ("amq.headers", "headers"),
    ("amq.match", "headers"),
    ("amq.topic", "topic"),
];

/// The kind of the routing records that hold exchanges.
const EXCHANGES: &str = "amqp-exchanges";

const DELAYED_KIND: &str = "x-delayed-message";

/// A record in the metadata store. The tag is the version of its format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "format")]
pub(crate) enum Record {
    #[serde(rename = "amqp-exchange-1")]
    Exchange(ExchangeRecord),
    #[serde(rename = "amqp-queue-1")]
    Queue(QueueRecord),
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ExchangeRecord {
    pub(crate) name: String,
    /// Distinguishes the exchange from earlier ones of the same name.
    pub(crate) id: u64,
    pub(crate) kind: String,
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    pub(crate) internal: bool,
    pub(crate) arguments: Arguments,
    /// The bindings that lead to this exchange.
    pub(crate) bindings: Vec<Binding>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct QueueRecord {
    pub(crate) name: String,
    /// Distinguishes the queue from all others, including earlier ones of the same name.
    pub(crate) id: u64,
    pub(crate) durable: bool,
    pub(crate) auto_delete: bool,
    /// The connection that owns an exclusive queue.
    pub(crate) exclusive_to: Option<u64>,
    pub(crate) home: Home,
    pub(crate) arguments: Arguments,
    pub(crate) bindings: Vec<Binding>,
}

/// The place of a queue's messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Home {
    /// A topic that was created for the queue.
    #[default]
    Topic,
    /// A topic that existed before the queue, and outlives it.
    AdoptedTopic,
    /// The memory of the broker with this HTTP URL. The record is on that broker's lease.
    Memory(String),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Binding {
    pub(crate) source: String,
    /// The id of the source exchange. The binding ends with that exchange, even if it stays in the record.
    pub(crate) source_id: u64,
    pub(crate) key: String,
    #[serde(default, skip_serializing_if = "Arguments::is_empty")]
    pub(crate) arguments: Arguments,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Destination {
    Queue(String),
    Exchange(String),
}

impl Destination {
    pub(crate) fn kind_and_name(&self) -> (&'static str, &str) {
        match self {
            Destination::Queue(name) => ("queue", name),
            Destination::Exchange(name) => ("exchange", name),
        }
    }
}

impl Record {
    pub(crate) fn id(&self) -> u64 {
        match self {
            Record::Exchange(exchange) => exchange.id,
            Record::Queue(queue) => queue.id,
        }
    }

    pub(crate) fn bindings_mut(&mut self) -> &mut Vec<Binding> {
        match self {
            Record::Exchange(exchange) => &mut exchange.bindings,
            Record::Queue(queue) => &mut queue.bindings,
        }
    }
}

pub(crate) fn exchange_key(namespace: &NamespaceName, name: &str) -> String {
    routing_key(namespace, EXCHANGES, name)
}

pub(crate) fn queue_key(namespace: &NamespaceName, name: &str) -> Option<String> {
    names::topic_of(namespace, name).as_ref().map(topic_routing_key)
}

pub(super) fn namespace_of_key(key: &str) -> Option<NamespaceName> {
    let mut parts = key.strip_prefix(ROUTING)?.split('/').skip(1);
    let namespace = NamespaceName::new(parts.next()?, parts.next()?).ok();
    // Other protocols have records of other kinds.
    namespace.filter(|_| matches!(parts.next(), Some("topics" | EXCHANGES)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExchangeKind {
    Direct,
    Fanout,
    Topic,
    Headers,
}

#[derive(Debug)]
pub(crate) struct Exchange {
    pub(crate) record: ExchangeRecord,
    pub(crate) kind: ExchangeKind,
    /// Whether the exchange delays each message by its `x-delay` header.
    pub(crate) is_delaying: bool,
    pub(crate) alternate: Option<String>,
}

impl Exchange {
    pub(crate) fn new(record: ExchangeRecord) -> Result<Arc<Exchange>, Exception> {
        names::check_short("the name of an exchange", &record.name)?;
        let is_delaying = record.kind == DELAYED_KIND;
        let delayed_kind = record.arguments.get("x-delayed-type").and_then(|kind| kind.as_str());
        let kind = match if is_delaying { delayed_kind.unwrap_or_default() } else { &record.kind } {
            "direct" => ExchangeKind::Direct,
            "fanout" => ExchangeKind::Fanout,
            "topic" => ExchangeKind::Topic,
            "headers" => ExchangeKind::Headers,
            _ if is_delaying => {
                return Err(Code::PreconditionFailed
                    .because("x-delayed-type must be direct, fanout, topic or headers"));
            }
            other => {
                return Err(Code::PreconditionFailed.because(format_args!("unknown exchange type '{other}'")));
            }
        };
        let alternate = match record.arguments.get("alternate-exchange").map(|name| name.as_str()) {
            Some(None) => return Err(Code::PreconditionFailed.because("alternate-exchange must be a string")),
            name => name.flatten().map(str::to_owned),
        };
        Ok(Arc::new(Exchange { record, kind, is_delaying, alternate }))
    }
}

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) record: QueueRecord,
    pub(crate) settings: Settings,
    /// The topic of the queue's name. Permissions refer to it even if the queue is in memory.
    pub(crate) topic: TopicName,
}

impl Queue {
    pub(crate) fn new(namespace: &NamespaceName, record: QueueRecord) -> Result<Arc<Queue>, Exception> {
        names::check_short("the name of a queue", &record.name)?;
        let described = names::describe("queue", &record.name, namespace);
        let topic = names::topic_of(namespace, &record.name);
        let topic = topic.ok_or_else(|| Code::PreconditionFailed.because("a queue needs a name"))?;
        let settings = Settings::parse(&record.arguments).map_err(|error| {
            Code::PreconditionFailed
                .because(format_args!("invalid arg '{}' for {described}: {}", error.name, error.rule))
        })?;
        let of_classic_queues = [
            ("auto-delete", record.auto_delete),
            ("exclusive-owner", record.exclusive_to.is_some()),
            ("non-durable", !record.durable),
        ];
        if settings.kind != QueueKind::Classic
            && let Some((property, _)) = of_classic_queues.iter().find(|(_, is_set)| *is_set)
        {
            return Err(Code::PreconditionFailed
                .because(format_args!("invalid property '{property}' for {described}")));
        }
        Ok(Arc::new(Queue { record, settings, topic }))
    }

    pub(crate) fn id(&self) -> u64 {
        self.record.id
    }

    pub(crate) fn name(&self) -> &str {
        &self.record.name
    }

    pub(crate) fn namespace(&self) -> &NamespaceName {
        self.topic.namespace()
    }

    pub(crate) fn key(&self) -> String {
        topic_routing_key(&self.topic)
    }

    pub(crate) fn is_stored(&self) -> bool {
        !matches!(self.record.home, Home::Memory(_))
    }

    pub(crate) fn describe(&self) -> String {
        names::describe("queue", self.name(), self.namespace())
    }

    pub(crate) fn not_found(&self) -> Exception {
        names::not_found("queue", self.name(), self.namespace())
    }
}
