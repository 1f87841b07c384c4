//! A small AMQP client. Arguments and headers are written as JSON.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::BytesMut;
use magnetar_proto_amqp::frame::{self, Frame, PROTOCOL_HEADER};
use magnetar_proto_amqp::properties::{Properties, Property};
use magnetar_proto_amqp::{Method, Table, basic, channel, confirm, connection, exchange, queue, table, tx};
use magnetar_test_harness::{Port, TestBroker, Wire};
use serde_json::{Value, json};

const BODY_FRAME_BYTES: usize = 64 << 10;

/// The reason why the broker has closed a channel or a connection.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Closed {
    pub(crate) code: u16,
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Confirm {
    Ack,
    Nack,
}

/// A message from `basic.deliver` or `basic.get-ok`.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    pub(crate) tag: u64,
    pub(crate) is_redelivered: bool,
    pub(crate) headers: Value,
    pub(crate) body: String,
}

/// A message to publish. The default is an empty one for the default exchange.
#[derive(Default)]
pub(crate) struct Publication<'a> {
    pub(crate) exchange: &'a str,
    pub(crate) key: &'a str,
    pub(crate) body: &'a str,
    pub(crate) headers: Value,
    pub(crate) expiration: Option<&'a str>,
    pub(crate) is_mandatory: bool,
}

/// The frames that have arrived on one channel, and that the test has not taken yet.
#[derive(Default)]
struct Inbox {
    replies: VecDeque<Method>,
    got: Option<Delivery>,
    deliveries: Vec<Delivery>,
    closed: Option<Closed>,
}

struct Connection {
    wire: Wire,
    inboxes: BTreeMap<u16, Inbox>,
    closed: Option<Closed>,
}

/// A channel. Its connection ends when the last of its channels is dropped.
pub(crate) struct Channel {
    connection: Rc<RefCell<Connection>>,
    number: u16,
}

/// Starts a broker, and opens a channel with confirms.
pub(crate) fn start() -> (TestBroker, Channel) {
    let broker = TestBroker::start();
    let channel = Channel::open(&broker);
    (broker, channel)
}

/// Returns the arguments of a queue whose dead letters go to another queue, together with further ones.
pub(crate) fn dying_into(target: &str, mut arguments: Value) -> Value {
    arguments["x-dead-letter-exchange"] = json!("");
    arguments["x-dead-letter-routing-key"] = json!(target);
    arguments
}

pub(crate) fn table_of(object: &Value) -> Table {
    object.as_object().map(table::from_json).unwrap_or_default()
}

