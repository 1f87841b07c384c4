//! Implements the QUIC transport, in which each stream of a connection is used like a TCP connection.
//!
//! A lost packet delays only the streams that had data in it, and the client may change its address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_ok;
use quinn::congestion::BbrConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionId, Endpoint, RecvStream, SendStream, TransportConfig, VarInt};
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

use super::tls::{Presented, TlsClient, TlsServer, Watched, server_name};
use super::{BindError, Link, Stream};

/// The ALPN protocol name that a server's TLS configuration must offer for QUIC.
pub const PROTOCOL: &[u8] = b"pulsar";

/// Maximum number of streams, and receive window in bytes, for an unauthenticated peer.
const UNAUTHENTICATED_LIMITS: (u32, u32) = (1, 32 << 10);
/// Maximum number of streams, and receive window in bytes, for an authenticated peer. Sixteen streams may be
/// left unread before the others stall.
const AUTHENTICATED_LIMITS: (u32, u32) = (1024, 16 * STREAM_BYTES);
/// A server may open no stream, and is limited only by the window of each stream.
const CLIENT_LIMITS: (u32, u32) = (0, u32::MAX);
/// Receive window of one stream, in bytes.
const STREAM_BYTES: u32 = 512 << 10;
/// The prefix of the first connection id of a link between clusters. A server chooses its windows before the handshake, and
/// sees only this id by then. Any client may use it, because the connection's window bounds the memory either way.
const LINK_PREFIX: &[u8] = b"mag-link";
/// Time without a packet after which a link is closed. A broker that has restarted cannot reset a QUIC connection.
const LINK_IDLE_TIMEOUT_MS: u32 = 4_000;
const LINK_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of handshakes that wait to be accepted.
const BACKLOG: usize = 1024;
/// Interval of keep-alive packets, which is a third of the idle timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// A UDP port that accepts QUIC connections.
pub struct Listener {
    endpoint: Endpoint,
    tls: Arc<TlsServer>,
}

/// An incoming QUIC connection whose handshake is not complete yet. Dropping it refuses the connection.
pub struct Incoming {
    incoming: quinn::Incoming,
    tls: Arc<TlsServer>,
}

/// The server side of a QUIC connection. The connection closes when this value and all its streams are
/// dropped.
pub struct Accepted {
    connection: quinn::Connection,
    /// The peer's certificate, with which all streams end.
    watched: Option<Watched>,
    /// The peer's address, certificate and authentication state, which all streams of the connection share.
    pub link: Link,
}

/// The client side of a QUIC connection.
pub struct Dialled {
    endpoint: Endpoint,
    connection: quinn::Connection,
    /// The server's certificate, with which all streams end.
    watched: Option<Watched>,
}

impl Listener {
    /// Listens for QUIC connections on `address`. `tls` must offer [`PROTOCOL`].
    pub async fn bind(address: SocketAddr, tls: Arc<TlsServer>) -> Result<Self, BindError> {
        let settings = tls.current().await.and_then(|current| server_settings(current.config));
        let endpoint = settings.and_then(|settings| Endpoint::server(settings, address));
        Ok(Self { endpoint: endpoint.map_err(|source| BindError { address, source })?, tls })
    }

    /// Waits for the next peer whose address has been validated. Returns `None` if the endpoint has failed.
    /// Cancel-safe.
    pub async fn accept(&self) -> Option<Incoming> {
        loop {
            let incoming = self.endpoint.accept().await?;
            if incoming.remote_address_validated() {
                return Some(Incoming { incoming, tls: self.tls.clone() });
            }
            // `retry` asks the peer to prove its address, and fails only if the address is already validated.
            let _ = incoming.retry();
        }
    }
}

impl Incoming {
    /// Completes the QUIC handshake. The caller must apply its own timeout.
    pub async fn handshake(self) -> io::Result<Accepted> {
        let current = self.tls.current().await?;
        let mut settings = server_settings(current.config)?;
        if self.incoming.orig_dst_cid().starts_with(LINK_PREFIX) {
            settings.transport_config(for_link(transport(UNAUTHENTICATED_LIMITS)));
        }
        let connection = self.incoming.accept_with(Arc::new(settings))?.await?;
        let chain = peer_chain(&connection);
        let link = Link::encrypted(&connection.remote_address().to_string(), &chain, self.tls.naming);
        let presented = Presented::new(&chain, None, current.verifier);
        let watched = presented.map(|presented| self.tls.files.watch(&link.peer, presented));
        Ok(Accepted { connection, watched, link })
    }
}

impl Accepted {
    /// Waits for the peer to open the next stream. Returns an error once the connection is closed.
    /// Cancel-safe.
    pub async fn accept(&self) -> io::Result<Stream> {
        let widened = async {
            self.link.admitted.triggered().await;
            self.connection.set_max_concurrent_bi_streams(AUTHENTICATED_LIMITS.0.into());
            self.connection.set_receive_window(AUTHENTICATED_LIMITS.1.into());
            std::future::pending().await
        };
        let halves = tokio::select! {
            halves = self.connection.accept_bi() => halves?,
            never = widened => never,
        };
        Ok(stream(&self.connection, halves, self.watched.as_ref()))
    }

    /// Closes the connection and all its streams.
    pub fn close(&self) {
        self.connection.close(0u32.into(), b"");
    }
}

