//! Provides the scripted client for these tests, and a broker service without ledgers for it to connect to.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::BoxFuture;
use magnetar_broker_cluster::loading::{LoadTopic, Purpose};
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::{ClusterData, bootstrap};
use magnetar_broker_scalable as controller;
use magnetar_broker_topic::{Handle, TopicError};
use magnetar_common::Environment;
use magnetar_common::clock::{ManualClock, SharedClock};
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::net::{Link, Stream};
use magnetar_common::shutdown::Signal;
use magnetar_common::topic_name::TopicName;
use magnetar_proto_pulsar::frame::{self, Decoder, Frame, MAX_FRAME_SIZE};
use magnetar_proto_pulsar::{Command, api};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinHandle;

use crate::connection::serve;

/// Timeout for every wait in these tests. It is long enough for any machine, so reaching it means that the
/// test has failed.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A topic loader that always fails.
struct NoTopics;

impl LoadTopic for NoTopics {
    fn load(&self, _topic: TopicName, _: Purpose) -> BoxFuture<'static, Result<Handle, TopicError>> {
        std::future::ready(Err(TopicError::NotReady("no ledgers in this test".into()))).boxed()
    }
}

/// A broker service with a manual clock.
pub(super) struct TestService {
    pub(super) service: Arc<BrokerService>,
    pub(super) clock: Arc<ManualClock>,
}

impl TestService {
    pub(super) async fn new() -> Self {
        let metadata: SharedMetadata = Arc::new(MemoryStore::new());
        bootstrap(&metadata, "standalone", &ClusterData::default(), 4).await.expect("a new cluster");
        let clock = ManualClock::new();
        let environment = Environment { clock: Arc::clone(&clock) as SharedClock, ..Environment::system() };
        let advertised = Owner {
            broker_url: "pulsar://127.0.0.1:6650".into(),
            http_url: "http://127.0.0.1:8080".into(),
            ..Owner::default()
        };
        let config = BrokerConfig::default();
        let service = BrokerService::new(
            Node::alone(config, metadata, environment, advertised, Arc::new(NoTopics)),
            Default::default(),
        );
        tokio::spawn(controller::follow_records(Arc::clone(&service), Signal::new()));
        TestService { service, clock }
    }

    /// Opens a connection without sending CONNECT.
    pub(super) fn dial(&self) -> Peer {
        let (near, far) = tokio::io::duplex(64 * 1024);
        let (reader, writer) = tokio::io::split(near);
        let stream = Stream { reader: Box::new(reader), writer: Box::new(writer), peer: "peer".into() };
        let service = Arc::clone(&self.service);
        let served = tokio::spawn(serve(service, stream, Link::plain("peer"), Duration::MAX));
        Peer { socket: far, buffer: BytesMut::new(), served }
    }

    /// Opens a connection and completes the handshake.
    pub(super) async fn connect(&self) -> Peer {
        let mut peer = self.dial();
        peer.send(connect(21)).await;
        match peer.receive().await {
            Some(Command::Connected(_)) => peer,
            other => panic!("expected CONNECTED, got {other:?}"),
        }
    }
}

pub(super) fn connect(protocol_version: i32) -> api::CommandConnect {
    api::CommandConnect {
        client_version: "test 1".into(),
        protocol_version: Some(protocol_version),
        ..Default::default()
    }
}

pub(super) struct Peer {
    socket: DuplexStream,
    buffer: BytesMut,
    served: JoinHandle<()>,
}

impl Peer {
    pub(super) async fn send(&mut self, command: impl Into<Command>) {
        let mut frame = BytesMut::new();
        frame::encode(command.into(), &mut frame);
        self.send_bytes(&frame).await;
    }

    pub(super) async fn send_with_payload(&mut self, command: impl Into<Command>, payload: Bytes) {
        let mut frame = BytesMut::new();
        frame::encode_with_payload(command.into(), payload.len(), &mut frame);
        frame.extend_from_slice(&payload);
        self.send_bytes(&frame).await;
    }

    /// Writes raw bytes. A write error is ignored, because the frames that the broker sent before closing can
    /// still be read.
    pub(super) async fn send_bytes(&mut self, bytes: &[u8]) {
        let _ = self.socket.write_all(bytes).await;
    }

    /// Returns the next command, or `None` if the broker closed the connection.
    pub(super) async fn receive(&mut self) -> Option<Command> {
        tokio::time::timeout(TIMEOUT, self.next_frame())
            .await
            .expect("the broker responds before the timeout")
            .map(|f| f.command)
    }

    async fn next_frame(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = Decoder::new(MAX_FRAME_SIZE).decode(&mut self.buffer).expect("a frame") {
                return Some(frame);
            }
            if self.socket.read_buf(&mut self.buffer).await.unwrap_or(0) == 0 {
                return None;
            }
        }
    }

    /// Checks that the broker closes the connection without sending anything more, and that its task ends
    /// without a panic.
    pub(super) async fn closed(mut self) {
        assert_eq!(self.receive().await, None);
        self.served.await.expect("the connection's task does not panic");
    }

    /// Disconnects, and checks that the broker's task ends without a panic.
    pub(super) async fn hang_up(self) {
        drop(self.socket);
        tokio::time::timeout(TIMEOUT, self.served)
            .await
            .expect("the connection's task ends before the timeout")
            .expect("the connection's task does not panic");
    }

    /// Checks that the broker responds to a PING.
    pub(super) async fn is_alive(&mut self) {
        self.send(api::CommandPing {}).await;
        assert_eq!(self.receive().await, Some(Command::Pong(api::CommandPong {})));
    }
}