pub(crate) fn numbers(range: std::ops::Range<u32>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

#[track_caller]
pub(crate) fn assert_closed<T: std::fmt::Debug>(outcome: Result<T, Closed>, code: u16, text: &str) {
    let closed = outcome.expect_err("the broker closes the channel");
    assert!(closed.code == code && closed.text.contains(text), "{closed:?}");
}

fn split(received: &mut BytesMut) -> Option<(u16, Frame)> {
    frame::split(received, usize::MAX).expect("the broker sends valid frames")
}

impl Connection {
    fn send(&mut self, number: u16, method: &Method) {
        let mut out = Vec::new();
        frame::put_method(&mut out, number, method).expect("the method is valid");
        self.wire.send(&out);
    }

    #[track_caller]
    fn next_frame(&mut self) -> (u16, Frame) {
        self.wire.receive(split).expect("the broker gives a reason before it disconnects")
    }

    fn handle(&mut self, (number, frame): (u16, Frame)) {
        let Frame::Method(_, method) = frame else { panic!("{frame:?} belongs to no method") };
        match method {
            Method::Connection(connection::AMQPMethod::Close(close)) => {
                self.closed = Some(Closed { code: close.reply_code, text: close.reply_text.as_str().into() });
            }
            Method::Channel(channel::AMQPMethod::Close(close)) => {
                self.inbox(number).closed =
                    Some(Closed { code: close.reply_code, text: close.reply_text.as_str().into() });
                self.send(number, &Method::Channel(channel::AMQPMethod::CloseOk(Default::default())));
            }
            Method::Basic(basic::AMQPMethod::Deliver(deliver)) => {
                let delivery = self.read_content(deliver.delivery_tag, deliver.redelivered);
                self.inbox(number).deliveries.push(delivery);
            }
            reply => {
                if let Method::Basic(basic::AMQPMethod::GetOk(got)) = &reply {
                    self.inbox(number).got = Some(self.read_content(got.delivery_tag, got.redelivered));
                }
                if let Method::Basic(basic::AMQPMethod::Return(_)) = &reply {
                    self.read_content(0, false);
                }
                self.inbox(number).replies.push_back(reply);
            }
        }
    }

    fn read_content(&mut self, tag: u64, is_redelivered: bool) -> Delivery {
        let (_, Frame::Header { body_bytes, properties }) = self.next_frame() else {
            panic!("the message has no header")
        };
        let mut body = Vec::new();
        while (body.len() as u64) < body_bytes {
            let (_, Frame::Body(part)) = self.next_frame() else { panic!("the body is incomplete") };
            body.extend_from_slice(&part);
        }
        let headers = Properties::decode(properties).unwrap().headers().unwrap();
        let body = String::from_utf8(body).unwrap();
        Delivery { tag, is_redelivered, headers: table::to_json(&headers).into(), body }
    }

    fn inbox(&mut self, number: u16) -> &mut Inbox {
        self.inboxes.entry(number).or_default()
    }

    /// Handles frames until `take` returns a value from a channel's inbox, or the broker closes the channel.
    #[track_caller]
    fn wait_for<T>(&mut self, number: u16, take: impl Fn(&mut Inbox) -> Option<T>) -> Result<T, Closed> {
        loop {
            if let Some(value) = take(self.inbox(number)) {
                return Ok(value);
            }
            if let Some(closed) = self.inbox(number).closed.clone().or(self.closed.clone()) {
                return Err(closed);
            }
            let frame = self.next_frame();
            self.handle(frame);
        }
    }
}

impl Channel {
    /// Opens a channel with confirms on a new connection to the default virtual host.
    pub(crate) fn open(broker: &TestBroker) -> Channel {
        Channel::open_in(broker, "/")
    }

    pub(crate) fn open_in(broker: &TestBroker, virtual_host: &str) -> Channel {
        Channel::open_with_limit(broker, virtual_host, 0)
    }

    /// Works like [`Self::open_in`], and agrees on a `channel_max`.
    pub(crate) fn open_with_limit(broker: &TestBroker, virtual_host: &str, channel_max: u16) -> Channel {
        use connection::AMQPMethod::{Open, StartOk, TuneOk};
        let mut wire = broker.connect(Port::Amqp);
        wire.send(&PROTOCOL_HEADER);
        let connection = Connection { wire, inboxes: BTreeMap::new(), closed: None };
        let control = Channel { connection: Rc::new(RefCell::new(connection)), number: 0 };
        control.reply().unwrap();
        let login = connection::StartOk {
            mechanism: "PLAIN".into(),
            response: "\0guest\0guest".into(),
            ..Default::default()
        };
        control.call(Method::Connection(StartOk(login))).unwrap();
        let tuning = connection::TuneOk { channel_max, frame_max: 0, heartbeat: 0 };
        control.send(Method::Connection(TuneOk(tuning)));
        control
            .call(Method::Connection(Open(connection::Open { virtual_host: virtual_host.into() })))
            .unwrap();
        let channel = control.sibling();
        channel.call(Method::Confirm(confirm::AMQPMethod::Select(Default::default()))).unwrap();
        channel
    }

    /// Opens another channel on the same connection, without confirms.
    pub(crate) fn sibling(&self) -> Channel {
        let number = self.connection.borrow().inboxes.len() as u16;
        self.try_sibling(number).unwrap()
    }

    /// Opens the channel with this number on the same connection.
    pub(crate) fn try_sibling(&self, number: u16) -> Result<Channel, Closed> {
        let channel = Channel { connection: Rc::clone(&self.connection), number };
        channel.call(Method::Channel(channel::AMQPMethod::Open(Default::default()))).map(|_| channel)
    }

    /// Opens another channel on the same connection, in transactional mode.
    pub(crate) fn transactional_sibling(&self) -> Channel {
        let channel = self.sibling();
        channel.call(Method::Tx(tx::AMQPMethod::Select(Default::default()))).unwrap();
        channel
    }

    pub(crate) fn send(&self, method: Method) {
        self.connection.borrow_mut().send(self.number, &method);
    }

    /// Waits for the next method that is not a delivery.
    #[track_caller]
    pub(crate) fn reply(&self) -> Result<Method, Closed> {
        self.connection.borrow_mut().wait_for(self.number, |inbox| inbox.replies.pop_front())
    }

    /// Returns whether a reply has arrived, without letting time pass.
    pub(crate) fn has_reply(&self) -> bool {
        let mut connection = self.connection.borrow_mut();
        while let Some(frame) = connection.wire.try_receive(split) {
            connection.handle(frame);
        }
        !connection.inbox(self.number).replies.is_empty()
    }

    #[track_caller]
    pub(crate) fn call(&self, method: Method) -> Result<Method, Closed> {
        self.send(method);
        self.reply()
    }

    /// Asks the broker to close the channel, and does not wait for the reply.
    pub(crate) fn begin_close(&self) {
        let close = channel::Close { reply_code: 200, ..Default::default() };
        self.send(Method::Channel(channel::AMQPMethod::Close(close)));
    }

    pub(crate) fn close_connection(self) {
        let close = connection::Close { reply_code: 200, ..Default::default() };
        let control = Channel { number: 0, ..self };
        control.call(Method::Connection(connection::AMQPMethod::Close(close))).unwrap();
    }

    /// Declares a queue, and returns the number of its ready messages.
    #[track_caller]
    pub(crate) fn try_declare(&self, declare: queue::Declare) -> Result<u32, Closed> {
        match self.call(Method::Queue(queue::AMQPMethod::Declare(declare)))? {
            Method::Queue(queue::AMQPMethod::DeclareOk(declared)) => Ok(declared.message_count),
            other => panic!("the reply to a declaration is {other:?}"),
        }
    }

    /// Declares a durable queue.
    #[track_caller]
    pub(crate) fn declare(&self, queue: &str, arguments: Value) {
        self.declare_with_durability(queue, true, arguments);
    }

    #[track_caller]
    pub(crate) fn declare_with_durability(&self, queue: &str, durable: bool, arguments: Value) {
        let arguments = table_of(&arguments);
        self.try_declare(queue::Declare { queue: queue.into(), durable, arguments, ..Default::default() })
            .unwrap();
    }

    #[track_caller]
    pub(crate) fn declare_exchange(&self, name: &str, kind: &str, arguments: Value) {
        let declare = exchange::Declare {
            exchange: name.into(),
            kind: kind.into(),
            arguments: table_of(&arguments),
            ..Default::default()
        };
        self.call(Method::Exchange(exchange::AMQPMethod::Declare(declare))).unwrap();
    }

    #[track_caller]
    pub(crate) fn bind(&self, queue: &str, exchange: &str, key: &str) {
        let bind = queue::Bind {
            queue: queue.into(),
            exchange: exchange.into(),
            routing_key: key.into(),
            ..Default::default()
        };
        self.call(Method::Queue(queue::AMQPMethod::Bind(bind))).unwrap();
    }

    /// Returns the number of ready messages.
    #[track_caller]
    pub(crate) fn count(&self, queue: &str) -> u32 {
        self.try_declare(queue::Declare { queue: queue.into(), passive: true, ..Default::default() }).unwrap()
    }

    #[track_caller]
    pub(crate) fn delete(&self, queue: &str) {
        let delete = queue::Delete { queue: queue.into(), ..Default::default() };
        self.call(Method::Queue(queue::AMQPMethod::Delete(delete))).unwrap();
    }

    #[track_caller]
    pub(crate) fn delete_if_empty(&self, queue: &str) -> Result<Method, Closed> {
        let delete = queue::Delete { queue: queue.into(), if_empty: true, ..Default::default() };
        self.call(Method::Queue(queue::AMQPMethod::Delete(delete)))
    }

    /// Sends a message, and does not wait for a confirm.
    pub(crate) fn send_message(&self, message: &Publication<'_>) {
        let mut properties = Properties::default();
        if !message.headers.is_null() {
            properties.set_headers(&table_of(&message.headers)).unwrap();
        }
        if let Some(expiration) = message.expiration {
            properties.set_string(Property::Expiration, expiration).unwrap();
        }
        let publish = basic::Publish {
            exchange: message.exchange.into(),
            routing_key: message.key.into(),
            mandatory: message.is_mandatory,
            ..Default::default()
        };
        self.send(Method::Basic(basic::AMQPMethod::Publish(publish)));
        let mut out = Vec::new();
        frame::put_header(&mut out, self.number, message.body.len(), &properties.encode());
        for part in message.body.as_bytes().chunks(BODY_FRAME_BYTES) {
            frame::put_body_head(&mut out, self.number, part.len());
            out.extend_from_slice(part);
            out.push(frame::END);
        }
        self.connection.borrow_mut().wire.send(&out);
    }

    /// Sends messages to a queue, and does not wait for confirms.
    pub(crate) fn send_all(&self, queue: &str, bodies: &[impl AsRef<str>]) {
        for body in bodies {
            self.send_message(&Publication { key: queue, body: body.as_ref(), ..Default::default() });
        }
    }

    #[track_caller]
    pub(crate) fn try_publish(&self, message: &Publication<'_>) -> Result<Confirm, Closed> {
        self.send_message(message);
        match self.reply()? {
            Method::Basic(basic::AMQPMethod::Ack(_)) => Ok(Confirm::Ack),
            Method::Basic(basic::AMQPMethod::Nack(_)) => Ok(Confirm::Nack),
            other => panic!("the reply to a message is {other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn publish(&self, message: &Publication<'_>) {
        assert_eq!(self.try_publish(message), Ok(Confirm::Ack));
    }

    /// Publishes messages to a queue, each after the confirm of the one before.
    #[track_caller]
    pub(crate) fn publish_all(&self, queue: &str, bodies: &[impl AsRef<str>]) {
        for body in bodies {
            self.publish(&Publication { key: queue, body: body.as_ref(), ..Default::default() });
        }
    }

    #[track_caller]
    pub(crate) fn commit(&self) {
        self.call(Method::Tx(tx::AMQPMethod::Commit(Default::default()))).unwrap();
    }

    /// Gets a message, which the channel then holds.
    #[track_caller]
    pub(crate) fn get(&self, queue: &str) -> Option<Delivery> {
        self.get_with(basic::Get { queue: queue.into(), no_ack: false })
    }

    #[track_caller]
    fn get_with(&self, get: basic::Get) -> Option<Delivery> {
        self.call(Method::Basic(basic::AMQPMethod::Get(get))).unwrap();
        self.connection.borrow_mut().inbox(self.number).got.take()
    }

    /// Removes the ready messages from a queue, and returns their bodies.
    #[track_caller]
    pub(crate) fn drain(&self, queue: &str) -> Vec<String> {
        let mut bodies = Vec::new();
        while let Some(message) = self.get_with(basic::Get { queue: queue.into(), no_ack: true }) {
            bodies.push(message.body);
        }
        bodies
    }

    #[track_caller]
    pub(crate) fn set_prefetch(&self, prefetch_count: u16) {
        self.call(Method::Basic(basic::AMQPMethod::Qos(basic::Qos { prefetch_count, global: false })))
            .unwrap();
    }

    /// Starts a consumer that acknowledges explicitly.
    #[track_caller]
    pub(crate) fn consume(&self, queue: &str) {
        let consume = basic::Consume { queue: queue.into(), ..Default::default() };
        self.call(Method::Basic(basic::AMQPMethod::Consume(consume))).unwrap();
    }

    /// Waits for the next deliveries to the channel's consumers.
    #[track_caller]
    pub(crate) fn receive(&self, count: usize) -> Vec<Delivery> {
        let take = |inbox: &mut Inbox| {
            if inbox.deliveries.len() < count {
                return None;
            }
            Some(inbox.deliveries.drain(..count).collect())
        };
        self.connection.borrow_mut().wait_for(self.number, take).unwrap()
    }

    #[track_caller]
    pub(crate) fn receive_bodies(&self, count: usize) -> Vec<String> {
        self.receive(count).into_iter().map(|message| message.body).collect()
    }

    pub(crate) fn acknowledge(&self, delivery_tag: u64) {
        self.send(Method::Basic(basic::AMQPMethod::Ack(basic::Ack { delivery_tag, multiple: false })));
    }

    pub(crate) fn requeue(&self, delivery_tag: u64) {
        self.send(Method::Basic(basic::AMQPMethod::Reject(basic::Reject { delivery_tag, requeue: true })));
    }

    /// Gets the next message and rejects it for good.
    #[track_caller]
    pub(crate) fn reject_next(&self, queue: &str) {
        let delivery_tag = self.get(queue).expect("the queue has a message").tag;
        self.send(Method::Basic(basic::AMQPMethod::Reject(basic::Reject { delivery_tag, requeue: false })));
    }
}
