//! Moves messages from one queue to another, and shows where messages would be routed. RabbitMQ has no such paths.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use magnetar_broker_metadata::access::{Permission, Scope};
use magnetar_broker_queue::forms::amqp::Message;
use magnetar_broker_queue::host::may_consume;
use magnetar_broker_queue::topology::{DeclaredQueue, Destination};
use magnetar_broker_queue::{
    LinkEvent, LinkId, Links, Outcome, Overflow, REQUEST_TIMEOUT, Reply, Request, Settlement, names,
};
use magnetar_proto_amqp::properties::Properties;
use magnetar_proto_amqp::{Table, table};
use serde::Deserialize;
use serde_json::json;

use super::{Answer, Answered, Call};
use crate::exception::{Code, Exception};
use crate::host::Host;

/// Time after which a move takes no further messages, so that it responds before a client gives up.
const MOVE_TIME: Duration = Duration::from_secs(20);
/// Maximum number of messages that wait for the destination's confirmation, and the size at which no further one is taken.
const ROUND_MESSAGES: u64 = 200;
const ROUND_BYTES: usize = 1 << 20;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MoveRequest {
    destination: String,
    /// Maximum number of messages. Without it, the move ends when the source is empty.
    count: Option<u64>,
}

/// A move in progress. A message leaves the source only after the destination has stored it.
struct Move<'a> {
    host: &'a Host,
    source: Arc<DeclaredQueue>,
    destination: Arc<DeclaredQueue>,
    /// Each publish carries the delivery that it copies. Unsettled deliveries return to the source when this is dropped.
    publishing: Links<(LinkId, u64)>,
    getting: Links<()>,
    moved: u64,
}

impl Move<'_> {
    async fn ready_messages(&mut self) -> Result<u64, Exception> {
        let (_, reply) = self.getting.ask(&self.source, Request::Count { is_use: false }).await?;
        Ok(reply.counts().ready)
    }

    /// Moves up to `wanted` messages, and returns whether there were any.
    async fn round(&mut self, wanted: u64) -> Result<bool, Exception> {
        let mut failure = None;
        let mut taken = 0;
        let mut bytes = 0;
        while taken < wanted && bytes < ROUND_BYTES {
            let (link, delivery) = match self.getting.ask(&self.source, Request::Get).await {
                Ok((link, Reply::Message { delivery: Some(delivery), .. })) => (link, delivery),
                other => {
                    failure = other.err().map(Exception::from);
                    break;
                }
            };
            let message = Message::from(*delivery.message);
            if message.is_incomplete() {
                // A requeue would count as a delivery, so that retries of the move could exhaust the message.
                self.getting.settle(link, delivery.id, Settlement::Release);
                let reason = "the next message is encrypted, a chunk or too large for AMQP, so its copy would be incomplete";
                failure = Some(Code::PreconditionFailed.because(reason));
                break;
            }
            let headers = message.decoded_properties().headers().unwrap_or_default();
            let entry = message.to_entry(&headers, self.host.amqp.service.clock.unix_ms(), 0);
            self.publishing.publish(&self.destination, entry, None, (link, delivery.id));
            taken += 1;
            bytes += message.cost();
        }
        let host = self.host;
        let confirmed = host.amqp.within(REQUEST_TIMEOUT, self.settle(taken)).await;
        self.getting.flush();
        let timed_out = "the destination did not confirm in time, so some messages may be in both queues";
        confirmed.ok_or_else(|| Code::InternalError.because(timed_out))??;
        failure.map_or(Ok(taken > 0), Err)
    }

    /// Waits for the outcome of each publish, and acknowledges the messages that the destination has stored.
    async fn settle(&mut self, mut open: u64) -> Result<(), Exception> {
        let mut result = Ok(());
        while open > 0 {
            let LinkEvent::Published((link, id), outcome) = self.publishing.next().await else { continue };
            open -= 1;
            match outcome {
                Outcome::Stored => {
                    self.getting.settle(link, id, Settlement::Acknowledge);
                    self.moved += 1;
                }
                Outcome::Dropped | Outcome::QueueEnded => {
                    self.getting.settle(link, id, Settlement::Release);
                    let reason = "the destination has refused a message, because it is full or was deleted";
                    result = Err(Code::PreconditionFailed.because(reason));
                }
                Outcome::Failed(error) => {
                    self.getting.settle(link, id, Settlement::Release);
                    result = Err(error.into());
                }
            }
        }
        result
    }

    /// Returns the number of messages that the next round may send. A full queue would drop or dead-letter some.
    async fn room(&mut self) -> Result<u64, Exception> {
        let settings = &self.destination.settings;
        if !settings.has_length_limit() {
            return Ok(ROUND_MESSAGES);
        }
        // A smaller message would overtake one that is refused for its size.
        let round = if settings.bytes_max.is_some() { 1 } else { ROUND_MESSAGES };
        let Some(length_max) = settings.length_max else { return Ok(round) };
        let (_, reply) = self.getting.ask(&self.destination, Request::Count { is_use: false }).await?;
        Ok(round.min(length_max.saturating_sub(reply.counts().ready)))
    }

    /// Moves the messages, and returns the number that are still ready in the source.
    async fn run(&mut self, count: u64) -> Result<u64, Exception> {
        let clock = &self.host.amqp.service.clock;
        let deadline = clock.now() + MOVE_TIME;
        while self.moved < count && clock.now() < deadline {
            let room = self.room().await?;
            let had_messages = self.ready_messages().await? > 0;
            if room == 0 && had_messages {
                return Err(
                    Code::PreconditionFailed.because("the destination has reached its maximum length")
                );
            }
            if !self.round(room.min(count - self.moved)).await? {
                if had_messages && self.ready_messages().await? > 0 {
                    return Err(Code::PreconditionFailed
                        .because("the source hands out no message; if it is paused, resume it first"));
                }
                break;
            }
        }
        self.ready_messages().await
    }
}

