//! AMQP publishers, with confirms or with transactions.

use std::collections::BTreeMap;

use bytes::BufMut;
use magnetar_proto_amqp::frame::{self, Frame};
use magnetar_proto_amqp::properties::{Properties, Property};
use magnetar_proto_amqp::{Method, Table, basic, confirm, table, tx};
use magnetar_test_history::{Event, Transaction};

use super::{CHANNEL, Connection, FIRST_EXCHANGE, QUEUE};
use crate::clients::application::{Application, Turn};
use crate::clients::transactions::{Ending, dawdle};
use crate::clients::{Context, Retry, in_time};
use crate::content::{Content, LABEL};
use crate::dice::Dice;
use crate::plan::{ProducerClient, ProducerPlan, StepId, TransactorPlan};
use crate::world::within;

impl Connection {
    /// Publishes a mandatory message, so that the broker returns it if its queue is missing.
    fn publish(&mut self, plan: &ProducerPlan, content: &Content) {
        let uses_exchanges = matches!(plan.client, ProducerClient::Amqp { uses_exchanges: true });
        let exchange = if uses_exchanges { FIRST_EXCHANGE } else { "" }.into();
        let publish =
            basic::Publish { exchange, routing_key: QUEUE.into(), mandatory: true, immediate: false };
        self.send(Method::Basic(basic::AMQPMethod::Publish(publish)));
        let mut headers = Table::default();
        headers.insert(LABEL.into(), table::text(&content.label()));
        let mut properties = Properties::default();
        properties.set_number(Property::Priority, content.label().bytes().map(u64::from).sum::<u64>() % 4);
        properties.set_headers(&headers).expect("the label is a valid header");
        let body = content.value();
        let output = &mut self.socket.output;
        frame::put_header(output, CHANNEL, body.len(), &properties.encode());
        frame::put_body_head(output, CHANNEL, body.len());
        output.put_slice(&body);
        output.put_u8(frame::END);
    }

    /// Returns the next method, and fails if that returns a message.
    async fn next_reply(&mut self) -> Result<Method, Retry> {
        match in_time(self.next_frame()).await? {
            Frame::Method(_, Method::Basic(basic::AMQPMethod::Return(returned))) => {
                Err(Retry(format!("{returned:?}")))
            }
            Frame::Method(_, method) => Ok(method),
            _ => panic!("the broker sent content to a publisher"),
        }
    }
}

/// AMQP's messages have no key.
fn burst(application: &mut Application<'_>) -> Vec<Content> {
    Vec::from_iter(application.burst().iter().map(|_| application.create("", false, None)))
}

/// Returns when all of the publisher's messages are confirmed.
pub(crate) async fn publish(context: &Context, dice: &Dice, step: StepId, plan: &ProducerPlan) {
    let application = Application::new(context, dice, step, plan);
    let mut publisher = Publisher { context, plan, application, unconfirmed: BTreeMap::new() };
    while let Err(retry) = publisher.run().await {
        publisher.application.back_off(retry).await;
    }
}

struct Publisher<'a> {
    context: &'a Context,
    plan: &'a ProducerPlan,
    application: Application<'a>,
    /// The messages by their number on the current channel.
    unconfirmed: BTreeMap<u64, Content>,
}

impl Publisher<'_> {
    async fn run(&mut self) -> Result<(), Retry> {
        let mut connection = Connection::open(self.context, self.plan.topic).await?;
        connection.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).await?;
        let mut due = Vec::from_iter(std::mem::take(&mut self.unconfirmed).into_values());
        let mut numbers = 1..;
        loop {
            for (content, number) in due.drain(..).zip(&mut numbers) {
                connection.publish(self.plan, &content);
                self.unconfirmed.insert(number, content);
            }
            let is_idle = self.unconfirmed.is_empty() && !self.application.expects_mishap();
            if is_idle && self.application.is_finished() && !self.application.next_round().await {
                return Ok(());
            }
            tokio::select! {
                biased;
                turn = self.application.next_turn() => match turn {
                    Turn::Burst => due = burst(&mut self.application),
                    Turn::Mishap => return Err(Retry("the connection was lost".into())),
                },
                reply = connection.next_reply(), if !self.unconfirmed.is_empty() => self.confirm(reply?)?,
            }
        }
    }

    fn confirm(&mut self, reply: Method) -> Result<(), Retry> {
        let Method::Basic(basic::AMQPMethod::Ack(ack)) = reply else {
            return Err(Retry(format!("{reply:?}")));
        };
        assert!(self.unconfirmed.contains_key(&ack.delivery_tag), "{ack:?} confirms no open message");
        let first = if ack.multiple { 0 } else { ack.delivery_tag };
        for number in
            Vec::from_iter(self.unconfirmed.range(first..=ack.delivery_tag).map(|(number, _)| *number))
        {
            let message = self.unconfirmed.remove(&number).expect("the number was just found").message;
            self.context.history.record(Event::Stored { message, partition: 0, position: None });
        }
        Ok(())
    }
}

/// Returns when all messages are sent, and a transaction has committed on the healed cluster.
pub(crate) async fn transact(context: &Context, dice: &Dice, step: StepId, plan: &TransactorPlan) {
    let (id, producer) = plan.producers_of(step).next().expect("the client has one producer");
    let mut application = Application::new(context, dice, id, producer);
    let mut kept = None;
    let mut is_committed = false;
    while !is_committed || !application.is_finished() || application.next_round().await {
        let attempt = async {
            let mut connection = match kept.take() {
                Some(connection) => connection,
                None => open_with_transactions(context, producer).await?,
            };
            let transaction = context.history.new_transaction();
            application.transaction = Some(transaction);
            let contents = burst(&mut application);
            for content in &contents {
                connection.publish(producer, content);
            }
            // The publishes leave while the client waits.
            tokio::select! {
                biased;
                () = dawdle(context, dice) => {}
                frame = connection.next_frame() => return Err(Retry(format!("{:?}", frame?))),
            }
            let ending = plan.transactions.ending(context, dice);
            end(context, dice, &mut connection, (transaction, ending), application.take_mishap()).await?;
            if ending == Ending::Commit {
                for Content { message, .. } in contents {
                    context.history.record(Event::Stored { message, partition: 0, position: None });
                }
            }
            kept = Some(connection);
            Ok(ending == Ending::Commit)
        };
        is_committed = match attempt.await {
            Ok(is_committed) => is_committed,
            Err(retry) => {
                application.back_off(retry).await;
                false
            }
        };
    }
}

async fn open_with_transactions(context: &Context, plan: &ProducerPlan) -> Result<Connection, Retry> {
    let mut connection = Connection::open(context, plan.topic).await?;
    connection.call(Method::Tx(tx::AMQPMethod::Select(Default::default()))).await?;
    Ok(connection)
}

async fn end(
    context: &Context,
    dice: &Dice,
    connection: &mut Connection,
    (transaction, ending): (Transaction, Ending),
    has_mishap: bool,
) -> Result<(), Retry> {
    let method = match ending {
        Ending::Abandon => return Err(Retry("the client abandons its transaction".into())),
        Ending::Abort => tx::AMQPMethod::Rollback(Default::default()),
        Ending::Commit => {
            context.history.record(Event::Committing { transaction });
            tx::AMQPMethod::Commit(Default::default())
        }
    };
    connection.send(Method::Tx(method));
    if has_mishap {
        within(dice.latency(context.plan.cluster.latency * 20), connection.next_frame()).await;
        return Err(Retry("the connection was lost".into()));
    }
    connection.next_reply().await?;
    context.history.record(Event::Ended { transaction, is_committed: ending == Ending::Commit });
    Ok(())
}
