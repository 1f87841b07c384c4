//! The consumers of a RocketMQ group, which pull and commit offsets, or pop and acknowledge messages.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;
use magnetar_proto_rocketmq::codes::request;
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::{Message, Place};
use magnetar_test_history::{Event, Position, Rule, Session};
use serde_json::json;

use super::{Connection, TOPIC, identify, number};
use crate::clients::pulsar::consumer::subscription_name;
use crate::clients::{Context, Retry};
use crate::dice::Dice;
use crate::plan::{ConsumeMode, StepId, SubscriptionPlan};
use crate::world::{now, sleep};

/// The flags of a pull that carries its filter, may wait, and commits an offset.
pub(super) const PULL_FLAGS: u32 = 7;
const WAIT_MS: u32 = 15_000;
const INVISIBLE_TIME: Duration = Duration::from_secs(20);
/// A broker rounds its wall clock down to milliseconds.
const CLOCK_ERROR: Duration = Duration::from_millis(1);
/// The time for which a client trusts its lock.
const LOCK_TIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// This function never returns.
pub(crate) async fn consume(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &SubscriptionPlan,
    mode: ConsumeMode,
) {
    let run = |queue| async move {
        let client = format!("client-{}", context.history.session(step, queue).id);
        loop {
            let consumer = Consumer {
                context,
                dice,
                plan,
                client: &client,
                session: context.history.session(step, queue),
            };
            let Err(retry) = consumer.run(mode).await;
            retry.back_off(dice).await;
        }
    };
    join_all(Vec::from_iter(context.plan.topics[plan.topic].partition_indexes().map(run))).await;
}