impl Dialled {
    /// Connects to `host:port`. The server's certificate must be valid for that host.
    pub async fn connect(address: &str, tls: &TlsClient) -> io::Result<Self> {
        Self::dial(address, tls, |_| {}).await
    }

    /// Connects like [`Self::connect`], for one stream that carries much data over a long distance.
    pub async fn connect_link(address: &str, tls: &TlsClient) -> io::Result<Self> {
        let mut id = [0; 20];
        ring::default_provider()
            .secure_random
            .fill(&mut id)
            .map_err(|_| io::Error::other("the system has no random numbers"))?;
        id[..LINK_PREFIX.len()].copy_from_slice(LINK_PREFIX);
        let adjust = |settings: &mut quinn::ClientConfig| {
            settings
                .transport_config(for_link(transport(CLIENT_LIMITS)))
                .initial_dst_cid_provider(Arc::new(move || ConnectionId::new(&id)));
        };
        Self::dial(address, tls, adjust).await
    }

    async fn dial(
        address: &str,
        tls: &TlsClient,
        adjust: impl FnOnce(&mut quinn::ClientConfig),
    ) -> io::Result<Self> {
        let current = tls.0.current();
        let mut settings = client_settings(current.config)?;
        adjust(&mut settings);
        let settings = &settings;
        let name = &server_name(address)?;
        // All resolved addresses are tried concurrently, because a UDP address without a listener gives no
        // error.
        let dial = |server| {
            Box::pin(async move {
                let endpoint = Endpoint::client(wildcard_address_for(server))?;
                let connecting = endpoint.connect_with(settings.clone(), server, &name.to_str());
                io::Result::Ok((connecting.map_err(io::Error::other)?.await?, endpoint))
            })
        };
        let tries: Vec<_> = tokio::net::lookup_host(address).await?.map(dial).collect();
        if tries.is_empty() {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        let (connection, endpoint) = select_ok(tries).await?.0;
        let presented = Presented::new(&peer_chain(&connection), Some(name.clone()), current.verifier);
        let watched = presented.map(|presented| tls.0.watch(address, presented));
        Ok(Self { endpoint, connection, watched })
    }

    /// Opens a new stream. Waits while the server's stream limit is reached.
    pub async fn open(&self) -> io::Result<Stream> {
        Ok(stream(&self.connection, self.connection.open_bi().await?, self.watched.as_ref()))
    }

    /// Moves the connection to another local socket.
    pub fn migrate(&self, socket: UdpSocket) -> io::Result<()> {
        self.endpoint.rebind(socket)
    }

    /// Closes the connection and waits until the server has been notified. Unlike with TCP, the kernel does
    /// not notify the peer when the process exits.
    pub async fn close(&self) {
        self.connection.close(0u32.into(), b"");
        self.endpoint.wait_idle().await;
    }
}

fn peer_chain(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    let chain = connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer>>().ok());
    *chain.unwrap_or_default()
}

fn client_settings(tls: Arc<ClientConfig>) -> io::Result<quinn::ClientConfig> {
    let mut crypto = Arc::unwrap_or_clone(tls);
    crypto.alpn_protocols = vec![PROTOCOL.to_vec()];
    let crypto = QuicClientConfig::try_from(crypto).map_err(io::Error::other)?;
    let mut settings = quinn::ClientConfig::new(Arc::new(crypto));
    settings.transport_config(Arc::new(transport(CLIENT_LIMITS)));
    Ok(settings)
}

fn wildcard_address_for(server: SocketAddr) -> SocketAddr {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, 0)
}

fn server_settings(tls: Arc<ServerConfig>) -> io::Result<quinn::ServerConfig> {
    let crypto = QuicServerConfig::try_from(tls).map_err(io::Error::other)?;
    let mut settings = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    settings
        .transport_config(Arc::new(transport(UNAUTHENTICATED_LIMITS)))
        .max_incoming(BACKLOG)
        .incoming_buffer_size(UNAUTHENTICATED_LIMITS.1.into());
    Ok(settings)
}

fn transport((streams, bytes): (u32, u32)) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(streams.into())
        .max_concurrent_uni_streams(0u32.into())
        .datagram_receive_buffer_size(None)
        .receive_window(bytes.into())
        .stream_receive_window(STREAM_BYTES.into())
        .keep_alive_interval(Some(KEEPALIVE_INTERVAL));
    transport
}

/// Lets one stream use the connection's whole window, and keeps random loss from being taken for congestion.
fn for_link(mut transport: TransportConfig) -> Arc<TransportConfig> {
    transport
        .stream_receive_window(AUTHENTICATED_LIMITS.1.into())
        .congestion_controller_factory(Arc::new(BbrConfig::default()))
        .max_idle_timeout(Some(VarInt::from_u32(LINK_IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(LINK_KEEPALIVE_INTERVAL));
    Arc::new(transport)
}

fn stream(
    connection: &quinn::Connection,
    (writer, reader): (SendStream, RecvStream),
    watched: Option<&Watched>,
) -> Stream {
    let peer = connection.remote_address().to_string();
    let stream = Stream { reader: Box::new(reader), writer: Box::new(writer), peer };
    match watched {
        Some(watched) => watched.guard(stream),
        None => stream,
    }
}
