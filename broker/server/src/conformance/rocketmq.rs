//! Implements the conformance driver for RocketMQ's remoting protocol. The access key names a topic's namespace.

use std::collections::VecDeque;

use bytes::BytesMut;
use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::Message;
use magnetar_proto_rocketmq::signature::{ACCESS_KEY, TOKEN};

use super::driver::{Driver, Failure, Outcome, Wire, text};
use crate::Broker;

pub(super) struct RocketMq {
    wire: Wire,
    token: String,
    topic: String,
    next_offset: String,
    is_pulling: bool,
    pulled: VecDeque<String>,
}

impl RocketMq {
    fn encode(&self, command: Command, topic: &str) -> Vec<u8> {
        let (namespace, name) = topic.rsplit_once('/').unwrap_or_default();
        let command = command
            .with(ACCESS_KEY, namespace)
            .with(TOKEN, &self.token)
            .with("topic", name)
            .with("queueId", 0);
        let mut out = BytesMut::new();
        command.put_head(&mut out);
        [&out[..], &command.body].concat()
    }

    async fn response(&mut self) -> Outcome<Command> {
        let command = loop {
            match Command::split(&mut self.wire.buffer).map_err(|_| Failure::Closed)? {
                Some(command) => break command,
                None => self.wire.fill().await?,
            }
        };
        let reason = command.remark.clone().unwrap_or_default();
        match command.code {
            response::SUCCESS | response::NOTHING_NEW => Ok(command),
            response::NO_PERMISSION if reason.starts_with("authentication") => Err(Failure::Unauthenticated),
            response::NO_PERMISSION => Err(Failure::Forbidden),
            response::NOT_AVAILABLE => Err(Failure::Retriable),
            _ => Err(Failure::Other(reason)),
        }
    }

    async fn pull(&mut self) -> Outcome {
        self.request_messages();
        let response = self.response().await;
        self.is_pulling = false;
        let response = response?;
        self.next_offset =
            response.field("nextBeginOffset").expect("a pull's response has the next offset").to_owned();
        self.pulled.extend(
            Message::decode_all(response.body)
                .expect("valid messages")
                .iter()
                .map(|(_, message)| text(&message.body)),
        );
        Ok(())
    }
}

impl Driver for RocketMq {
    const LOGS_IN_ONCE: bool = false;

    fn address(broker: &Broker) -> String {
        let [plain, _] = broker.rocketmq_addresses();
        plain.expect("a port for RocketMQ")
    }

    fn new(wire: Wire) -> Self {
        Self {
            wire,
            token: String::new(),
            topic: String::new(),
            next_offset: "0".into(),
            is_pulling: false,
            pulled: VecDeque::new(),
        }
    }

    fn wire(&mut self) -> &mut Wire {
        &mut self.wire
    }

    /// The protocol has no login, so this sends a request and expects only that it is authenticated.
    async fn login(&mut self, token: &str) -> Outcome {
        self.token = token.to_owned();
        self.wire.send(&self.encode(Command::new(request::CLUSTER), ""));
        match self.response().await {
            Err(Failure::Forbidden) => Ok(()),
            response => response.map(drop),
        }
    }

    fn encode_publish(&mut self, topic: &str, payload: &str) -> Vec<u8> {
        self.encode(Command::new(request::SEND).with_body(payload.to_owned()), topic)
    }

    async fn receipt(&mut self) -> Outcome {
        self.response().await.map(drop)
    }

    async fn subscribe(&mut self, topic: &str) -> Outcome {
        self.topic = topic.to_owned();
        self.pull().await
    }

    fn request_messages(&mut self) {
        if !std::mem::replace(&mut self.is_pulling, true) {
            // The flag says that the pull carries its filter and does not wait.
            let pull = Command::new(request::PULL)
                .with("consumerGroup", "g")
                .with("queueOffset", &self.next_offset)
                .with("maxMsgNums", 1_000)
                .with("sysFlag", 4);
            self.wire.send(&self.encode(pull, &self.topic));
        }
    }

    async fn receive(&mut self) -> Outcome<String> {
        loop {
            if let Some(payload) = self.pulled.pop_front() {
                return Ok(payload);
            }
            self.pull().await?;
        }
    }
}