/// Refuses a destination that would confirm messages and then lose them.
fn check_destination(source: &DeclaredQueue, destination: &DeclaredQueue) -> Result<(), Exception> {
    let settings = &destination.settings;
    let has_size_limit = settings.has_length_limit() && settings.bytes_max.is_some();
    let rule = if source.id() == destination.id() {
        "be another queue"
    } else if source.is_stored() && !destination.is_stored() {
        "be durable, as the source is"
    } else if settings.message_ttl_ms == Some(0) {
        "not have a message TTL of 0"
    } else if has_size_limit && settings.overflow != Overflow::Reject {
        "have the overflow reject-publish, because it has a size limit"
    } else {
        return Ok(());
    };
    Err(Code::PreconditionFailed.because(format_args!("the destination must {rule}")))
}

impl Call {
    pub(super) async fn move_messages(&self, host: &str, name: &str) -> Answered {
        let host = self.host(host).await?;
        let source = host.queue(name).await?;
        host.check(may_consume(&source)).await?;
        let request: MoveRequest = self.json()?;
        let destination = host.queue(&request.destination).await?;
        host.check(Permission::Produce(Scope::Topic(destination.topic.clone()))).await?;
        check_destination(&source, &destination)?;
        host.audit_queue("move the messages of", &source);
        let publishing = Links::new(&self.amqp.layer);
        let getting = Links::new(&self.amqp.layer);
        let mut moving = Move { host: &host, source, destination, publishing, getting, moved: 0 };
        match moving.run(request.count.unwrap_or(u64::MAX)).await {
            Ok(left) => Ok(Answer::Json(json!({ "moved": moving.moved, "left": left }))),
            Err(error) => Err(error
                .code
                .because(format_args!("{}; {} messages were moved before that", error.reason, moving.moved))),
        }
    }

    /// Lists the queues that would get a message with the `routing_key` and the `headers` of the query. Nothing is published.
    pub(super) async fn show_route(&self, host: &str, exchange: &str) -> Answered {
        let host = self.listable_host(host).await?;
        let routing_key = self.parameter("routing_key").unwrap_or_default();
        names::check_short("a routing key", routing_key)?;
        let mut headers = Table::default();
        if let Some(text) = self.parameter("headers").filter(|text| !text.is_empty()) {
            let given = serde_json::from_str(text);
            headers = table::from_json(
                &given.map_err(|_| Code::PreconditionFailed.because("headers must be a JSON object"))?,
            );
        }
        let route = host.route(exchange, routing_key, &Properties::default(), &headers).await?;
        let queues = BTreeSet::from_iter(route.queues.iter().map(|queue| queue.name()));
        Ok(Answer::Json(json!({ "routed": !queues.is_empty(), "queues": queues })))
    }
}

/// Returns the queues that can get the dead letters of a virtual host's queues.
pub(super) async fn dead_letter_queues(host: &Host) -> Vec<Arc<DeclaredQueue>> {
    let topology = host.amqp.layer.topology();
    let mut queues = super::views::queues(host);
    let mut targets = BTreeSet::new();
    for target in queues.iter().filter_map(|queue| queue.settings.dead_letters.as_ref()) {
        targets.insert((target.destination.clone(), target.routing_key.clone()));
    }
    let mut found = BTreeSet::new();
    let mut seen = targets.clone();
    while let Some((exchange, routing_key)) = targets.pop_first() {
        let Some(exchange) = topology.exchange(&host.namespace, &exchange) else { continue };
        if let Some(key) = routing_key {
            let route = host
                .amqp
                .layer
                .route(&host.namespace, exchange, &key, &Properties::default(), &Table::default())
                .await;
            found.extend(route.queues.iter().map(|queue| queue.name().to_owned()));
        } else {
            // Each dead letter keeps its own routing key, so any binding can apply.
            let mut further = Vec::from_iter(exchange.alternate.clone());
            for record in topology.read(&host.namespace, |known| known.bindings_from(&exchange)) {
                match &record.destination {
                    Destination::Queue(name) => _ = found.insert(name.to_string()),
                    Destination::Exchange(name) => further.push(name.to_string()),
                }
            }
            for name in further {
                if seen.insert((name.clone(), None)) {
                    targets.insert((name, None));
                }
            }
        }
        host.amqp.account_of(&host.namespace).next_turn().await;
    }
    queues.retain(|queue| found.contains(queue.name()));
    queues
}
