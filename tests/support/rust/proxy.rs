//! Provides a TCP proxy with which a test can cut the connections between two processes or drop their
//! responses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// The way in which the proxy treats traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Forwards everything.
    Open,
    /// Forwards requests but drops responses.
    Mute,
    /// Closes all open connections, and closes new ones right after accepting them.
    Cut,
}

/// A running proxy. It stops when the runtime shuts down.
#[derive(Clone, Debug)]
pub struct Proxy {
    address: SocketAddr,
    mode: Arc<watch::Sender<Mode>>,
}

impl Proxy {
    /// Listens on a free port and forwards connections to `target`.
    pub async fn start(target: String) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = Self { address: listener.local_addr()?, mode: Arc::new(watch::Sender::new(Mode::Open)) };
        let mode = proxy.mode.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, target.clone(), mode.subscribe()));
            }
        });
        Ok(proxy)
    }

    /// Returns the `host:port` that the proxy listens on.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Sets the mode for both existing and new connections.
    pub fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Switches to [`Mode::Cut`] and waits until all connections are closed. New ones are closed at once
    /// until another mode is set.
    pub async fn cut(&self) {
        self.set(Mode::Cut);
        self.mode.closed().await;
    }
}

async fn forward(client: TcpStream, target: String, mut mode: watch::Receiver<Mode>) {
    if *mode.borrow_and_update() == Mode::Cut {
        return;
    }
    let Ok(server) = TcpStream::connect(target).await else { return };
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let requests_mode = mode.clone();
    let responses_mode = mode.clone();
    let cut = async {
        // An error means that the test has ended.
        let _ = mode.wait_for(|mode| *mode == Mode::Cut).await;
    };
    tokio::select! {
        () = copy(from_client, to_server, requests_mode, false) => {}
        () = copy(from_server, to_client, responses_mode, true) => {}
        () = cut => {}
    }
}

async fn copy(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mode: watch::Receiver<Mode>,
    is_response: bool,
) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        let muted = is_response && *mode.borrow() == Mode::Mute;
        if !muted && to.write_all(&buffer[..count]).await.is_err() {
            return;
        }
    }
}
