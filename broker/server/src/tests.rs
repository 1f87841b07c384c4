//! Tests a whole broker on real ports, without bookies.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::BytesMut;
use magnetar_broker_metadata::config::BrokerConfig;
use magnetar_broker_metadata::namespace::Policies;
use magnetar_broker_pulsar::outbound::{ConnectionId, Outbound};
use magnetar_broker_topic::{AccessMode, AddProducer, Handle, ProducerKey};
use magnetar_common::Environment;
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::topic_name::TopicName;
use magnetar_ledger::{Client, ClientConfig};
use magnetar_proto_pulsar::frame::{self, Decoder, MAX_FRAME_SIZE};
use magnetar_proto_pulsar::{Command, api};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

async fn start(config: BrokerConfig) -> Result<Broker, StartError> {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let environment = Environment::system();
    let ledgers = Client::new(Arc::clone(&metadata), environment.clone(), ClientConfig::default());
    let ledgers = ledgers.await.expect("a ledger client");
    Broker::start(config, Default::default(), Stores { metadata, ledgers, tier: None }, environment).await
}

fn free_ports() -> BrokerConfig {
    BrokerConfig { broker_port: 0, http_port: 0, ..BrokerConfig::default() }
}

/// Connects and sends CONNECT. Returns the socket and the response.
async fn connect(address: SocketAddr) -> (TcpStream, Command) {
    let mut socket = TcpStream::connect(address).await.expect("a connection");
    let mut buffer = BytesMut::new();
    let connect = api::CommandConnect { client_version: "test".into(), ..Default::default() };
    frame::encode(connect.into(), &mut buffer);
    socket.write_all(&buffer).await.expect("a write");
    buffer.clear();
    loop {
        if let Some(frame) = Decoder::new(MAX_FRAME_SIZE).decode(&mut buffer).expect("a frame") {
            return (socket, frame.command);
        }
        assert_ne!(
            socket.read_buf(&mut buffer).await.expect("a read"),
            0,
            "the broker closed the connection without a response"
        );
    }
}

#[tokio::test]
async fn a_broker_serves_until_it_is_shut_down_and_then_disconnects_clients() {
    let broker = start(free_ports()).await.expect("a start");
    let (mut socket, answer) = connect(broker.broker_addr()).await;
    assert!(matches!(answer, Command::Connected(_)), "{answer:?}");
    let service = Arc::clone(broker.service());
    assert_eq!((service.connections.count(), service.connections.accepted()), (1, 1));
    assert_eq!(service.advertised.broker_url, format!("pulsar://{}", broker.broker_addr()));

    let broker_addr = broker.broker_addr();
    let http_addr = broker.http_addr();
    broker.shutdown().await;
    assert_eq!(socket.read(&mut [0; 16]).await.expect("an orderly end"), 0);
    assert_eq!(service.connections.count(), 0);
    assert!(TcpStream::connect(broker_addr).await.is_err() && TcpStream::connect(http_addr).await.is_err());
}

#[tokio::test]
async fn the_error_for_a_port_in_use_names_the_port_and_the_fix() {
    let first = start(free_ports()).await.expect("a start");
    for (broker_port, http_port, taken) in [
        (first.broker_addr().port(), 0, first.broker_addr()),
        (0, first.http_addr().port(), first.http_addr()),
    ] {
        let error =
            start(BrokerConfig { broker_port, http_port, ..free_ports() }).await.err().expect("a taken port");
        let text = error.to_string();
        assert!(text.contains(&taken.to_string()) && text.contains("choose another one"), "{text}");
    }
    first.shutdown().await;
}

#[tokio::test]
async fn connections_over_the_limit_are_closed_and_the_others_stay() {
    let broker = start(BrokerConfig { max_connections: 1, ..free_ports() }).await.expect("a start");
    let (_first, _) = connect(broker.broker_addr()).await;
    let mut second = TcpStream::connect(broker.broker_addr()).await.expect("the kernel accepts");
    assert_eq!(second.read(&mut [0; 16]).await.expect("an orderly end"), 0);
    assert_eq!(broker.service().connections.count(), 1);
    broker.shutdown().await;
}

fn producer(encrypted: bool) -> AddProducer {
    let connection = ConnectionId(u64::MAX);
    AddProducer {
        key: ProducerKey { connection, producer_id: 0 },
        request_id: 0,
        name: Some("p".into()),
        epoch: 0,
        access_mode: AccessMode::Shared,
        topic_epoch: None,
        user_provided_name: false,
        encrypted,
        metadata: Default::default(),
        schema_version: Default::default(),
        initial_subscription: None,
        client: Outbound::new(connection, "peer").client_of_topics(),
        welcome: Default::default(),
    }
}

/// Waits until the topic accepts (if `allowed`) or rejects a producer that does not encrypt.
async fn until_plain_producers(handle: &Handle, allowed: bool) {
    let waiting = async {
        while handle.add_producer(producer(false)).await.is_ok() != allowed {
            tokio::task::yield_now().await;
        }
    };
    let waited = tokio::time::timeout(std::time::Duration::from_secs(20), waiting).await;
    waited.expect("the topic applies the changed policies before the timeout");
}

#[tokio::test]
async fn a_loaded_topic_applies_changed_namespace_and_topic_policies() {
    let broker = start(free_ports()).await.expect("a start");
    let service = Arc::clone(broker.service());
    let topic = "non-persistent://public/default/t".parse::<TopicName>().expect("a name");
    let handle = service.topics.get_or_load(&topic, true).await.expect("a topic");
    until_plain_producers(&handle, true).await;
    let required = |record: &mut Policies| {
        record.others.insert("encryption_required".into(), true.into());
        Ok(())
    };
    service.store.update_namespace(topic.namespace(), required).await.expect("a change");
    until_plain_producers(&handle, false).await;
    handle.add_producer(producer(true)).await.expect("an encrypting producer is accepted");
    let own = |record: &mut serde_json::Map<String, serde_json::Value>| {
        record.insert("encryption_required".into(), false.into());
    };
    service.store.update_topic_policies(&topic, own).await.expect("a change");
    until_plain_producers(&handle, true).await;
    broker.shutdown().await;
}
