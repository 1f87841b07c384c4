//! The network behind one trait: TCP, or pipes within the process. TLS and QUIC give the same kind of stream.

pub mod http;
mod link;
mod private;
pub mod quic;
pub mod tls;
pub mod vectored;

pub use link::{ADMISSION_TIME, Link};
pub use private::PrivateNetwork;

use crate::clock::{Clock, SystemClock};
use crate::open_files::{self, Peers, Refusals};
use crate::runtime::Counted;
use futures::future::BoxFuture;
use rustix::io::Errno;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// The reading half of a connection.
pub type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
/// The writing half of a connection. Dropping it closes that direction.
pub type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// An established connection in two halves, which wait for each other at most within TLS.
pub struct Stream {
    /// What the peer sends.
    pub reader: ReadHalf,
    /// What goes to the peer; vectored writes reach the socket as such.
    pub writer: WriteHalf,
    /// The peer's address, for logs and statistics.
    pub peer: String,
}

/// A way to reach others and to be reached.
pub trait Network: Send + Sync + 'static {
    /// Connects to `host:port`. Cancel-safe; no timeout of its own.
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>>;
    /// Listens on `address` for writers of entries; port 0 takes any free one.
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>>;
    /// The same for other [`Peers`]: their connections are refused first when open files run out.
    fn bind_for(
        &self,
        address: SocketAddr,
        _peers: Peers,
    ) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>> {
        self.bind(address)
    }
}

/// An open port.
pub trait Listener: Send + Sync {
    /// The next connection. Cancel-safe. After an error, which concerns the port or the network, the caller
    /// pauses and goes on. Connections beyond the limit of open files are closed and logged.
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>>;
    /// The address listened on, with the real port.
    fn local_addr(&self) -> SocketAddr;
}

/// A port could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}; {}", advice(source))]
pub struct BindError {
    /// The address asked for.
    pub address: SocketAddr,
    /// Why not.
    pub source: io::Error,
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "stop what uses the port, or choose another one (0 takes any free port)",
        io::ErrorKind::PermissionDenied => {
            "choose a port from 1024 on, or give the process the right to use this one"
        }
        io::ErrorKind::AddrNotAvailable => "bind to an address of this machine, or to 0.0.0.0",
        _ => "check the address",
    }
}

/// TCP with TCP_NODELAY and keep-alive.
#[derive(Debug, Default, Clone, Copy)]
pub struct TcpNetwork;

/// Connections that the kernel completes before they are accepted; a burst of reconnecting clients fits.
const BACKLOG: i32 = 1024;

/// What the kernel keeps for a client beyond what is on its way. It would keep megabytes for each that does not read, and they
/// count against a container's memory.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 256 << 10;
/// Keep-alive: finds peers that vanished without closing. Asked after this silence …
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
/// … this often …
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// … and given up after so many questions.
const KEEPALIVE_PROBES: u32 = 6;

/// After an accept that failed for want of files or memory: the connection still waits, and the next try would fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

impl Network for TcpNetwork {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let tcp = TcpStream::connect(address).await?;
            let peer = tcp.peer_addr()?;
            stream(tcp, peer)
        })
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>> {
        self.bind_for(address, Peers::Bookies)
    }

    fn bind_for(
        &self,
        address: SocketAddr,
        peers: Peers,
    ) -> BoxFuture<'_, Result<Box<dyn Listener>, BindError>> {
        Box::pin(async move {
            let listener =
                TcpAccept::listen(address, peers).map_err(|source| BindError { address, source })?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        })
    }
}

struct TcpAccept {
    listener: TcpListener,
    local: SocketAddr,
    peers: Peers,
    clock: SystemClock,
    refusals: Refusals,
}

impl TcpAccept {
    fn listen(address: SocketAddr, peers: Peers) -> io::Result<Self> {
        let domain = socket2::Domain::for_address(address);
        let socket = socket2::Socket::new(domain, socket2::Type::STREAM, None)?;
        // A restart must not wait for connections of the last run to leave TIME_WAIT.
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        #[cfg(target_os = "linux")]
        if peers == Peers::Clients {
            socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        }
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        let listener = TcpListener::from_std(socket.into())?;
        let local = listener.local_addr()?;
        Ok(Self { listener, local, peers, clock: SystemClock::default(), refusals: Refusals::default() })
    }

    fn refused(&self) {
        if let Some(refused) = self.refusals.count(self.clock.now()) {
            let allowed = open_files::limit();
            tracing::warn!(
                port = self.local.port(),
                refused,
                open_files_max = allowed,
                "connections are refused: the rest of the open files is kept for what must be stored; {}",
                open_files::ADVICE
            );
        }
    }
}

impl Listener for TcpAccept {
    fn accept(&self) -> BoxFuture<'_, io::Result<Stream>> {
        Box::pin(async move {
            loop {
                match self.listener.accept().await {
                    Ok((tcp, _)) if !self.peers.admit(&tcp) => self.refused(),
                    Ok((tcp, peer)) => match stream(tcp, peer) {
                        Ok(stream) => {
                            return Ok(Stream { reader: Box::new(Counted(stream.reader)), ..stream });
                        }
                        // It is gone again, as the probes of load balancers are.
                        Err(_) => continue,
                    },
                    Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                    Err(error) if is_exhausted(&error) => {
                        self.refused();
                        self.clock.sleep(ACCEPT_PAUSE).await;
                    }
                    Err(error) => return Err(error),
                }
            }
        })
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

fn is_exhausted(error: &io::Error) -> bool {
    let exhausted = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM];
    Errno::from_io_error(error).is_some_and(|errno| exhausted.contains(&errno))
}

fn stream(tcp: TcpStream, peer: SocketAddr) -> io::Result<Stream> {
    tcp.set_nodelay(true)?;
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_PROBES);
    socket2::SockRef::from(&tcp).set_tcp_keepalive(&keepalive)?;
    let (reader, writer) = tcp.into_split();
    Ok(Stream { reader: Box::new(reader), writer: Box::new(writer), peer: peer.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_port_in_use_says_what_to_do() {
        let address = "127.0.0.1:0".parse().expect("an address");
        let first = TcpNetwork.bind(address).await.expect("a free port");
        let error = TcpNetwork.bind(first.local_addr()).await.err().expect("the port is taken");
        let text = error.to_string();
        assert!(
            text.contains(&first.local_addr().to_string()) && text.contains("choose another one"),
            "{text}"
        );
    }
}
