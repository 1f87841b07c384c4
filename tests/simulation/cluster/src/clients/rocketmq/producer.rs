//! A RocketMQ producer that sends plain, delayed and half messages, and answers check-backs.

use std::collections::BTreeMap;
use std::time::Duration;

use magnetar_proto_rocketmq::codes::request;
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::{self, system_flag};
use magnetar_proto_rocketmq::properties::{DUE_AT_MS, IS_HALF, KEYS, Properties};
use magnetar_test_history::{Event, Message, Position, Rule, Transaction};
use serde_json::json;

use super::{Connection, identify, number};
use crate::clients::application::{Application, Turn};
use crate::clients::{Context, Retry};
use crate::content::{Content, LABEL};
use crate::dice::Dice;
use crate::plan::{ProducerPlan, StepId};
use crate::world::{now, sleep, within};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// Returns when all of the producer's messages are in their queue, except those that it has rolled back.
pub(crate) async fn produce(
    context: &Context,
    dice: &Dice,
    step: StepId,
    plan: &ProducerPlan,
    held_percent: u64,
) {
    let application = Application::new(context, dice, step, plan);
    let mut producer = Producer {
        context,
        dice,
        plan,
        application,
        connection: None,
        decisions: BTreeMap::new(),
        held: Vec::new(),
    };
    loop {
        while !producer.application.is_finished() {
            match within(HEARTBEAT_INTERVAL, producer.application.next_turn()).await {
                Some(Turn::Burst) => producer.send_burst(held_percent).await,
                Some(Turn::Mishap) => producer.connection = None,
                None => producer.heartbeat().await,
            }
        }
        producer.await_releases().await;
        if !producer.application.next_round().await {
            return;
        }
    }
}

struct Producer<'a> {
    context: &'a Context,
    dice: &'a Dice,
    plan: &'a ProducerPlan,
    application: Application<'a>,
    connection: Option<Connection>,
    /// Whether the application has committed the transaction of each half message.
    decisions: BTreeMap<Message, bool>,
    /// The delayed and the committed messages that are not known to be in their queue yet.
    held: Vec<(Message, Option<Transaction>)>,
}

