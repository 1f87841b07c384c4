//! The consumers of an AMQP queue, and the consumer of its dead letters.

use std::convert::Infallible;

use futures::future::join_all;
use magnetar_proto_amqp::frame::Frame;
use magnetar_proto_amqp::properties::Properties;
use magnetar_proto_amqp::{Method, basic, table, tx};
use magnetar_test_history::{Event, Message, Position, Rule, Session};

use super::{Connection, DEAD_LETTERS, QUEUE};
use crate::clients::{Context, REQUEST_TIMEOUT, Retry, in_time};
use crate::content::{Content, LABEL};
use crate::dice::Dice;
use crate::plan::{QueuePlan, StepId};
use crate::world::{sleep, within};

/// The header in which the broker passes on the key of another protocol's message.
const KEY_HEADER: &str = "x-key";

/// This function never returns.
pub(crate) async fn consume(context: &Context, dice: &Dice, step: StepId, plan: &QueuePlan) {
    let run = |queue| async move {
        loop {
            sleep(dice.millis(0..=1_000)).await;
            let session = context.history.session(step, 0);
            let Err(retry) = Consumer { context, dice, step, plan }.run(queue, session).await;
            context.history.record(Event::Left { session });
            retry.back_off(dice).await;
        }
    };
    join_all(Vec::from_iter((0..plan.consumers).map(|_| QUEUE).chain([DEAD_LETTERS]).map(run))).await;
}

struct Consumer<'a> {
    context: &'a Context,
    dice: &'a Dice,
    step: StepId,
    plan: &'a QueuePlan,
}

impl Consumer<'_> {
    async fn run(&self, queue: &str, session: Session) -> Result<Infallible, Retry> {
        let Self { context, dice, step, plan } = *self;
        let mut connection = Connection::open(context, plan.topic).await?;
        if plan.uses_transactions {
            connection.call(Method::Tx(tx::AMQPMethod::Select(Default::default()))).await?;
        }
        connection
            .call(Method::Basic(basic::AMQPMethod::Qos(basic::Qos {
                prefetch_count: plan.prefetch,
                global: false,
            })))
            .await?;
        let consume = basic::Consume { queue: queue.into(), ..Default::default() };
        connection.call(Method::Basic(basic::AMQPMethod::Consume(consume))).await?;
        loop {
            let (basic::Deliver { delivery_tag, redelivered, .. }, message) =
                self.next_delivery(&mut connection).await?;
            let Some(message) = message else {
                connection.send(Method::Basic(basic::AMQPMethod::Ack(basic::Ack {
                    delivery_tag,
                    multiple: false,
                })));
                self.commit(&mut connection);
                continue;
            };
            if redelivered && queue == QUEUE {
                context.history.record(Event::MarkedAsRepeated { session, message });
            }
            context.history.record(if queue == DEAD_LETTERS {
                Event::DeadLettered { subscription: step, message }
            } else {
                Event::Delivered { session, message, position: Position::Unknown, entry_key: String::new() }
            });
            let hesitates = queue == QUEUE && context.is_turbulent() && dice.percent(plan.hesitation_percent);
            let answer = match if hesitates { dice.index(10) } else { usize::MAX } {
                0 => return Err(Retry("the consumer restarts".into())),
                choice @ 1..8 => {
                    if choice < 5 {
                        context.history.give_back(session, message);
                    }
                    basic::AMQPMethod::Reject(basic::Reject { delivery_tag, requeue: choice < 5 })
                }
                _ => {
                    if hesitates {
                        sleep(dice.millis(0..=3_000)).await;
                    }
                    if queue == QUEUE {
                        context.history.record(Event::Acked { session, message });
                    }
                    basic::AMQPMethod::Ack(basic::Ack { delivery_tag, multiple: false })
                }
            };
            connection.send(Method::Basic(answer));
            self.commit(&mut connection);
        }
    }

    fn commit(&self, connection: &mut Connection) {
        if self.plan.uses_transactions {
            connection.send(Method::Tx(tx::AMQPMethod::Commit(Default::default())));
        }
    }

    /// Returns the next delivery and its message, or no message if the delivery is not a whole one.
    async fn next_delivery(
        &self,
        connection: &mut Connection,
    ) -> Result<(basic::Deliver, Option<Message>), Retry> {
        let deliver = loop {
            match self.next_frame_while_idle(connection).await? {
                Frame::Method(_, Method::Basic(basic::AMQPMethod::Deliver(deliver))) => {
                    break deliver;
                }
                Frame::Method(_, Method::Basic(basic::AMQPMethod::Cancel(_))) => {
                    return Err(Retry("the broker cancelled the consumer".into()));
                }
                _ => {}
            }
        };
        let Frame::Header { body_bytes, properties } = in_time(connection.next_frame()).await? else {
            panic!("a delivery has no header")
        };
        let mut body = Vec::new();
        while (body.len() as u64) < body_bytes {
            let Frame::Body(part) = in_time(connection.next_frame()).await? else {
                panic!("a body is too short")
            };
            body.extend(part);
        }
        let headers = Properties::decode(properties)
            .and_then(|properties| properties.headers())
            .expect("the headers are valid");
        let header = |name: &str| headers.inner().get(name).and_then(table::as_text).unwrap_or_default();
        let message = Content::parse(header(KEY_HEADER), header(LABEL), &body);
        if message.is_none() {
            self.context.history.wrong(
                Rule::NothingInvented,
                format!("an AMQP consumer received {headers:?} with {body_bytes} bytes"),
            );
        }
        Ok((deliver, message))
    }

    /// Waits for a frame, and asks for a sign of life after each silence, as a client's heartbeats would.
    async fn next_frame_while_idle(&self, connection: &mut Connection) -> Result<Frame, Retry> {
        if let Some(frame) = within(REQUEST_TIMEOUT, connection.next_frame()).await {
            return frame;
        }
        connection.send(Method::Basic(basic::AMQPMethod::Qos(basic::Qos {
            prefetch_count: self.plan.prefetch,
            global: false,
        })));
        in_time(connection.next_frame()).await
    }
}
