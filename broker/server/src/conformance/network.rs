//! Provides an in-memory network whose idle connections have no buffers.
//!
//! `PrivateNetwork` allocates 32 KiB for each connection, which would be a third of the heap that the cases allow when
//! a tenant opens all its connections.

use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;

use futures::FutureExt;
use futures::future::{self, BoxFuture};
use magnetar_common::net::{BindError, Listener, Network, Stream};
use tokio::io::duplex;
use tokio::sync::mpsc;

/// Number of unread bytes in one direction at which writes wait.
const CAPACITY_BYTES: usize = 256 << 10;

/// The queue of new connections of each port. The first one belongs to port 1.
#[derive(Default)]
pub(super) struct MemoryNetwork(Mutex<Vec<mpsc::UnboundedSender<Stream>>>);

struct Port {
    address: SocketAddr,
    connections: tokio::sync::Mutex<mpsc::UnboundedReceiver<Stream>>,
}

impl Network for MemoryNetwork {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        // Each direction has its own pipe, so that dropping one half closes only that direction.
        let (client_writer, broker_reader) = duplex(CAPACITY_BYTES);
        let (broker_writer, client_reader) = duplex(CAPACITY_BYTES);
        let stream = |reader, writer| Stream {
            reader: Box::new(reader),
            writer: Box::new(writer),
            peer: "this process".into(),
        };
        let number: usize = address.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
        let sent = self.0.lock().expect("the ports")[number - 1].send(stream(broker_reader, broker_writer));
        let sent = sent.map_err(|_| io::ErrorKind::ConnectionRefused.into());
        future::ready(sent.map(|()| stream(client_reader, client_writer))).boxed()
    }

    fn bind(&self, mut address: SocketAddr) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>> {
        let (sender, connections) = mpsc::unbounded_channel();
        let mut ports = self.0.lock().expect("the ports");
        ports.push(sender);
        address.set_port(ports.len() as u16);
        future::ok(Box::new(Port { address, connections: connections.into() }) as Box<dyn Listener>).boxed()
    }
}

impl Listener for Port {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        async { self.connections.lock().await.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into()) }
            .boxed()
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}
