//! Defines the client side of a protocol, to the extent that the conformance cases need it.

use bytes::{Bytes, BytesMut};
use magnetar_common::net::{ReadHalf, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::Broker;

/// A failure, classified as the protocol's official clients would interpret it.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Unauthenticated,
    Forbidden,
    /// An error after which clients retry.
    Retriable,
    /// The connection or the stream has ended. Clients reconnect.
    Closed,
    Other(String),
}

pub(super) type Outcome<T = ()> = Result<T, Failure>;

/// A test client on one connection, with at most one producer or one consumer. Topics are named
/// `tenant/namespace/topic`.
pub(super) trait Driver: Sized {
    /// Whether a connection logs in once. Otherwise each request carries the credentials.
    const LOGS_IN_ONCE: bool = true;

    /// Returns the `host:port` on which the broker serves this protocol.
    fn address(broker: &Broker) -> String;

    fn new(wire: Wire) -> Self;

    fn wire(&mut self) -> &mut Wire;

    async fn login(&mut self, token: &str) -> Outcome;

    /// Performs the steps that the protocol requires before the first message can be published.
    async fn open_producer(&mut self, _topic: &str) -> Outcome {
        Ok(())
    }

    /// Encodes a request that publishes one message. The payload is ASCII text.
    fn encode_publish(&mut self, topic: &str, payload: &str) -> Vec<u8>;

    /// Reads the response to a publish request.
    async fn receipt(&mut self) -> Outcome;

    /// Starts consuming at the topic's first message.
    async fn subscribe(&mut self, topic: &str) -> Outcome;

    /// Requests the available messages, for protocols in which the client must poll. Does not read the
    /// response.
    fn request_messages(&mut self) {}

    /// Returns the payload of the next message.
    async fn receive(&mut self) -> Outcome<String>;

    /// Waits until the broker has ended the consumer's session.
    async fn ended(&mut self) {
        self.wire().closed().await;
    }

    async fn publish(&mut self, topic: &str, payload: &str) -> Outcome {
        let request = self.encode_publish(topic, payload);
        self.wire().send(&request);
        self.receipt().await
    }
}

/// A connection whose writes never block the test.
pub(super) struct Wire {
    reader: ReadHalf,
    outgoing: mpsc::UnboundedSender<Vec<u8>>,
    pub(super) buffer: BytesMut,
}

impl Wire {
    pub(super) fn new(Stream { reader, mut writer, .. }: Stream) -> Self {
        let (outgoing, mut queued) = mpsc::unbounded_channel::<Vec<u8>>();
        tokio::spawn(async move {
            while let Some(bytes) = queued.recv().await
                && writer.write_all(&bytes).await.is_ok()
            {}
        });
        Self { reader, outgoing, buffer: BytesMut::new() }
    }

    /// Queues bytes for sending. If the connection is closed, the next read reports that.
    pub(super) fn send(&self, bytes: &[u8]) {
        let _ = self.outgoing.send(bytes.to_vec());
    }

    /// Reads at least one more byte into the buffer.
    pub(super) async fn fill(&mut self) -> Outcome {
        self.buffer.reserve(64 << 10);
        match self.reader.read_buf(&mut self.buffer).await {
            Ok(0) | Err(_) => Err(Failure::Closed),
            Ok(_) => Ok(()),
        }
    }

    pub(super) async fn read(&mut self, bytes: usize) -> Outcome<Bytes> {
        while self.buffer.len() < bytes {
            self.fill().await?;
        }
        Ok(self.buffer.split_to(bytes).freeze())
    }

    pub(super) async fn closed(&mut self) {
        while self.fill().await.is_ok() {}
    }
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
