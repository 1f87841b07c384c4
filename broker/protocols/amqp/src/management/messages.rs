//! Publishes and gets single messages over HTTP.

use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use magnetar_broker_queue::forms::amqp::Message;
use magnetar_broker_queue::host::{may_consume, may_produce};
use magnetar_broker_queue::{
    Attempt, Delivery, LinkEvent, Links, Outcome, REQUEST_TIMEOUT, Reply, Request, Settlement,
};
use magnetar_proto_amqp::properties::{Kind, NAMED, Properties, Property};
use magnetar_proto_amqp::table;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{Answer, Answered, Call};
use crate::exception::{Code, Exception};
use crate::publication::View;

/// The size after which a get takes no further message.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

#[derive(Deserialize)]
struct Publish {
    #[serde(default)]
    properties: Value,
    routing_key: String,
    payload: String,
    #[serde(default)]
    payload_encoding: String,
}

#[derive(Deserialize)]
struct Get {
    /// RabbitMQ's command-line tool sends a string.
    count: Value,
    ackmode: String,
    #[serde(default)]
    encoding: String,
    /// Maximum number of bytes of each payload in the answer.
    #[serde(default)]
    truncate: Value,
}

fn invalid(reason: impl std::fmt::Display) -> Exception {
    Code::PreconditionFailed.because(reason)
}

fn whole_number(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

fn properties_from_json(given: &Value) -> Result<Properties, Exception> {
    let mut properties = Properties::default();
    for (property, name) in NAMED {
        let Some(value) = given.get(name) else { continue };
        let wrong = || invalid(format_args!("property {name} has the wrong type"));
        match property.kind() {
            Kind::ShortString => {
                properties.set_string(property, value.as_str().ok_or_else(wrong)?).map_err(invalid)?
            }
            Kind::Number(_) => properties.set_number(property, whole_number(value).ok_or_else(wrong)?),
            Kind::Table => properties
                .set_headers(&table::from_json(value.as_object().ok_or_else(wrong)?))
                .map_err(invalid)?,
        }
    }
    Ok(properties)
}

fn properties_to_json(properties: &Properties) -> Map<String, Value> {
    let value = |property: Property| match property.kind() {
        Kind::ShortString => properties.string(property).map(|text| String::from_utf8_lossy(text).into()),
        Kind::Number(_) => properties.number(property).map(Value::from),
        Kind::Table => properties
            .headers()
            .ok()
            .map(|headers| table::to_json(&headers))
            .filter(|headers| !headers.is_empty())
            .map(Value::from),
    };
    NAMED.into_iter().filter_map(|(property, name)| Some((name.to_owned(), value(property)?))).collect()
}

fn describe(delivery: &Delivery, left: u64, get: &Get) -> Value {
    let message = Message::from(delivery.message.as_ref().clone());
    let bytes_max = whole_number(&get.truncate).and_then(|bytes| usize::try_from(bytes).ok());
    let shown = bytes_max.and_then(|bytes| message.body.get(..bytes)).unwrap_or(&message.body);
    let (payload, encoding) = match std::str::from_utf8(shown) {
        Ok(text) if get.encoding != "base64" => (text.to_owned(), "string"),
        _ => (BASE64_STANDARD.encode(shown), "base64"),
    };
    json!({
        "payload_bytes": message.body.len(), "redelivered": delivery.is_redelivered, "exchange": message.exchange,
        "routing_key": message.routing_key, "message_count": left, "properties": properties_to_json(&message.decoded_properties()),
        "payload": payload, "payload_encoding": encoding,
    })
}

impl Call {
    pub(super) async fn publish(&self, host: &str, exchange: &str) -> Answered {
        let host = self.host(host).await?;
        let (publisher, permission) = host.publishing_to(exchange).await?;
        host.check(permission).await?;
        let Publish { properties, routing_key, payload, payload_encoding } = self.json()?;
        let body = match payload_encoding.as_str() {
            "base64" => BASE64_STANDARD.decode(payload).map_err(invalid)?,
            "string" | "" => payload.into_bytes(),
            _ => return Err(invalid("payload_encoding must be string or base64")),
        };
        host.check_body_size(body.len() as u64)?;
        let properties = properties_from_json(&properties)?.encode();
        let message = Message { exchange: exchange.into(), routing_key, properties, body: body.into() };
        let mut links = Links::new(&self.amqp.layer);
        let publication = host.prepare(message, links.next_serial(), "guest", None, View::Current).await?;
        for queue in &publication.queues {
            host.check(may_produce(queue, publisher)).await?;
        }
        for queue in &publication.queues {
            links.publish_once(queue, publication.entry.clone(), Attempt::First, ());
        }
        let stored = async {
            for _ in &publication.queues {
                match next_outcome(&mut links).await {
                    Outcome::Stored => {}
                    Outcome::Dropped | Outcome::QueueEnded => {
                        return Err(invalid("a queue has refused the message; check its length limit"));
                    }
                    Outcome::Failed(error) => return Err(error.into()),
                }
            }
            Ok(())
        };
        let timed_out = || {
            Code::InternalError.because("a queue did not confirm the message in time, and may still store it")
        };
        self.amqp.within(REQUEST_TIMEOUT, stored).await.ok_or_else(timed_out)??;
        let is_routed = publication.is_routed();
        if publication.is_reply {
            self.amqp.send_reply(&host.namespace, Arc::new(publication.message));
        }
        Ok(Answer::Json(json!({ "routed": is_routed })))
    }

    pub(super) async fn get_messages(&self, host: &str, name: &str) -> Answered {
        let host = self.host(host).await?;
        let queue = host.queue(name).await?;
        host.check(may_consume(&queue)).await?;
        let get: Get = self.json()?;
        let how = match &*get.ackmode {
            "ack_requeue_true" | "reject_requeue_true" => Settlement::Requeue,
            "ack_requeue_false" => Settlement::Acknowledge,
            "reject_requeue_false" => Settlement::Reject,
            _ => {
                return Err(invalid(
                    "ackmode must be ack_requeue_true, ack_requeue_false, reject_requeue_true or reject_requeue_false",
                ));
            }
        };
        let count = whole_number(&get.count).ok_or_else(|| invalid("count must be a whole number"))?;
        let mut links = Links::new(&self.amqp.layer);
        let mut listing = self.listing(std::slice::from_ref(&host), "[");
        let mut taken = Vec::new();
        let mut bytes = 0;
        while (taken.len() as u64) < count
            && bytes < RESPONSE_BYTES_MAX
            && let (link, Reply::Message { delivery: Some(delivery), left }) =
                links.ask(&queue, Request::Get).await?
        {
            bytes += delivery.message.cost();
            // After a failure, the messages return to the queue when the links are dropped.
            listing.push(&describe(&delivery, left, &get)).await?;
            taken.push((link, delivery.id));
            if listing.is_scarce() {
                break;
            }
        }
        for (link, id) in taken {
            links.settle(link, id, how);
        }
        links.flush();
        listing.write("]");
        Ok(Answer::Listed(listing))
    }
}

async fn next_outcome(links: &mut Links<()>) -> Outcome {
    loop {
        if let LinkEvent::Published((), outcome) = links.next().await {
            return outcome;
        }
    }
}
