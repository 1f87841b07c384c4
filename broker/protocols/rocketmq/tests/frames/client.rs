//! A small client for the remoting protocol. A request is about the first queue of a topic unless it names another.

use bytes::BytesMut;
use magnetar_proto_rocketmq::codes::{request, response};
use magnetar_proto_rocketmq::frame::Command;
use magnetar_proto_rocketmq::message::{Message, system_flag};
use magnetar_proto_rocketmq::properties::{FIRST_CHECK_SECONDS, IS_HALF, Properties};
use magnetar_proto_rocketmq::signature::ACCESS_KEY;
use magnetar_test_harness::{Port, TestBroker, Wire};
use serde_json::{Value, json};

/// The bits of a pull's `sysFlag`, which say that it commits an offset and that it carries its filter.
pub(crate) const PULL_COMMITS: u32 = 1;
pub(crate) const PULL_HAS_FILTER: u32 = 4;
/// Number of seconds for which [`Client::pop`] hides a message.
pub(crate) const INVISIBLE_SECONDS: u64 = 100;

pub(crate) struct Client {
    wire: Wire,
    /// The namespace of all requests, unless it is the default one.
    namespace: Option<&'static str>,
    /// The requests that the broker has sent, and that the test has not taken yet.
    from_broker: Vec<Command>,
}

/// Starts a broker that has the topic `t` with one queue, and connects to it.
pub(crate) fn start() -> (TestBroker, Client) {
    let broker = TestBroker::start();
    let mut client = Client::connect(&broker);
    client.create("t", 1);
    (broker, client)
}

pub(crate) fn on_queue(code: i32, topic: &str) -> Command {
    Command::new(code).with("topic", topic).with("queueId", 0)
}

pub(crate) fn send_request(topic: &str, body: &str, properties: &[(&str, &str)]) -> Command {
    let mut encoded = Properties::default();
    for (name, value) in properties {
        encoded.set(name, value);
    }
    let send = on_queue(request::SEND, topic).with("producerGroup", "p");
    send.with("properties", encoded.encode()).with_body(body.to_owned())
}

pub(crate) fn half_request(topic: &str, body: &str, first_check_seconds: u32) -> Command {
    let properties = [(IS_HALF, "true"), (FIRST_CHECK_SECONDS, &first_check_seconds.to_string())];
    send_request(topic, body, &properties).with("sysFlag", system_flag::HALF)
}

pub(crate) fn pull_request(topic: &str, group: &str, offset: i64) -> Command {
    let pull = on_queue(request::PULL, topic).with("consumerGroup", group).with("queueOffset", offset);
    pull.with("maxMsgNums", 1_000).with("sysFlag", PULL_HAS_FILTER)
}

pub(crate) fn pop_request(topic: &str, group: &str) -> Command {
    let pop = on_queue(request::POP, topic).with("consumerGroup", group).with("maxMsgNums", 32);
    pop.with("invisibleTime", INVISIBLE_SECONDS * 1_000).with("initMode", 0)
}

pub(crate) fn commit_request(topic: &str, group: &str, offset: u64) -> Command {
    on_queue(request::STORE_OFFSET, topic).with("consumerGroup", group).with("commitOffset", offset)
}

pub(crate) fn messages_in(response: &Command) -> Vec<Message> {
    let decoded = Message::decode_all(response.body.clone()).expect("the broker sends valid messages");
    decoded.into_iter().map(|(_, message)| message).collect()
}

pub(crate) fn bodies(messages: &[Message]) -> Vec<String> {
    messages.iter().map(|message| String::from_utf8_lossy(&message.body).into_owned()).collect()
}

fn number(response: &Command, field: &str) -> i64 {
    response.field(field).and_then(|text| text.parse().ok()).expect("the response has the number")
}

/// A half message, as the fields by which its producer decides it.
pub(crate) struct Half(Command);

impl Half {
    fn decision(&self, outcome: u32) -> Command {
        let decision = Command { fields: self.0.fields.clone(), ..Command::new(request::END_TRANSACTION) };
        decision.with("commitOrRollback", outcome)
    }

    pub(crate) fn commit(&self) -> Command {
        self.decision(system_flag::COMMITTED)
    }

    pub(crate) fn rollback(&self) -> Command {
        self.decision(system_flag::ROLLED_BACK)
    }
}

impl Client {
    pub(crate) fn connect(broker: &TestBroker) -> Client {
        Client { wire: broker.connect(Port::RocketMq), namespace: None, from_broker: Vec::new() }
    }

    pub(crate) fn connect_to(broker: &TestBroker, namespace: &'static str) -> Client {
        Client { namespace: Some(namespace), ..Client::connect(broker) }
    }

    /// Sends a request, and does not wait for its response.
    pub(crate) fn begin(&mut self, mut command: Command) {
        if let Some(namespace) = self.namespace {
            command = command.with(ACCESS_KEY, namespace);
        }
        let mut frame = BytesMut::new();
        command.put_head(&mut frame);
        frame.extend_from_slice(&command.body);
        self.wire.send(&frame);
    }

    #[track_caller]
    fn next_command(&mut self) -> Command {
        let split =
            |received: &mut BytesMut| Command::split(received).expect("the broker sends valid frames");
        self.wire.receive(split).expect("the connection stays open")
    }

    #[track_caller]
    pub(crate) fn response(&mut self) -> Command {
        loop {
            let command = self.next_command();
            if command.is_response() {
                return command;
            }
            self.from_broker.push(command);
        }
    }

