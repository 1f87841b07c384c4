//! An AMQP client with any arguments for its queue and its consumers, whose messages are numbers with a key.

use bytes::BufMut;
use magnetar_proto_amqp::frame::{self, Frame};
use magnetar_proto_amqp::properties::Properties;
use magnetar_proto_amqp::{Method, Table, basic, confirm, queue, table};
use serde_json::{Value, json};

use super::{CHANNEL, Connection};
use crate::clients::route::repeat;
use crate::clients::{Context, Retry, in_time};
use crate::dice::Dice;

/// The header with a message's key. A selector needs a name without a hyphen, so the key is sent in both.
const KEY_HEADER: &str = "x-key";
pub(crate) const SELECTED_HEADER: &str = "kind";

#[derive(Clone, Copy)]
pub(crate) struct Queue<'a> {
    pub(crate) context: &'a Context,
    pub(crate) dice: &'a Dice,
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
}

/// A publisher that waits for the confirm of each message.
pub(crate) struct Publisher<'a> {
    queue: Queue<'a>,
    exchange: &'a str,
    connection: Option<Connection>,
}

pub(crate) struct Consumer(Connection);

pub(crate) struct Delivered {
    pub(crate) number: u64,
    pub(crate) body_bytes: usize,
    tag: u64,
}

fn table_of(arguments: &Value) -> Table {
    table::from_json(arguments.as_object().expect("arguments are an object"))
}

/// Returns a body of `size` bytes, or at least eight, every part of which depends on the number.
fn body_of(number: u64, size: usize) -> Vec<u8> {
    number.to_be_bytes().into_iter().cycle().take(size.max(8)).collect()
}

impl<'a> Queue<'a> {
    async fn open(self) -> Result<Connection, Retry> {
        Connection::open_in(self.context, self.namespace).await
    }

    async fn demand(self, method: queue::AMQPMethod) {
        repeat(self.dice, || async { self.open().await?.call(Method::Queue(method.clone())).await }).await;
    }

    pub(crate) async fn declare(self, durable: bool, arguments: &Value) {
        let declare = queue::Declare {
            queue: self.name.into(),
            durable,
            arguments: table_of(arguments),
            ..Default::default()
        };
        self.demand(queue::AMQPMethod::Declare(declare)).await;
    }

    pub(crate) async fn bind(self, exchange: &str) {
        let bind = queue::Bind { queue: self.name.into(), exchange: exchange.into(), ..Default::default() };
        self.demand(queue::AMQPMethod::Bind(bind)).await;
    }

    pub(crate) fn publisher(self, exchange: &'a str) -> Publisher<'a> {
        Publisher { queue: self, exchange, connection: None }
    }

    pub(crate) async fn try_consume(self, prefetch_count: u16, arguments: &Value) -> Result<Consumer, Retry> {
        let mut connection = self.open().await?;
        connection
            .call(Method::Basic(basic::AMQPMethod::Qos(basic::Qos { prefetch_count, global: false })))
            .await?;
        let consume =
            basic::Consume { queue: self.name.into(), arguments: table_of(arguments), ..Default::default() };
        connection.call(Method::Basic(basic::AMQPMethod::Consume(consume))).await?;
        Ok(Consumer(connection))
    }

    pub(crate) async fn consume(self, prefetch_count: u16, arguments: &Value) -> Consumer {
        repeat(self.dice, || self.try_consume(prefetch_count, arguments)).await
    }
}

impl Publisher<'_> {
    /// Repeats a message until it is confirmed.
    pub(crate) async fn send(&mut self, number: u64, key: &str, size: usize) {
        while let Err(retry) = self.attempt(number, key, size).await {
            retry.back_off(self.queue.dice).await;
        }
    }

    pub(crate) async fn attempt(&mut self, number: u64, key: &str, size: usize) -> Result<(), Retry> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let mut connection = self.queue.open().await?;
                connection.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).await?;
                connection
            }
        };
        let routing_key = self.queue.name.into();
        let publish =
            basic::Publish { exchange: self.exchange.into(), routing_key, mandatory: true, immediate: false };
        connection.send(Method::Basic(basic::AMQPMethod::Publish(publish)));
        let mut properties = Properties::default();
        let headers = table_of(&json!({ KEY_HEADER: key, SELECTED_HEADER: key }));
        properties.set_headers(&headers).expect("the headers are valid");
        let body = body_of(number, size);
        let output = &mut connection.socket.output;
        frame::put_header(output, CHANNEL, body.len(), &properties.encode());
        for part in body.chunks(100_000) {
            frame::put_body_head(output, CHANNEL, part.len());
            output.put_slice(part);
            output.put_u8(frame::END);
        }
        connection.expect_success().await?;
        self.connection = Some(connection);
        Ok(())
    }
}

impl Consumer {
    /// Returns the next delivery, or `None` if the broker has cancelled the consumer.
    pub(crate) async fn next(&mut self) -> Result<Option<Delivered>, Retry> {
        let tag = match self.0.next_frame().await? {
            Frame::Method(_, Method::Basic(basic::AMQPMethod::Deliver(deliver))) => deliver.delivery_tag,
            Frame::Method(_, Method::Basic(basic::AMQPMethod::Cancel(_))) => return Ok(None),
            other => panic!("a consumer received {other:?}"),
        };
        let Frame::Header { body_bytes, .. } = in_time(self.0.next_frame()).await? else {
            panic!("a delivery has no header")
        };
        let mut body = Vec::new();
        while (body.len() as u64) < body_bytes {
            let Frame::Body(part) = in_time(self.0.next_frame()).await? else {
                panic!("a body is too short")
            };
            body.extend(part);
        }
        let number = u64::from_be_bytes(*body.first_chunk().expect("a body begins with its number"));
        assert!(body == body_of(number, body.len()), "message {number} must arrive as it was sent");
        Ok(Some(Delivered { number, body_bytes: body.len(), tag }))
    }

    /// Returns the next delivery of a consumer that nothing disturbs.
    pub(crate) async fn expect(&mut self, what: &str) -> Delivered {
        match in_time(self.next()).await {
            Ok(Some(delivered)) => delivered,
            Ok(None) => panic!("{what} must arrive, but its consumer was cancelled"),
            Err(Retry(reason)) => panic!("{what} must arrive, but {reason}"),
        }
    }

    /// The method leaves with the next call that waits for a delivery.
    pub(crate) fn acknowledge(&mut self, delivered: &Delivered) {
        self.0.send(Method::Basic(basic::AMQPMethod::Ack(basic::Ack {
            delivery_tag: delivered.tag,
            multiple: false,
        })));
    }

    pub(crate) fn requeue(&mut self, delivered: &Delivered) {
        self.0.send(Method::Basic(basic::AMQPMethod::Reject(basic::Reject {
            delivery_tag: delivered.tag,
            requeue: true,
        })));
    }
}
