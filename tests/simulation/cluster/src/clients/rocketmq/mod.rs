//! A connection of a RocketMQ client, with the remoting protocol. Its access key names the topic's namespace.

pub(crate) mod consumer;
pub(crate) mod producer;
pub(crate) mod route;

use magnetar_proto_rocketmq::codes::response;
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::Message;
use magnetar_proto_rocketmq::properties::KEYS;
use magnetar_proto_rocketmq::signature::ACCESS_KEY;

use super::{Context, Retry, Socket, in_time};
use crate::cluster::ROCKETMQ_PORT;
use crate::content::{Content, LABEL};
use crate::plan::TopicId;

const TOPIC: &str = "orders";

struct Connection {
    socket: Socket,
    namespace: String,
    topic: String,
    queue: u32,
    /// The broker's own requests that have arrived.
    requests: Vec<Command>,
}

impl Connection {
    /// Connects to any broker, for requests about one queue.
    async fn open(context: &Context, topic: TopicId, queue: u32) -> Result<Self, Retry> {
        Self::open_in(context, &context.plan.topics[topic].namespace, TOPIC, queue).await
    }

    async fn open_in(context: &Context, namespace: &str, topic: &str, queue: u32) -> Result<Self, Retry> {
        let socket = Socket::connect(context, &context.any_broker(ROCKETMQ_PORT)).await?;
        Ok(Self { socket, namespace: namespace.into(), topic: topic.into(), queue, requests: Vec::new() })
    }

    /// Returns the response, and fails if that is an error.
    async fn call(&mut self, request: Command) -> Result<Command, Retry> {
        let request =
            request.with(ACCESS_KEY, &self.namespace).with("topic", &self.topic).with("queueId", self.queue);
        request.put_head(&mut self.socket.output);
        self.socket.output.extend_from_slice(&request.body);
        let response = in_time(self.next_response()).await?;
        match response.code {
            response::SUCCESS
            | response::NOTHING_NEW
            | response::PULL_AGAIN
            | response::OFFSET_MOVED
            | response::POLLING_TIMEOUT => Ok(response),
            code => Err(Retry(format!("request {} failed with {code}: {:?}", request.code, response.remark))),
        }
    }

    async fn next_response(&mut self) -> Result<Command, Retry> {
        loop {
            match Command::split(&mut self.socket.input).expect("the broker sends valid frames") {
                None => self.socket.exchange().await?,
                Some(command) if command.is_response() => return Ok(command),
                Some(request) => self.requests.push(request),
            }
        }
    }
}

fn number(response: &Command, field: &str) -> u64 {
    response
        .field(field)
        .and_then(|text| text.parse().ok())
        .unwrap_or_else(|| panic!("{response:?} has no {field}"))
}

/// Returns the message of the history that a stored message is, if any producer could have sent it.
fn identify(stored: &Message) -> Option<magnetar_test_history::Message> {
    Content::parse(
        stored.properties.get(KEYS).unwrap_or_default(),
        stored.properties.get(LABEL)?,
        &stored.body,
    )
}