/// Records the messages that have left a group's queues for its retry topic or its dead letters.
pub(crate) async fn read_retries_and_dead_letters(context: &Context, step: StepId, plan: &SubscriptionPlan) {
    while !context.holds_nothing(plan.topic).await {
        sleep(POLL_INTERVAL).await;
    }
    for prefix in ["%RETRY%", "%DLQ%"] {
        while read_all(context, step, plan, prefix).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn read_all(
    context: &Context,
    step: StepId,
    plan: &SubscriptionPlan,
    prefix: &str,
) -> Result<(), Retry> {
    let mut connection = Connection::open(context, plan.topic, 0).await?;
    connection.topic = format!("{prefix}{}", subscription_name(step));
    let mut offset = 0;
    loop {
        let pull = Command::new(request::PULL).with("consumerGroup", "reviewers").with("maxMsgNums", 32);
        // The flag says that the pull carries its filter and does not wait.
        let response = connection.call(pull.with("sysFlag", 4).with("queueOffset", offset)).await?;
        offset = number(&response, "nextBeginOffset");
        let is_at_end = offset >= number(&response, "maxOffset");
        for (_, stored) in Message::decode_all(response.body).expect("the broker sends valid messages") {
            match identify(&stored) {
                Some(message) => context.history.record(Event::DeadLettered { subscription: step, message }),
                None => context
                    .history
                    .wrong(Rule::NothingInvented, format!("{prefix} has {:?}", stored.properties)),
            }
        }
        if is_at_end {
            return Ok(());
        }
    }
}

struct Consumer<'a> {
    context: &'a Context,
    dice: &'a Dice,
    plan: &'a SubscriptionPlan,
    client: &'a str,
    session: Session,
}

impl Consumer<'_> {
    async fn run(&self, mode: ConsumeMode) -> Result<Infallible, Retry> {
        let connection = Connection::open(self.context, self.plan.topic, self.session.partition).await?;
        match mode {
            ConsumeMode::Pull { sends_back } => self.pull(connection, sends_back).await,
            ConsumeMode::Pop { is_ordered, retries_max } => {
                self.pop(connection, is_ordered, retries_max).await
            }
        }
    }

    fn group(&self) -> String {
        subscription_name(self.session.reader)
    }

    fn request(&self, code: i32) -> Command {
        Command::new(code).with("consumerGroup", self.group()).with("maxMsgNums", self.dice.pick(&[1, 4, 32]))
    }

    /// Adds the selector, under the names that the request has for it.
    fn selecting(&self, request: Command, [text, kind]: [&str; 2]) -> Command {
        match self.plan.selector() {
            Some(selector) => request.with(text, selector).with(kind, "SQL92"),
            None => request,
        }
    }

    fn hesitates(&self) -> bool {
        self.context.is_turbulent() && self.dice.percent(self.plan.hesitation_percent)
    }

    /// Records the messages of a response as delivered, and returns them with their places.
    fn receive(&self, response: Command) -> Vec<(Place, magnetar_test_history::Message)> {
        let history = &self.context.history;
        let session = self.session;
        let mut received = Vec::new();
        for (place, stored) in Message::decode_all(response.body).expect("the broker sends valid messages") {
            let Some(message) = identify(&stored) else {
                history.wrong(Rule::NothingInvented, format!("{session:?} received {:?}", stored.properties));
                continue;
            };
            let position = Position::Offset(place.offset.cast_signed());
            history.record(Event::Delivered { session, message, position, entry_key: String::new() });
            received.push((place, message));
        }
        received
    }

    /// Takes, renews or releases the queue's lock. Returns whether the consumer holds it.
    async fn lock(&self, connection: &mut Connection, code: i32) -> Result<bool, Retry> {
        let Session { reader: group, partition, .. } = self.session;
        let owns = |partitions, session_end| Event::Owns {
            group,
            member: self.client.into(),
            partitions,
            session_end,
        };
        let sent = now();
        if code == request::UNLOCK {
            self.context.history.record(owns(Vec::new(), sent));
        }
        let queue = json!({ "topic": TOPIC, "brokerName": "magnetar", "queueId": partition });
        let body = json!({ "consumerGroup": self.group(), "clientId": self.client, "mqSet": [queue] });
        let response = connection.call(Command::new(code).with_body(body.to_string())).await?;
        let locked: serde_json::Value = serde_json::from_slice(&response.body)?;
        let is_held = locked["lockOKMQSet"][0].is_object();
        if is_held {
            self.context.history.record(owns(vec![partition.to_string()], sent + LOCK_TIME));
        }
        Ok(is_held)
    }

    async fn pull(&self, mut connection: Connection, sends_back: bool) -> Result<Infallible, Retry> {
        let takes_turns = self.plan.consumers > 1;
        while takes_turns && !self.lock(&mut connection, request::LOCK).await? {
            sleep(self.dice.millis(100..=5_000)).await;
        }
        let mut offset = number(&connection.call(self.request(request::GET_OFFSET)).await?, "offset");
        loop {
            let pull = self.selecting(self.request(request::PULL), ["subscription", "expressionType"]);
            let pull =
                pull.with("queueOffset", offset).with("commitOffset", offset).with("sysFlag", PULL_FLAGS);
            let response = connection.call(pull.with("suspendTimeoutMillis", WAIT_MS)).await?;
            offset = number(&response, "nextBeginOffset");
            for (place, message) in self.receive(response) {
                if self.hesitates() && self.dice.percent(20) {
                    if takes_turns {
                        self.lock(&mut connection, request::UNLOCK).await?;
                    }
                    return Err(Retry("the consumer restarts".into()));
                }
                if sends_back && self.hesitates() {
                    let back = Command::new(request::SEND_BACK)
                        .with("group", self.group())
                        .with("originTopic", TOPIC);
                    let back = back.with("offset", place.physical_offset).with("delayLevel", 1);
                    connection.call(back.with("maxReconsumeTimes", self.dice.between(0..=1))).await?;
                } else {
                    self.context.history.record(Event::Acked { session: self.session, message });
                }
            }
            if takes_turns && !self.lock(&mut connection, request::LOCK).await? {
                return Err(Retry("the consumer has lost its lock".into()));
            }
        }
    }

    async fn pop(
        &self,
        mut connection: Connection,
        is_ordered: bool,
        retries_max: u32,
    ) -> Result<Infallible, Retry> {
        let history = &self.context.history;
        let session = self.session;
        let settings = json!({ "groupName": self.group(), "retryMaxTimes": retries_max });
        connection.call(Command::new(request::UPDATE_GROUP).with_body(settings.to_string())).await?;
        loop {
            let pop =
                self.selecting(self.request(request::POP), ["exp", "expType"]).with("order", is_ordered);
            let pop = pop.with("invisibleTime", INVISIBLE_TIME.as_millis()).with("initMode", 0);
            let from = now() + INVISIBLE_TIME - CLOCK_ERROR;
            let received = self.receive(connection.call(pop.with("pollTime", WAIT_MS)).await?);
            for &(_, message) in &received {
                history.record(Event::MayReturn { session, message, from });
            }
            for (place, message) in received {
                if self.hesitates() {
                    let invisible_for = self.dice.millis(1..=5_000);
                    let from = now() + invisible_for - CLOCK_ERROR;
                    history.record(Event::MayReturn { session, message, from });
                    let hide = self.request(request::HIDE).with("invisibleTime", invisible_for.as_millis());
                    connection.call(hide.with("offset", place.offset)).await?;
                } else {
                    history.record(Event::Acked { session, message });
                    connection.call(self.request(request::ACKNOWLEDGE).with("offset", place.offset)).await?;
                }
            }
        }
    }
}
