//! An AMQP client whose messages are plain numbers, for a scenario that does not use the history.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::BufMut;
use futures::future::join;
use magnetar_proto_amqp::frame::{self, Frame};
use magnetar_proto_amqp::properties::Properties;
use magnetar_proto_amqp::{Method, basic, confirm, queue, tx};

use super::{CHANNEL, Connection};
use crate::clients::{Context, Retry, in_time};
use crate::dice::Dice;
use crate::world::{sleep, within};

/// The queues of one virtual host.
#[derive(Clone, Copy)]
pub(crate) struct Queues<'a> {
    pub(crate) context: &'a Context,
    pub(crate) namespace: &'a str,
    pub(crate) dice: &'a Dice,
}

/// The publishes of a channel with confirms.
#[derive(Default)]
struct Confirms {
    sent: u64,
    /// The messages without an answer, by their delivery tags.
    open: BTreeMap<u64, u8>,
    confirmed: Vec<u8>,
}

impl Confirms {
    fn note(&mut self, answer: Frame) -> Result<(), Retry> {
        let (tag, is_multiple, is_stored) = match answer {
            Frame::Method(_, Method::Basic(basic::AMQPMethod::Ack(ack))) => {
                (ack.delivery_tag, ack.multiple, true)
            }
            Frame::Method(_, Method::Basic(basic::AMQPMethod::Nack(nack))) => {
                (nack.delivery_tag, nack.multiple, false)
            }
            other => return Err(Retry(format!("{other:?}"))),
        };
        let first = if is_multiple { 0 } else { tag };
        let answered = self.open.extract_if(first..=tag, |_, _| true);
        self.confirmed.extend(answered.filter(|_| is_stored).map(|(_, number)| number));
        Ok(())
    }
}

impl Connection {
    /// Publishes a number every millisecond, without waiting for its confirm.
    async fn stream_numbers(
        &mut self,
        queue: &str,
        numbers: Range<u8>,
        confirms: &mut Confirms,
    ) -> Result<(), Retry> {
        for number in numbers {
            self.publish_number(queue, number);
            confirms.sent += 1;
            confirms.open.insert(confirms.sent, number);
            if let Some(answer) = within(Duration::from_millis(1), self.next_frame()).await {
                confirms.note(answer?)?;
            }
        }
        Ok(())
    }

    fn publish_number(&mut self, queue: &str, number: u8) {
        let publish = basic::Publish {
            exchange: "".into(),
            routing_key: queue.into(),
            mandatory: true,
            immediate: false,
        };
        self.publish_body(publish, &[number]);
    }

    pub(super) fn publish_body(&mut self, publish: basic::Publish, body: &[u8]) {
        self.send(Method::Basic(basic::AMQPMethod::Publish(publish)));
        let output = &mut self.socket.output;
        frame::put_header(output, CHANNEL, body.len() as _, &Properties::default().encode());
        frame::put_body_head(output, CHANNEL, body.len());
        output.put_slice(body);
        output.put_u8(frame::END);
    }

    /// Returns the delivery tag and the number of the next message, if there is one.
    async fn get_number(&mut self, queue: &str, no_ack: bool) -> Result<Option<(u64, u8)>, Retry> {
        self.send(Method::Basic(basic::AMQPMethod::Get(basic::Get { queue: queue.into(), no_ack })));
        let Frame::Method(_, Method::Basic(basic::AMQPMethod::GetOk(found))) =
            in_time(self.next_frame()).await?
        else {
            return Ok(None);
        };
        in_time(self.next_frame()).await?;
        let Frame::Body(body) = in_time(self.next_frame()).await? else { panic!("a message has no body") };
        Ok(Some((found.delivery_tag, body[0])))
    }

    pub(super) async fn expect_success(&mut self) -> Result<(), Retry> {
        match in_time(self.next_frame()).await? {
            Frame::Method(_, Method::Basic(basic::AMQPMethod::Ack(_)) | Method::Tx(_)) => Ok(()),
            other => Err(Retry(format!("{other:?}"))),
        }
    }
}

