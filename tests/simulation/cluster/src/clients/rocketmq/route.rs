//! Sends numbered messages through a queue in RocketMQ's protocol, to a group that pulls.

use std::convert::Infallible;
use std::time::Duration;

use magnetar_proto_rocketmq::codes::request;
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::{Message, system_flag};
use magnetar_proto_rocketmq::properties::{DUE_AT_MS, IS_HALF, Properties};

use super::consumer::PULL_FLAGS;
use super::{Connection, number};
use crate::clients::route::{Received, Route, SUBSCRIPTION};
use crate::clients::{Context, Retry};
use crate::world::within;

/// The official clients' timeout of a send.
const TIMEOUT: Duration = Duration::from_secs(3);
const WAIT_MS: u32 = 1_000;

#[derive(Clone, Copy)]
pub(crate) struct RocketMqRoute<'a> {
    pub(crate) context: &'a Context,
    pub(crate) namespace: &'a str,
    pub(crate) topic: &'a str,
}

pub(crate) struct Producer(Connection);

async fn call(connection: &mut Connection, request: Command) -> Result<Command, Retry> {
    within(TIMEOUT, connection.call(request)).await.ok_or_else(|| Retry("the request timed out".into()))?
}

/// The fields by which a producer names a half message.
pub(crate) struct HalfMessage {
    physical_offset: u64,
    offset: u64,
    id: String,
}

fn of_group(code: i32) -> Command {
    Command::new(code).with("consumerGroup", SUBSCRIPTION)
}

fn new_message(properties: &Properties) -> Command {
    let send = Command::new(request::SEND).with("producerGroup", "senders").with("bornTimestamp", 1);
    send.with("properties", properties.encode())
}

impl RocketMqRoute<'_> {
    /// Commits an offset, and returns the one that the broker reports afterwards.
    pub(crate) async fn commit(&self, offset: u64) -> Result<u64, Retry> {
        let mut connection = self.open().await?;
        connection.call(of_group(request::STORE_OFFSET).with("commitOffset", offset)).await?;
        Ok(number(&connection.call(of_group(request::GET_OFFSET)).await?, "offset"))
    }

    /// Pulls one message without a commit, and returns the offset at which the consumer must go on.
    pub(crate) async fn next_after_pull(&self, offset: u64) -> Result<u64, Retry> {
        // The flag says that the pull carries its filter and does not wait.
        let pull =
            of_group(request::PULL).with("maxMsgNums", 1).with("sysFlag", 4).with("queueOffset", offset);
        Ok(number(&self.open().await?.call(pull).await?, "nextBeginOffset"))
    }

    pub(crate) async fn send_delayed(&self, body: String, due_ms: u64) -> Result<(), Retry> {
        let mut properties = Properties::default();
        properties.set(DUE_AT_MS, due_ms.to_string());
        self.open().await?.call(new_message(&properties).with_body(body)).await.map(drop)
    }

    /// Returns the numbers in a short queue, in their order. It commits nothing.
    pub(crate) async fn read_all(&self) -> Result<Vec<u64>, Retry> {
        let mut connection = self.open().await?;
        let mut numbers = Vec::new();
        loop {
            let pull = of_group(request::PULL).with("maxMsgNums", 32).with("sysFlag", 4);
            let response = connection.call(pull.with("queueOffset", numbers.len())).await?;
            let pulled = Message::decode_all(response.body).expect("the broker sends valid messages");
            if pulled.is_empty() {
                return Ok(numbers);
            }
            for (_, stored) in pulled {
                numbers.push(String::from_utf8_lossy(&stored.body).parse()?);
            }
        }
    }

    pub(crate) async fn send_half(&self) -> Result<HalfMessage, Retry> {
        let mut properties = Properties::default();
        properties.set(IS_HALF, "true");
        let send = new_message(&properties).with("sysFlag", system_flag::HALF).with_body("half");
        let receipt = self.open().await?.call(send).await?;
        let physical = receipt.field("msgId").and_then(|id| u64::from_str_radix(id.get(16..)?, 16).ok());
        Ok(HalfMessage {
            physical_offset: physical.expect("the id ends with the physical offset"),
            offset: number(&receipt, "queueOffset"),
            id: receipt.field("transactionId").unwrap_or_default().to_owned(),
        })
    }

    /// Commits a half message or rolls it back, and returns the broker's verdict.
    pub(crate) async fn decide(&self, half: &HalfMessage, commits: bool) -> Result<String, Retry> {
        let outcome = if commits { system_flag::COMMITTED } else { system_flag::ROLLED_BACK };
        let request = Command::new(request::END_TRANSACTION)
            .with("commitLogOffset", half.physical_offset)
            .with("tranStateTableOffset", half.offset)
            .with("msgId", &half.id)
            .with("commitOrRollback", outcome);
        match self.open().await?.call(request).await {
            Ok(_) => Ok("confirmed".into()),
            Err(Retry(reason)) if reason.contains("half message") => Ok(reason),
            Err(retry) => Err(retry),
        }
    }

    async fn open(&self) -> Result<Connection, Retry> {
        Connection::open_in(self.context, self.namespace, self.topic, 0).await
    }
}

impl Route for RocketMqRoute<'_> {
    type Producer = Producer;

    async fn connect(&self) -> Result<Producer, Retry> {
        self.open().await.map(Producer)
    }

    async fn send(&self, Producer(connection): &mut Producer, number: u64) -> Result<(), Retry> {
        call(connection, new_message(&Properties::default()).with_body(number.to_string())).await.map(drop)
    }

    async fn consume(&self, received: &Received) -> Result<Infallible, Retry> {
        let mut connection = self.open().await?;
        let mut offset = number(&call(&mut connection, of_group(request::GET_OFFSET)).await?, "offset");
        loop {
            let pull = of_group(request::PULL).with("maxMsgNums", 32).with("sysFlag", PULL_FLAGS);
            let pull = pull.with("queueOffset", offset).with("commitOffset", offset);
            let response = call(&mut connection, pull.with("suspendTimeoutMillis", WAIT_MS)).await?;
            offset = number(&response, "nextBeginOffset");
            for (_, stored) in Message::decode_all(response.body).expect("the broker sends valid messages") {
                let number = String::from_utf8_lossy(&stored.body).parse()?;
                received.send_modify(|numbers| _ = numbers.insert(number));
            }
        }
    }
}
