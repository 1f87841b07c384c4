//! Tests that the repairs of many ledgers share their connections.

use crate::cluster::{Cluster, options};
use crate::replication::{assert_complete, until, without_delays, written};
use futures::future::BoxFuture;
use magnetar_common::Environment;
use magnetar_common::net::{BindError, Listener, Network, Stream, TcpNetwork};
use magnetar_ledger::replication::AutoRecovery;
use magnetar_ledger::{Client, ClientConfig};
use magnetar_test_bookies::Bookies;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const LEDGERS: usize = 80;

#[derive(Default)]
struct CountingNetwork {
    connections: AtomicUsize,
}

impl Network for CountingNetwork {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        TcpNetwork.connect(address)
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>> {
        TcpNetwork.bind(address)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_opens_fewer_connections_than_it_repairs_ledgers() {
    let mut cluster = Cluster::start(3).await;
    let mut ledgers = Vec::new();
    for _ in 0..LEDGERS {
        let ledger = written(&cluster, options(), 1).await;
        assert_complete(&cluster, ledger).await;
        ledgers.push(ledger);
    }
    cluster.stop(0).await;
    cluster.start_bookie(3).await;
    let network = Arc::new(CountingNetwork::default());
    let env = Environment { network: network.clone(), ..Environment::system() };
    let client = Client::new(cluster.metadata.clone(), env, ClientConfig::default()).await.expect("a client");
    let recovery = AutoRecovery::start(client, Bookies::id(1), without_delays()).await.expect("started");
    for ledger in ledgers {
        until("replaced", async || {
            let record = cluster.client.metadata(ledger).await.expect("metadata");
            !record.last_segment().1.contains(&Bookies::id(0))
        })
        .await;
        assert_complete(&cluster, ledger).await;
    }
    let connections = network.connections.load(Ordering::Relaxed);
    assert!(connections < LEDGERS, "the worker opened {connections} connections");
    recovery.stop().await;
}
