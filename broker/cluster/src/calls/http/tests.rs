//! Tests the connection pool against a scripted in-process broker.

use std::collections::VecDeque;

use magnetar_common::net::{Network, PrivateNetwork};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use super::*;

/// A pseudo-status that makes the scripted broker close the connection instead of responding.
const HANG_UP: u16 = 0;

struct ScriptedBroker {
    client: PeerClient,
    broker: Owner,
    /// The number of the connection and the method of each request that has arrived.
    seen: Arc<Mutex<Vec<String>>>,
}

impl ScriptedBroker {
    /// Starts a scripted broker that responds to successive requests with these statuses.
    async fn start(statuses: &[u16]) -> Self {
        let network = Arc::new(PrivateNetwork::default());
        let listener = network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let broker = Owner { http_url: format!("http://{}", listener.local_addr()), ..Owner::default() };
        let seen = Arc::new(Mutex::new(Vec::new()));
        let statuses = Arc::new(Mutex::new(VecDeque::from(statuses.to_vec())));
        let log = Arc::clone(&seen);
        tokio::spawn(async move {
            let mut number = 0;
            while let Ok(stream) = listener.accept().await {
                tokio::spawn(answer(stream, number, Arc::clone(&statuses), Arc::clone(&log)));
                number += 1;
            }
        });
        let environment = Environment { network, ..Environment::system() };
        ScriptedBroker { client: PeerClient::new(environment, None, CredentialsFrom::Nowhere), broker, seen }
    }

    async fn call(&self, method: Method) -> Option<u16> {
        let status = self.client.call(&self.broker, method, "/", "").await.ok().map(|answer| answer.status);
        // Yielding lets the connection's task return the connection to the pool.
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        status
    }
}

async fn answer(
    mut stream: Stream,
    number: u32,
    statuses: Arc<Mutex<VecDeque<u16>>>,
    seen: Arc<Mutex<Vec<String>>>,
) {
    let mut lines = BufReader::new(stream.reader).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if let Some(method) = line.strip_suffix(" / HTTP/1.1") {
            seen.lock().push(format!("{number} {method}"));
        } else if line.is_empty() {
            let status = statuses.lock().pop_front().expect("no more requests than statuses");
            if status == HANG_UP {
                return;
            }
            let head = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
            stream.writer.write_all(head.as_bytes()).await.expect("a write");
        }
    }
}

#[tokio::test]
async fn calls_share_a_connection_until_it_is_refused_as_unauthenticated() {
    let peer = ScriptedBroker::start(&[200, 200, 401, 200]).await;
    for method in [Method::GET, Method::PUT, Method::GET, Method::GET] {
        assert!(peer.call(method).await.is_some());
    }
    assert_eq!(*peer.seen.lock(), ["0 GET", "0 PUT", "0 GET", "1 GET"]);
}

#[tokio::test]
async fn a_call_that_changes_something_is_not_repeated_when_its_connection_breaks() {
    for method in [Method::PUT, Method::POST, Method::DELETE] {
        let peer = ScriptedBroker::start(&[200, HANG_UP, 200]).await;
        assert_eq!(peer.call(Method::GET).await, Some(200));
        assert_eq!(peer.call(method.clone()).await, None);
        assert_eq!(*peer.seen.lock(), ["0 GET".to_owned(), format!("0 {method}")]);
    }
}

#[tokio::test]
async fn a_read_is_repeated_once_when_its_connection_breaks() {
    let peer = ScriptedBroker::start(&[HANG_UP, 200, HANG_UP, HANG_UP]).await;
    assert_eq!(peer.call(Method::GET).await, Some(200));
    assert_eq!(peer.call(Method::GET).await, None);
    assert_eq!(*peer.seen.lock(), ["0 GET", "1 GET", "1 GET", "2 GET"]);
}