impl Queues<'_> {
    /// Declares a queue with these messages. The cluster must be healthy.
    pub(crate) async fn declare(self, name: &str, numbers: Range<u8>) {
        let declare = async {
            let mut connection = Connection::open_in(self.context, self.namespace).await?;
            let declare = queue::Declare { queue: name.into(), durable: true, ..Default::default() };
            connection.call(Method::Queue(queue::AMQPMethod::Declare(declare))).await?;
            connection.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).await?;
            for number in numbers {
                connection.publish_number(name, number);
                connection.expect_success().await?;
            }
            Ok(())
        };
        declare.await.unwrap_or_else(|Retry(reason)| panic!("a healthy cluster must fill a queue: {reason}"))
    }

    /// Publishes each number once, and starts `fault` after half of them. Returns those that were confirmed.
    pub(crate) async fn publish_during(
        self,
        name: &str,
        numbers: Range<u8>,
        fault: impl Future<Output = ()>,
    ) -> Result<Vec<u8>, Retry> {
        let mut connection = Connection::open_in(self.context, self.namespace).await?;
        connection.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).await?;
        let middle = numbers.start.midpoint(numbers.end);
        let mut confirms = Confirms::default();
        connection.stream_numbers(name, numbers.start..middle, &mut confirms).await?;
        let finish = async {
            connection.stream_numbers(name, middle..numbers.end, &mut confirms).await?;
            while !confirms.open.is_empty() {
                confirms.note(connection.next_frame().await?)?;
            }
            Ok(confirms.confirmed)
        };
        join(finish, fault).await.0
    }

    /// Moves messages from one queue to another until the future is dropped. Without a transaction, a message is
    /// acknowledged after its copy was confirmed.
    pub(crate) async fn move_messages(self, from: &str, to: &str, in_transactions: bool) {
        loop {
            let Err(retry) = self.move_until_failure(from, to, in_transactions).await;
            retry.back_off(self.dice).await;
        }
    }

    async fn move_until_failure(
        self,
        from: &str,
        to: &str,
        in_transactions: bool,
    ) -> Result<std::convert::Infallible, Retry> {
        let mut connection = Connection::open_in(self.context, self.namespace).await?;
        let mode = if in_transactions {
            Method::Tx(tx::AMQPMethod::Select(Default::default()))
        } else {
            Method::Confirm(confirm::AMQPMethod::Select(Default::default()))
        };
        connection.call(mode).await?;
        loop {
            sleep(self.dice.millis(0..=200)).await;
            let Some((delivery_tag, number)) = connection.get_number(from, false).await? else { continue };
            let ack = Method::Basic(basic::AMQPMethod::Ack(basic::Ack { delivery_tag, multiple: false }));
            connection.publish_number(to, number);
            if in_transactions {
                connection.send(ack);
                connection.send(Method::Tx(tx::AMQPMethod::Commit(Default::default())));
                connection.expect_success().await?;
            } else {
                connection.expect_success().await?;
                connection.send(ack);
            }
        }
    }

    /// Takes the first message of a queue.
    pub(crate) async fn take(self, name: &str) -> Result<Option<u8>, Retry> {
        let mut connection = Connection::open_in(self.context, self.namespace).await?;
        Ok(connection.get_number(name, true).await?.map(|(_, number)| number))
    }

    /// Takes all messages of the queues. The cluster must be healthy.
    pub(crate) async fn drain(self, names: &[&str]) -> Vec<u8> {
        let drain = async {
            let mut connection = Connection::open_in(self.context, self.namespace).await?;
            let mut numbers = Vec::new();
            // A restored topic first ends the transactions that it was captured with.
            for _ in 0..3 {
                for name in names {
                    while let Some((_, number)) = connection.get_number(name, true).await? {
                        numbers.push(number);
                    }
                }
                sleep(self.dice.millis(5_000..=5_000)).await;
            }
            Ok(numbers)
        };
        drain
            .await
            .unwrap_or_else(|Retry(reason)| panic!("a healthy cluster must empty its queues: {reason}"))
    }
}
