//! The consumers of a RocketMQ group, which pull and commit offsets, or pop and acknowledge messages.

use std::convert::Infallible;

use futures::future::join_all;
use magnetar_proto_rocketmq::codes::request;
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::Message;
use magnetar_test_history::{Event, Position, Rule, Session};

use super::{Connection, identify, number};
use crate::clients::pulsar::consumer::subscription_name;
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{ConsumeMode, StepId, SubscriptionPlan};

/// The flags of a pull that carries its filter, may wait, and commits an offset.
const PULL_FLAGS: u32 = 7;
const WAIT_MS: u32 = 15_000;

/// This function never returns.
pub(crate) async fn consume(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &SubscriptionPlan,
    mode: ConsumeMode,
) {
    let run = |queue| async move {
        loop {
            let consumer = Consumer { context, dice, plan, session: context.history.session(step, queue) };
            let Err(retry) = consumer.run(mode).await;
            retry.back_off(dice).await;
        }
    };
    join_all(Vec::from_iter(context.plan.topics[plan.topic].partition_indexes().map(run))).await;
}

struct Consumer<'a> {
    context: &'a Context,
    dice: &'a Dice,
    plan: &'a SubscriptionPlan,
    session: Session,
}

impl Consumer<'_> {
    async fn run(&self, mode: ConsumeMode) -> Result<Infallible, Retry> {
        let connection = Connection::open(self.context, self.plan.topic, self.session.partition).await?;
        match mode {
            ConsumeMode::Pull => self.pull(connection).await,
            ConsumeMode::Pop => self.pop(connection).await,
        }
    }

    fn request(&self, code: i32) -> Command {
        Command::new(code)
            .with("consumerGroup", subscription_name(self.session.reader))
            .with("maxMsgNums", self.dice.pick(&[1, 4, 32]))
    }

    fn hesitates(&self) -> bool {
        self.context.is_turbulent() && self.dice.percent(self.plan.hesitation_percent)
    }

    /// Records the messages of a response as delivered, and returns them with their offsets.
    fn receive(&self, response: Command) -> Vec<(u64, magnetar_test_history::Message)> {
        let (history, session) = (&self.context.history, self.session);
        let mut received = Vec::new();
        for (place, stored) in Message::decode_all(response.body).expect("the broker sends valid messages") {
            let Some(message) = identify(&stored) else {
                history.wrong(Rule::NothingInvented, format!("{session:?} received {:?}", stored.properties));
                continue;
            };
            let position = Position::Offset(place.offset.cast_signed());
            history.record(Event::Delivered { session, message, position, entry_key: String::new() });
            received.push((place.offset, message));
        }
        received
    }

    async fn pull(&self, mut connection: Connection) -> Result<Infallible, Retry> {
        let mut offset = number(&connection.call(self.request(request::GET_OFFSET)).await?, "offset");
        loop {
            let pull = self.request(request::PULL).with("queueOffset", offset).with("commitOffset", offset);
            let response = connection
                .call(pull.with("sysFlag", PULL_FLAGS).with("suspendTimeoutMillis", WAIT_MS))
                .await?;
            offset = number(&response, "nextBeginOffset");
            for (_, message) in self.receive(response) {
                if self.hesitates() && self.dice.percent(20) {
                    return Err(Retry("the consumer restarts".into()));
                }
                self.context.history.record(Event::Acked { session: self.session, message });
            }
        }
    }

    async fn pop(&self, mut connection: Connection) -> Result<Infallible, Retry> {
        loop {
            let pop = self.request(request::POP).with("invisibleTime", 20_000).with("initMode", 0);
            for (offset, message) in self.receive(connection.call(pop.with("pollTime", WAIT_MS)).await?) {
                if self.hesitates() {
                    let hide =
                        self.request(request::HIDE).with("invisibleTime", self.dice.between(1..=5_000));
                    connection.call(hide.with("offset", offset)).await?;
                } else {
                    self.context.history.record(Event::Acked { session: self.session, message });
                    connection.call(self.request(request::ACKNOWLEDGE).with("offset", offset)).await?;
                }
            }
        }
    }
}
