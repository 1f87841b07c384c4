#![expect(deprecated, reason = "these items are under test")]

use std::sync::Arc;

use bytes::BytesMut;
use futures::future::BoxFuture;
use magnetar_common::Environment;
use magnetar_common::metadata::{MemoryStore, SharedMetadata};
use magnetar_common::net::Stream;
use magnetar_common::topic_name::TopicName;
use magnetar_ledger::{Client, ClientConfig};
use magnetar_proto::pulsar::frame::{self, Decoder, MAX_FRAME_SIZE};
use magnetar_proto::pulsar::{Command, api};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::config::BrokerConfig;
use crate::namespace::NamespaceStore;
use crate::policies::{self, PolicyError, PolicySource, StoredPolicies, TopicPolicies};
use crate::protocol::{self, outbound::ConnectionId};
use crate::service::{Broker, peer};

async fn start() -> Broker {
    let metadata: SharedMetadata = Arc::new(MemoryStore::new());
    let environment = Environment::system();
    let ledgers = Client::new(metadata.clone(), environment.clone(), ClientConfig::default()).await.unwrap();
    let config = BrokerConfig { broker_port: 0, http_port: 0, ..BrokerConfig::default() };
    Broker::start(config, metadata, ledgers, environment).await.unwrap()
}

#[tokio::test]
async fn serve_answers_a_client_on_any_stream_until_it_disconnects() {
    let broker = start().await;
    let (mut client, server) = tokio::io::duplex(4096);
    let (reader, writer) = tokio::io::split(server);
    let stream = Stream { reader: Box::new(reader), writer: Box::new(writer), peer: "test".into() };
    let served = tokio::spawn(protocol::serve(Arc::clone(broker.service()), stream, ConnectionId(1)));

    let mut buffer = BytesMut::new();
    frame::encode(api::CommandConnect::default().into(), &mut buffer);
    client.write_all_buf(&mut buffer).await.unwrap();
    let answer = loop {
        assert_ne!(client.read_buf(&mut buffer).await.unwrap(), 0, "the broker closed the connection");
        if let Some(frame) = Decoder::new(MAX_FRAME_SIZE).decode(&mut buffer).unwrap() {
            break frame.command;
        }
    };
    assert!(matches!(answer, Command::Connected(_)), "{answer:?}");
    drop(client);
    served.await.unwrap();
    broker.shutdown().await;
}

#[tokio::test]
async fn a_peer_call_returns_a_redirect_with_its_chunked_body() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let server = tokio::spawn(async move {
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut request = Vec::new();
        while !request.ends_with(b"\r\n\r\n{}") {
            assert_ne!(socket.read_buf(&mut request).await.unwrap(), 0);
        }
        let head =
            "HTTP/1.1 307 Moved\r\nLocation: http://other:80/a?b\r\nTransfer-Encoding: chunked\r\n\r\n";
        socket.write_all(format!("{head}2\r\nhi\r\n0\r\n\r\n").as_bytes()).await.unwrap();
        request
    });
    let answer = peer::call(&Environment::system(), &url, "PUT", "/path", b"{}").await.unwrap();
    assert!(server.await.unwrap().starts_with(b"PUT /path HTTP/1.1\r\n"));
    assert_eq!((answer.status, answer.body.as_slice()), (307, &b"hi"[..]));
    assert_eq!(answer.location(), Some(("http://other:80".into(), "/a?b".into())));
}

/// A policy source that reports each call of `changed` on a channel.
struct Observed(StoredPolicies, mpsc::UnboundedSender<()>);

impl PolicySource for Observed {
    fn of(&self, topic: &TopicName) -> BoxFuture<'static, Result<TopicPolicies, PolicyError>> {
        self.0.of(topic)
    }

    fn changed(&self) {
        let _ = self.1.send(());
    }
}

#[tokio::test]
async fn follow_notifies_the_source_at_once_and_after_a_policy_changes() {
    let broker = start().await;
    let service = broker.service();
    let topic: TopicName = "persistent://public/default/t".parse().unwrap();
    let (sender, mut changes) = mpsc::unbounded_channel();
    let source = Arc::new(Observed(StoredPolicies(NamespaceStore::new(service.metadata.clone())), sender));
    let following = policies::follow(
        service.metadata.clone(),
        service.topics.clone(),
        source.clone(),
        service.clock.clone(),
    );
    assert_eq!(changes.try_recv(), Ok(()));
    let following = tokio::spawn(following);
    assert!(!source.of(&topic).await.unwrap().deduplication);

    let url = format!("http://{}", broker.http_addr());
    let path = "/admin/v2/namespaces/public/default/deduplication";
    assert_eq!(peer::call(&service.environment, &url, "POST", path, b"true").await.unwrap().status, 204);
    assert_eq!(changes.recv().await, Some(()));
    assert!(source.of(&topic).await.unwrap().deduplication);
    following.abort();
    broker.shutdown().await;
}