    /// Sends a request, and checks that its response has one of the codes.
    #[track_caller]
    pub(crate) fn expect(&mut self, command: Command, codes: &[i32]) -> Command {
        self.begin(command);
        let response = self.response();
        assert!(
            codes.contains(&response.code),
            "the response has code {}: {:?}",
            response.code,
            response.remark
        );
        response
    }

    #[track_caller]
    pub(crate) fn call(&mut self, command: Command) -> Command {
        self.expect(command, &[response::SUCCESS])
    }

    /// Sends a request, and checks that it is refused for a reason that contains the text.
    #[track_caller]
    pub(crate) fn expect_refusal(&mut self, command: Command, text: &str) {
        self.begin(command);
        let response = self.response();
        let reason = response.remark.unwrap_or_default();
        assert!(response.code != response::SUCCESS && reason.contains(text), "{}: {reason}", response.code);
    }

    #[track_caller]
    pub(crate) fn create(&mut self, topic: &str, queues: u32) {
        let create = Command::new(request::UPDATE_TOPIC).with("topic", topic).with("perm", 6);
        self.call(create.with("readQueueNums", queues).with("writeQueueNums", queues));
    }

    #[track_caller]
    pub(crate) fn send_all(&mut self, topic: &str, bodies: &[&str]) {
        for body in bodies {
            self.call(send_request(topic, body, &[]));
        }
    }

    /// Sends a half message about which the broker asks only after an hour.
    #[track_caller]
    pub(crate) fn send_half(&mut self, topic: &str, body: &str) -> Half {
        self.send_half_request(half_request(topic, body, 3_600))
    }

    #[track_caller]
    pub(crate) fn send_half_request(&mut self, send: Command) -> Half {
        let receipt = self.call(send);
        // The id begins with the broker's address in 16 hexadecimal digits.
        let physical_offset = u64::from_str_radix(&receipt.field("msgId").unwrap()[16..], 16).unwrap();
        let fields = Command::default()
            .with("commitLogOffset", physical_offset)
            .with("tranStateTableOffset", number(&receipt, "queueOffset"))
            .with("msgId", receipt.field("transactionId").unwrap());
        Half(fields)
    }

    /// Joins the producer group, and waits until the broker asks about a half message. Returns it with its body.
    #[track_caller]
    pub(crate) fn await_check_back(&mut self) -> (Half, String) {
        let heartbeat = json!({ "clientID": "c", "producerDataSet": [{ "groupName": "p" }] });
        self.call(Command::new(request::HEARTBEAT).with_body(heartbeat.to_string()));
        let asked = self.from_broker.pop().unwrap_or_else(|| self.next_command());
        assert_eq!(asked.code, request::CHECK_BACK);
        let body = bodies(&messages_in(&asked)).remove(0);
        (Half(asked), body)
    }

    /// Pulls the messages from an offset to the end of the queue.
    #[track_caller]
    pub(crate) fn pull_from(&mut self, topic: &str, group: &str, mut offset: i64) -> Vec<Message> {
        let codes = [response::SUCCESS, response::NOTHING_NEW, response::PULL_AGAIN];
        let mut messages = Vec::new();
        loop {
            let pulled = self.expect(pull_request(topic, group, offset), &codes);
            messages.extend(messages_in(&pulled));
            let next = number(&pulled, "nextBeginOffset");
            if next == offset || next >= number(&pulled, "maxOffset") {
                return messages;
            }
            offset = next;
        }
    }

    /// Pulls a whole queue for the group `g`, and returns the bodies.
    #[track_caller]
    pub(crate) fn bodies(&mut self, topic: &str) -> Vec<String> {
        bodies(&self.pull_from(topic, "g", 0))
    }

    #[track_caller]
    pub(crate) fn pop_with(&mut self, pop: Command) -> Vec<Message> {
        messages_in(&self.expect(pop, &[response::SUCCESS, response::POLLING_TIMEOUT]))
    }

    /// Pops from the topic `t`, and returns each body with its number of retries.
    #[track_caller]
    pub(crate) fn pop(&mut self, group: &str) -> Vec<(String, u32)> {
        let messages = self.pop_with(pop_request("t", group));
        bodies(&messages).into_iter().zip(messages.iter().map(|message| message.retries)).collect()
    }

    /// Acknowledges a popped message of the topic `t`.
    #[track_caller]
    pub(crate) fn acknowledge(&mut self, group: &str, offset: u64) {
        self.call(on_queue(request::ACKNOWLEDGE, "t").with("consumerGroup", group).with("offset", offset));
    }

    /// Changes the invisible time of a popped message of the topic `t`, and returns the response's code.
    #[track_caller]
    pub(crate) fn hide(&mut self, group: &str, offset: u64, invisible_ms: u64) -> i32 {
        let hide = on_queue(request::HIDE, "t").with("consumerGroup", group).with("offset", offset);
        self.begin(hide.with("invisibleTime", invisible_ms));
        self.response().code
    }

    #[track_caller]
    pub(crate) fn commit(&mut self, topic: &str, group: &str, offset: u64) {
        self.call(commit_request(topic, group, offset));
    }

    #[track_caller]
    pub(crate) fn offset(&mut self, topic: &str, group: &str) -> i64 {
        number(&self.call(on_queue(request::GET_OFFSET, topic).with("consumerGroup", group)), "offset")
    }

    #[track_caller]
    pub(crate) fn set_group(&mut self, settings: Value) {
        self.call(Command::new(request::UPDATE_GROUP).with_body(settings.to_string()));
    }

    /// Sends a request, and parses the body of its response.
    #[track_caller]
    pub(crate) fn call_for_json(&mut self, command: Command) -> Value {
        serde_json::from_slice(&self.call(command).body).expect("the body is JSON")
    }
}
