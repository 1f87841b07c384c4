//! Defines the commands of `admin queues` and `admin exchanges`, which call RabbitMQ's management API.

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

use crate::admin::verb::{Arg, Values, Verb, delete, get, option, positional, post, put};

const HOST: Arg = option("vhost", None, "Virtual host: NAME or TENANT/NAMESPACE [default: /]");
const QUEUE: Arg = positional("queue", "Name of the queue");
const EXCHANGE: Arg = positional("exchange", "Name of the exchange; the default exchange is amq.default");
const QUEUE_TYPE: Arg = option("type", None, "Type: classic, quorum or stream [default: classic]");
const EXCHANGE_TYPE: Arg =
    option("type", None, "Type, such as direct, topic, fanout or headers [default: direct]");
const ARGUMENTS: Arg = option("arguments", None, "Arguments as a JSON object");
const KEY: Arg = option("routing-key", Some('k'), "Routing key [default: the empty one]");
const BINDING: Arg = positional("binding", "The binding's properties_key, as `queues bindings` shows it");
const DESTINATION: Arg = option("to", None, "Queue that gets the messages").required();
const COUNT: Arg = option("count", Some('n'), "Maximum number of messages [default: all that are ready]");
const PAYLOAD: Arg = option("message", Some('m'), "Text of the message").required();
const PROPERTIES: Arg =
    option("properties", None, "AMQP properties as a JSON object, with the headers in headers");
const HEADERS: Arg = option("headers", None, "Headers as a JSON object");

const QUEUE_PATH: &str = "/api/queues/{vhost:or-default}/{queue:amqp}";
const EXCHANGE_PATH: &str = "/api/exchanges/{vhost:or-default}/{exchange:amqp}";

fn object(values: &Values, argument: Arg) -> Result<Map<String, Value>> {
    let text = values.find(argument.name).unwrap_or("{}");
    serde_json::from_str(text).with_context(|| format!("--{} must be a JSON object", argument.name))
}

fn routing_key(values: &Values) -> &str {
    values.find(KEY.name).unwrap_or_default()
}

fn declaration(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({ "type": values.find("type"), "arguments": object(values, ARGUMENTS)? })))
}

fn binding(values: &Values) -> Result<Option<Value>> {
    Ok(Some(json!({ "routing_key": routing_key(values), "arguments": object(values, ARGUMENTS)? })))
}

fn destination(values: &Values) -> Result<Option<Value>> {
    let count = values.find(COUNT.name).map(|_| values.count(COUNT.name)).transpose()?;
    Ok(Some(json!({ "destination": values.get(DESTINATION.name)?, "count": count })))
}

fn message(values: &Values) -> Result<Option<Value>> {
    let payload = values.get(PAYLOAD.name)?;
    Ok(Some(
        json!({ "routing_key": routing_key(values), "payload": payload, "properties": object(values, PROPERTIES)? }),
    ))
}

pub(super) const QUEUE_VERBS: &[Verb] = &[
    get("list", "/api/queues/{vhost:or-default}", &[HOST], "list the queues of a virtual host"),
    get("get", QUEUE_PATH, &[QUEUE, HOST], "show a queue's arguments, messages and consumers"),
    put("declare", QUEUE_PATH, &[QUEUE, QUEUE_TYPE, ARGUMENTS, HOST], "declare a durable queue")
        .body(declaration),
    get(
        "bindings",
        "/api/queues/{vhost:or-default}/{queue:amqp}/bindings",
        &[QUEUE, HOST],
        "list a queue's bindings",
    ),
    post(
        "bind",
        "/api/bindings/{vhost:or-default}/e/{exchange:amqp}/q/{queue:amqp}",
        &[QUEUE, EXCHANGE, KEY, ARGUMENTS, HOST],
        "bind a queue to an exchange",
    )
    .body(binding),
    delete(
        "unbind",
        "/api/bindings/{vhost:or-default}/e/{exchange:amqp}/q/{queue:amqp}/{binding:amqp}",
        &[QUEUE, EXCHANGE, BINDING, HOST],
        "remove a binding",
    ),
    post(
        "move",
        "/api/queues/{vhost:or-default}/{queue:amqp}/move",
        &[QUEUE, DESTINATION, COUNT, HOST],
        "move ready messages to another queue for up to 20 s, and show how many are left",
    )
    .body(destination),
    delete(
        "purge",
        "/api/queues/{vhost:or-default}/{queue:amqp}/contents",
        &[QUEUE, HOST],
        "delete a queue's ready messages",
    ),
    delete("delete", QUEUE_PATH, &[QUEUE, HOST], "delete a queue with its messages"),
];

pub(super) const EXCHANGE_VERBS: &[Verb] = &[
    get("list", "/api/exchanges/{vhost:or-default}", &[HOST], "list the exchanges of a virtual host"),
    put("declare", EXCHANGE_PATH, &[EXCHANGE, EXCHANGE_TYPE, ARGUMENTS, HOST], "declare a durable exchange")
        .body(declaration),
    post(
        "publish",
        "/api/exchanges/{vhost:or-default}/{exchange:amqp}/publish",
        &[EXCHANGE, KEY, PAYLOAD, PROPERTIES, HOST],
        "publish a message, and show whether a queue got it",
    )
    .body(message),
    get(
        "route",
        "/api/exchanges/{vhost:or-default}/{exchange:amqp}/route",
        &[EXCHANGE, KEY, HEADERS, HOST],
        "list the queues that would get a message, without publishing one",
    )
    .query(&[(KEY.name, "routing_key"), (HEADERS.name, "headers")]),
    delete("delete", EXCHANGE_PATH, &[EXCHANGE, HOST], "delete an exchange with its bindings"),
];