impl Producer<'_> {
    fn group(&self) -> String {
        format!("producers-{}", self.application.step)
    }

    /// Sends a request once. A failure closes the connection.
    async fn attempt(&mut self, request: Command) -> Option<Command> {
        let result: Result<Command, Retry> = async {
            let mut connection = match self.connection.take() {
                Some(connection) => connection,
                None => Connection::open(self.context, self.plan.topic, self.plan.partition).await?,
            };
            let response = connection.call(request).await?;
            self.connection = Some(connection);
            Ok(response)
        }
        .await;
        match result {
            Ok(response) => Some(response),
            Err(retry) => {
                self.application.back_off(retry).await;
                None
            }
        }
    }

    fn request(&self, content: &Content, extra: Option<(&str, String)>) -> Command {
        let mut properties = Properties::default();
        properties.set(KEYS, &content.key);
        properties.set(LABEL, content.label());
        if let Some((name, value)) = extra {
            properties.set(name, value);
        }
        Command::new(request::SEND)
            .with("producerGroup", self.group())
            // Nothing may depend on the time that a producer claims.
            .with("bornTimestamp", 1)
            .with("properties", properties.encode())
            .with_body(content.value())
    }

    async fn send_burst(&mut self, held_percent: u64) {
        for key in self.application.burst() {
            match (self.dice.percent(held_percent), self.dice.percent(50)) {
                (false, _) => self.send(&key, None).await,
                (true, false) => self.send(&key, Some(self.dice.millis(1..=20_000))).await,
                (true, true) => self.send_half(&key).await,
            }
        }
    }

    async fn send(&mut self, key: &str, delay: Option<Duration>) {
        let content = self.application.create(key, false, delay.map(|delay| now() + delay));
        let due_ms = delay.map(|delay| self.context.cluster.clients.unix_ms() + delay.as_millis() as u64);
        let mut attempts = 0;
        let receipt = loop {
            attempts += 1;
            if let Some(receipt) =
                self.attempt(self.request(&content, due_ms.map(|ms| (DUE_AT_MS, ms.to_string())))).await
            {
                break receipt;
            }
        };
        if delay.is_some() {
            if attempts == 1 {
                self.context.history.record(Event::HeldOnce { message: content.message });
            }
            self.held.push((content.message, None));
        } else {
            let position = Some(Position::Offset(number(&receipt, "queueOffset").cast_signed()));
            self.context.history.record(Event::Stored {
                message: content.message,
                partition: self.plan.partition,
                position,
            });
        }
    }

    /// The application rolls its transaction back if the send fails, although the broker may have the half message.
    async fn send_half(&mut self, key: &str) {
        let history = &self.context.history;
        let transaction = self.context.history.new_transaction();
        self.application.transaction = Some(transaction);
        let content = self.application.create(key, false, None);
        self.application.transaction = None;
        let send = self.request(&content, Some((IS_HALF, "true".into()))).with("sysFlag", system_flag::HALF);
        let receipt = self.attempt(send).await;
        let commits = receipt.is_some() && self.dice.percent(70);
        self.decisions.insert(content.message, commits);
        if commits {
            history.record(Event::HeldOnce { message: content.message });
            history.record(Event::Committing { transaction });
            self.held.push((content.message, Some(transaction)));
        } else {
            history.record(Event::Ended { transaction, is_committed: false });
        }
        // The other messages are left to the check-back.
        if let Some(receipt) = receipt.filter(|_| self.dice.percent(70)) {
            let physical = receipt.field("msgId").and_then(|id| u64::from_str_radix(id.get(16..)?, 16).ok());
            let place =
                [physical.expect("the id ends with the physical offset"), number(&receipt, "queueOffset")];
            self.decide(place, receipt.field("transactionId").unwrap_or_default(), commits).await;
        }
    }

    async fn decide(&mut self, [physical, offset]: [u64; 2], id: &str, commits: bool) {
        let outcome = if commits { system_flag::COMMITTED } else { system_flag::ROLLED_BACK };
        let request = Command::new(request::END_TRANSACTION)
            .with("commitLogOffset", physical)
            .with("tranStateTableOffset", offset)
            .with("msgId", id)
            .with("commitOrRollback", outcome);
        self.attempt(request).await;
    }

    /// Joins the producer's group, and answers the check-backs that have arrived.
    async fn heartbeat(&mut self) {
        let body = json!({ "clientID": self.group(), "producerDataSet": [{ "groupName": self.group() }] });
        self.attempt(Command::new(request::HEARTBEAT).with_body(body.to_string())).await;
        let checks = self.connection.as_mut().map(|connection| std::mem::take(&mut connection.requests));
        for check in checks.unwrap_or_default() {
            let half = message::Message::decode_all(check.body.clone())
                .ok()
                .and_then(|mut all| identify(&all.pop()?.1));
            let Some(&commits) = half.and_then(|half| self.decisions.get(&half)) else {
                let details =
                    format!("{} was asked about {half:?}, which is not its half message", self.group());
                return self.context.history.wrong(Rule::NothingInvented, details);
            };
            let place = ["commitLogOffset", "tranStateTableOffset"].map(|field| number(&check, field));
            self.decide(place, check.field("msgId").unwrap_or_default(), commits).await;
        }
    }

    /// Records the held messages as stored once the broker holds none, because only then must every reader find them.
    async fn await_releases(&mut self) {
        loop {
            self.heartbeat().await;
            if self.context.holds_nothing(self.plan.topic).await {
                break;
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
        for (message, transaction) in self.held.drain(..) {
            let history = &self.context.history;
            if let Some(transaction) = transaction {
                history.record(Event::Ended { transaction, is_committed: true });
            }
            history.record(Event::Stored { message, partition: self.plan.partition, position: None });
        }
    }
}
