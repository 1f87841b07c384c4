//! Implements the conformance driver for RocketMQ's gRPC API. The access key names a topic's namespace.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::http::Request;
use bytes::{Buf, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use magnetar_common::net::Stream;
use magnetar_common::shutdown::Signal;
use magnetar_common::text::hex;
use magnetar_proto_rocketmq::grpc::{self as api, code};
use prost::Message;

use super::driver::{Driver, Failure, Login, Outcome, Transport, USER, split_topic, text};
use super::rocketmq::{PARALLEL_PULLS, RocketMq, sign};
use super::site::ACME;
use crate::Broker;

/// Size of the flag and the length that precede a message.
const PREFIX_BYTES: usize = 5;
const DATE: &str = "20260101T000000Z";

/// An HTTP/2 connection. Bytes that a case sends are the body of a `SendMessage` call.
pub(super) struct Http2 {
    /// The handle is missing if the broker closed the connection during the handshake.
    requests: Option<SendRequest<Bytes>>,
    closed: Signal,
    /// The token that is sent with every call, or `None` if calls are signed with the access key.
    token: Option<String>,
    namespace: String,
    sending: Option<Call>,
}

pub(super) struct Call {
    request: SendStream<Bytes>,
    response: ResponseFuture,
}

pub(super) struct Grpc {
    wire: Http2,
    topic: String,
    /// Each client has a group of its own, because the cases expect each consumer to receive every message.
    group: String,
    /// The calls whose responses have not been read.
    pub(super) unread: VecDeque<Call>,
    telemetry: Vec<(SendStream<Bytes>, RecvStream)>,
    popped: VecDeque<String>,
}

pub(super) fn frame(message: &impl Message) -> Vec<u8> {
    [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
}

pub(super) fn resource(name: &str) -> Option<api::Resource> {
    Some(api::Resource { namespace: String::new(), name: name.into() })
}

/// Checks the status with which every response starts.
fn check(response: &Bytes) -> Outcome {
    let status = api::StatusResponse::decode(response.clone()).expect("a response").status.expect("a status");
    let failure = match status.code {
        code::OK | code::NO_MESSAGE => return Ok(()),
        code::UNAUTHORIZED => Failure::Unauthenticated,
        code::FORBIDDEN => Failure::Forbidden,
        code::INTERNAL_ERROR | code::TOO_MANY_REQUESTS => Failure::Retriable,
        _ => Failure::Other(status.message.clone()),
    };
    Err(failure.unless_exhausted(&status.message))
}

impl Call {
    /// Ends the request, and returns the messages of the response.
    async fn finish(mut self) -> Outcome<Vec<Bytes>> {
        // The broker may have responded and reset the stream already.
        let _ = self.request.send_data(Bytes::new(), true);
        let mut body = self.response.await.map_err(|_| Failure::Closed)?.into_body();
        let mut bytes = BytesMut::new();
        while let Some(Ok(data)) = body.data().await {
            let _ = body.flow_control().release_capacity(data.len());
            bytes.extend_from_slice(&data);
        }
        let mut messages = Vec::new();
        while bytes.len() >= PREFIX_BYTES {
            bytes.advance(1);
            let length = bytes.get_u32() as usize;
            if bytes.len() < length {
                return Err(Failure::Closed);
            }
            messages.push(bytes.split_to(length).freeze());
        }
        check(messages.first().ok_or(Failure::Closed)?)?;
        Ok(messages)
    }
}

impl Http2 {
    fn start(&self, method: &str) -> Option<Call> {
        let request = Request::post(format!("http://broker/apache.rocketmq.v2.MessagingService/{method}"));
        let request = match &self.token {
            Some(token) => request
                .header("authorization", format!("MQv2-HMAC-SHA1 Credential={}", self.namespace))
                .header("x-mq-session-token", token),
            None => {
                let signature = hex(&sign([DATE.as_bytes()]));
                request
                    .header(
                        "authorization",
                        format!("MQv2-HMAC-SHA1 Credential={USER}, Signature={signature}"),
                    )
                    .header("x-mq-date-time", DATE)
            }
        };
        let (response, request) =
            self.requests.clone()?.send_request(request.body(()).expect("a request"), false).ok()?;
        Some(Call { request, response })
    }
}

impl Transport for Http2 {
    async fn open(stream: Stream) -> Self {
        let (requests, connection) =
            h2::client::handshake(tokio::io::join(stream.reader, stream.writer)).await.ok().unzip();
        let closed = Signal::new();
        let signal = closed.clone();
        tokio::spawn(async move {
            if let Some(connection) = connection {
                let _ = connection.await;
            }
            signal.trigger();
        });
        Self { requests, closed, token: Some(String::new()), namespace: String::new(), sending: None }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.sending = self.sending.take().or_else(|| self.start("SendMessage"));
        if let Some(call) = &mut self.sending {
            let _ = call.request.send_data(Bytes::copy_from_slice(bytes), false);
        }
    }

    async fn closed(&mut self) {
        self.closed.triggered().await;
    }
}

impl Grpc {
    /// Starts a call in the topic's namespace, and leaves its request open.
    pub(super) fn start(&mut self, method: &str, topic: &str, request: Vec<u8>) -> Outcome<Call> {
        self.wire.namespace = split_topic(topic).0.to_owned();
        let mut call = self.wire.start(method).ok_or(Failure::Closed)?;
        call.request.send_data(request.into(), false).map_err(|_| Failure::Closed)?;
        Ok(call)
    }

    pub(super) async fn call(&mut self, method: &str, topic: &str, request: Vec<u8>) -> Outcome {
        self.start(method, topic, request)?.finish().await.map(drop)
    }

    /// Announces a producer on a telemetry stream, which stays open.
    pub(super) async fn open_telemetry(&mut self, topic: &str) -> Outcome {
        let publishing =
            api::Publishing { topics: Vec::from_iter(resource(split_topic(topic).1)), ..Default::default() };
        let settings = api::Settings { publishing: Some(publishing), ..Default::default() };
        let announcement = frame(&api::Telemetry { settings: Some(settings), ..Default::default() });
        let Call { request, response } = self.start("Telemetry", topic, announcement)?;
        let mut body = response.await.map_err(|_| Failure::Closed)?.into_body();
        let first = body.data().await.and_then(Result::ok).ok_or(Failure::Closed)?;
        let _ = body.flow_control().release_capacity(first.len());
        self.telemetry.push((request, body));
        check(&first.slice(PREFIX_BYTES..))
    }

    /// Encodes a request for messages that waits at most `wait_seconds` for the first one.
    pub(super) fn encode_receive(&self, topic: &str, wait_seconds: i64) -> Vec<u8> {
        frame(&api::ReceiveRequest {
            group: resource(&self.group),
            queue: Some(api::Queue { topic: resource(split_topic(topic).1), ..Default::default() }),
            batch_size: 1_000,
            invisible_for: Some(api::Duration { seconds: 3_600, nanos: 0 }),
            polling_timeout: Some(api::Duration { seconds: wait_seconds, nanos: 0 }),
            ..Default::default()
        })
    }

    fn start_receiving(&mut self) -> Outcome {
        let topic = self.topic.clone();
        let call = self.start("ReceiveMessage", &topic, self.encode_receive(&topic, 0))?;
        self.unread.push_back(call);
        Ok(())
    }

    async fn pop(&mut self) -> Outcome {
        self.request_messages();
        for item in self.unread.pop_front().ok_or(Failure::Closed)?.finish().await? {
            let message = api::ReceiveResponse::decode(item).expect("a response").message;
            self.popped.extend(message.map(|message| text(&message.body)));
        }
        Ok(())
    }
}

impl Driver for Grpc {
    const HAS_GROUPS: bool = true;
    const LOGS_IN_ONCE: bool = false;

    type Wire = Http2;

    fn address(broker: &Broker) -> String {
        RocketMq::address(broker)
    }

    fn new(wire: Http2) -> Self {
        static GROUPS: AtomicU64 = AtomicU64::new(0);
        let group = format!("group-{}", GROUPS.fetch_add(1, Ordering::Relaxed));
        Self {
            wire,
            topic: String::new(),
            group,
            unread: VecDeque::new(),
            telemetry: Vec::new(),
            popped: VecDeque::new(),
        }
    }

    fn wire(&mut self) -> &mut Http2 {
        &mut self.wire
    }

    /// The API has no login, so this makes a call and expects only that it is authenticated.
    async fn login(&mut self, login: Login<'_>) -> Outcome {
        self.wire.token = login.token();
        match self.call("Heartbeat", ACME, frame(&api::Empty {})).await {
            Err(Failure::Forbidden) => Ok(()),
            outcome => outcome,
        }
    }

    fn encode_publish(&mut self, topic: &str, payload: &str) -> Vec<u8> {
        let (namespace, name) = split_topic(topic);
        self.wire.namespace = namespace.to_owned();
        let message =
            api::Message { topic: resource(name), body: payload.to_owned().into(), ..Default::default() };
        frame(&api::SendRequest { messages: vec![message] })
    }

    async fn receipt(&mut self) -> Outcome {
        self.wire.sending.take().ok_or(Failure::Closed)?.finish().await.map(drop)
    }

    async fn subscribe(&mut self, topic: &str) -> Outcome {
        self.topic = topic.to_owned();
        self.pop().await
    }

    fn request_messages(&mut self) {
        if self.unread.is_empty() {
            // The next read reports a closed connection.
            let _ = self.start_receiving();
        }
    }

    async fn request_backlog(&mut self, topic: &str) -> Outcome {
        self.topic = topic.to_owned();
        (0..PARALLEL_PULLS).try_for_each(|_| self.start_receiving())
    }

    /// The broker refuses the call and keeps the connection.
    async fn refused(&mut self) {
        assert_eq!(self.receipt().await, Err(Failure::Unauthenticated));
    }

    async fn receive(&mut self) -> Outcome<String> {
        loop {
            if let Some(payload) = self.popped.pop_front() {
                return Ok(payload);
            }
            self.pop().await?;
        }
    }
}
