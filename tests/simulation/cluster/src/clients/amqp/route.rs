//! Sends numbered messages through a fanout exchange and a queue of the same name.

use std::convert::Infallible;

use magnetar_proto_amqp::frame::Frame;
use magnetar_proto_amqp::{Method, basic, confirm, exchange, queue};

use super::Connection;
use crate::clients::route::{Received, Route};
use crate::clients::{Context, Retry};

pub(crate) struct AmqpRoute<'a> {
    pub(crate) context: &'a Context,
    pub(crate) namespace: &'a str,
    pub(crate) name: String,
}

pub(crate) struct Publisher(Connection);

impl AmqpRoute<'_> {
    /// Declares the exchange and the queue, without a binding.
    pub(crate) async fn declare(&self) {
        let name = || self.name.as_str().into();
        let exchange = exchange::Declare {
            exchange: name(),
            kind: "fanout".into(),
            durable: true,
            ..Default::default()
        };
        self.demand(Method::Exchange(exchange::AMQPMethod::Declare(exchange))).await;
        let queue = queue::Declare { queue: name(), durable: true, ..Default::default() };
        self.demand(Method::Queue(queue::AMQPMethod::Declare(queue))).await;
    }

    pub(crate) async fn bind(&self) {
        let name = || self.name.as_str().into();
        let bind = queue::Bind { queue: name(), exchange: name(), ..Default::default() };
        self.demand(Method::Queue(queue::AMQPMethod::Bind(bind))).await;
    }

    /// Repeats a method until a broker confirms it.
    async fn demand(&self, method: Method) {
        let attempt =
            || async { Connection::open_in(self.context, self.namespace).await?.call(method.clone()).await };
        while let Err(retry) = attempt().await {
            retry.back_off(&self.context.cluster.world.dice).await;
        }
    }
}

impl Route for AmqpRoute<'_> {
    type Producer = Publisher;

    async fn connect(&self) -> Result<Publisher, Retry> {
        let mut connection = Connection::open_in(self.context, self.namespace).await?;
        connection.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).await?;
        Ok(Publisher(connection))
    }

    async fn send(&self, Publisher(connection): &mut Publisher, number: u64) -> Result<(), Retry> {
        let exchange = self.name.as_str().into();
        let publish = basic::Publish { exchange, routing_key: "".into(), mandatory: false, immediate: false };
        connection.publish_body(publish, number.to_string().as_bytes());
        connection.expect_success().await
    }

    async fn consume(&self, received: &Received) -> Result<Infallible, Retry> {
        let mut connection = Connection::open_in(self.context, self.namespace).await?;
        let consume = basic::Consume { queue: self.name.as_str().into(), ..Default::default() };
        connection.call(Method::Basic(basic::AMQPMethod::Consume(consume))).await?;
        let mut delivery_tag = 0;
        loop {
            match connection.next_frame().await? {
                Frame::Method(_, Method::Basic(basic::AMQPMethod::Deliver(deliver))) => {
                    delivery_tag = deliver.delivery_tag;
                }
                Frame::Method(_, other) => return Err(Retry(format!("{other:?}"))),
                Frame::Body(body) => {
                    let number = String::from_utf8_lossy(&body).parse()?;
                    received.send_modify(|numbers| _ = numbers.insert(number));
                    let ack = basic::Ack { delivery_tag, multiple: false };
                    connection.send(Method::Basic(basic::AMQPMethod::Ack(ack)));
                }
                _ => {}
            }
        }
    }
}
