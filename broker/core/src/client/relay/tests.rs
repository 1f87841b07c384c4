//! Tests relay connections against a scripted owner, with a manual clock.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use magnetar_broker_cluster::calls::http::PeerClient;
use magnetar_broker_topic::{Attached, TopicEvent};
use magnetar_common::Environment;
use magnetar_common::clock::ManualClock;
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::net::{Listener, Network, PrivateNetwork, Stream};
use magnetar_proto_pulsar::frame::{self, Decoder, MAX_FRAME_SIZE};
use magnetar_proto_pulsar::{Command, api};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;

use super::connection::Connection;
use super::{Lane, Relay, TENANT_CONNECTIONS_MAX, Traffic};

struct Fixture {
    relay: Relay,
    peers: PeerClient,
    clock: Arc<ManualClock>,
    port: Box<dyn Listener>,
}

/// The owner's end of a connection.
struct OwnerConnection {
    stream: Stream,
    buffer: BytesMut,
}

impl Fixture {
    async fn new(credentials: CredentialsFrom) -> Self {
        let clock = ManualClock::new();
        let network = Arc::new(PrivateNetwork::default());
        let port = network.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let environment = Environment { network, clock: Arc::clone(&clock) as _, ..Environment::system() };
        Fixture {
            relay: Relay::default(),
            peers: PeerClient::new(environment, None, credentials),
            clock,
            port,
        }
    }

    fn connection(&self, tenant: &str, traffic: Traffic) -> Arc<Connection> {
        let lane = Lane { address: self.port.local_addr().to_string(), tenant: Some(tenant.into()), traffic };
        self.relay.connection(&self.peers, lane, 1 << 20)
    }

    /// Accepts a login, and returns when the connection has answered a ping.
    async fn accept(&self) -> (OwnerConnection, api::CommandConnect) {
        let mut owner =
            OwnerConnection { stream: self.port.accept().await.unwrap(), buffer: BytesMut::new() };
        let Some(Command::Connect(connect)) = owner.next().await else { panic!("expected CONNECT") };
        owner.send(api::CommandConnected::default().into()).await;
        owner.ping().await;
        (owner, *connect)
    }

    /// Moves the clock a second at a time, and lets the connection's task run after each step.
    async fn pass(&self, seconds: u32) {
        for _ in 0..seconds {
            self.clock.advance(Duration::from_secs(1));
            for _ in 0..4 {
                tokio::task::yield_now().await;
            }
        }
    }
}

impl OwnerConnection {
    /// Returns the next command that is not a ping, or `None` at the end of the connection.
    async fn next(&mut self) -> Option<Command> {
        loop {
            match Decoder::new(MAX_FRAME_SIZE).decode(&mut self.buffer).unwrap().map(|frame| frame.command) {
                Some(Command::Ping(_)) => continue,
                Some(command) => return Some(command),
                None => {}
            }
            if self.stream.reader.read_buf(&mut self.buffer).await.unwrap() == 0 {
                return None;
            }
        }
    }

    async fn send(&mut self, command: Command) {
        let mut bytes = BytesMut::new();
        frame::encode(command, &mut bytes);
        self.stream.writer.write_all(&bytes).await.unwrap();
    }

    async fn ping(&mut self) {
        self.send(api::CommandPing {}.into()).await;
        assert!(matches!(self.next().await, Some(Command::Pong(_))));
    }
}

#[tokio::test]
async fn an_owner_that_stops_pinging_counts_as_dead_and_its_producers_are_detached() {
    let scene = Fixture::new(CredentialsFrom::Nowhere).await;
    let (sender, mut events) = mpsc::unbounded_channel();
    let listener = Arc::new(move |event: TopicEvent| sender.send(event).unwrap());
    let member = scene.connection("a", Traffic::Producers).join(Attached::Producer, listener).unwrap();
    let (mut owner, _) = scene.accept().await;
    for _ in 0..10 {
        scene.pass(10).await;
        owner.ping().await;
    }
    assert!(events.is_empty());
    scene.pass(25).await;
    assert!(matches!(events.try_recv(), Ok(TopicEvent::Detached { .. })));
    assert!(!Arc::ptr_eq(&member.connection, &scene.connection("a", Traffic::Producers)));
}

#[tokio::test]
async fn a_connection_without_producers_is_closed_within_a_minute() {
    let scene = Fixture::new(CredentialsFrom::Nowhere).await;
    let connection = scene.connection("a", Traffic::Producers);
    let (mut owner, _) = scene.accept().await;
    drop(Arc::clone(&connection).join(Attached::Producer, Arc::new(|_: TopicEvent| {})).unwrap());
    assert!(matches!(owner.next().await, Some(Command::CloseProducer(_))));
    for _ in 0..5 {
        scene.pass(10).await;
        owner.ping().await;
    }
    scene.pass(10).await;
    assert!(connection.is_closed());
    assert_eq!(owner.next().await, None);
}

#[tokio::test]
async fn a_challenge_is_answered_with_the_renewed_token() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "first").unwrap();
    let scene = Fixture::new(CredentialsFrom::TokenFile(file.path().into())).await;
    let _connection = scene.connection("a", Traffic::Producers);
    let (mut owner, connect) = scene.accept().await;
    assert_eq!((connect.auth_method_name(), connect.auth_data()), ("token", &b"first"[..]));
    std::fs::write(file.path(), "second").unwrap();
    owner.send(api::CommandAuthChallenge::default().into()).await;
    let Some(Command::AuthResponse(answer)) = owner.next().await else { panic!("expected AUTH_RESPONSE") };
    assert_eq!(answer.response.unwrap().auth_data(), b"second");
}

#[tokio::test]
async fn tenants_have_their_own_connections_up_to_a_limit() {
    let scene = Fixture::new(CredentialsFrom::Nowhere).await;
    let first = scene.connection("a", Traffic::Producers);
    assert!(Arc::ptr_eq(&first, &scene.connection("a", Traffic::Producers)));
    assert!(!Arc::ptr_eq(&first, &scene.connection("a", Traffic::Consumers)));
    assert!(!Arc::ptr_eq(&first, &scene.connection("b", Traffic::Producers)));
    for tenant in 0..100 {
        scene.connection(&tenant.to_string(), Traffic::Producers);
    }
    assert_eq!(scene.relay.connections.lock().len(), TENANT_CONNECTIONS_MAX + 1);
}
