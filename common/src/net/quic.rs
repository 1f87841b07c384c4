//! QUIC: many streams over one connection, each of which is used as a TCP connection would be.
//!
//! A lost packet holds up only the streams that had bytes in it, and the client may change its address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_ok;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Endpoint, RecvStream, SendStream, TransportConfig};
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::tls::{TlsClient, TlsServer, server_name};
use super::{BindError, Link, Stream};

/// What a server's TLS must offer.
pub const PROTOCOL: &[u8] = b"pulsar";

/// Streams, and unread bytes, of a peer that was not admitted yet.
const STRANGER: (u32, u32) = (1, 32 << 10);
/// The same afterwards. Sixteen streams may be left unread before the others wait.
const ADMITTED: (u32, u32) = (1024, 16 * STREAM_BYTES);
/// Unread bytes of one stream.
const STREAM_BYTES: u32 = 512 << 10;
/// Handshakes that wait to be accepted.
const BACKLOG: usize = 1024;
/// A third of the silence after which a connection is given up.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// An open UDP port.
pub struct Listener {
    endpoint: Endpoint,
    tls: Arc<TlsServer>,
}

/// A peer that has begun its handshake. Dropping it refuses the peer.
pub struct Incoming {
    incoming: quinn::Incoming,
    tls: Arc<TlsServer>,
}

/// A connection at the server. It ends when this and all its streams are dropped.
pub struct Accepted {
    connection: quinn::Connection,
    /// For all its streams.
    pub link: Link,
}

/// A connection at the client.
pub struct Dialled {
    endpoint: Endpoint,
    connection: quinn::Connection,
}

impl Listener {
    /// `tls` offers [`PROTOCOL`].
    pub async fn bind(address: SocketAddr, tls: Arc<TlsServer>) -> Result<Self, BindError> {
        let endpoint = server_settings(&tls).await.and_then(|settings| Endpoint::server(settings, address));
        Ok(Self { endpoint: endpoint.map_err(|source| BindError { address, source })?, tls })
    }

    /// The next peer that has shown that it receives at its address. `None`: the port has failed. Cancel-safe.
    pub async fn accept(&self) -> Option<Incoming> {
        loop {
            let incoming = self.endpoint.accept().await?;
            if incoming.remote_address_validated() {
                return Some(Incoming { incoming, tls: self.tls.clone() });
            }
            // Fails only for a validated address.
            let _ = incoming.retry();
        }
    }
}

impl Incoming {
    /// No timeout of its own.
    pub async fn handshake(self) -> io::Result<Accepted> {
        let connection = self.incoming.accept_with(Arc::new(server_settings(&self.tls).await?))?.await?;
        let chain = connection.peer_identity().and_then(|chain| chain.downcast::<Vec<CertificateDer>>().ok());
        let link = Link::encrypted(&connection.remote_address().to_string(), &chain.unwrap_or_default());
        Ok(Accepted { connection, link })
    }
}

impl Accepted {
    /// The next stream; an error when the connection has ended. Cancel-safe.
    pub async fn accept(&self) -> io::Result<Stream> {
        let widened = async {
            self.link.admitted.given().await;
            self.connection.set_max_concurrent_bi_streams(ADMITTED.0.into());
            self.connection.set_receive_window(ADMITTED.1.into());
            std::future::pending().await
        };
        tokio::select! {
            halves = self.connection.accept_bi() => Ok(stream(&self.connection, halves?)),
            never = widened => never,
        }
    }

    /// Ends it with all its streams.
    pub fn close(&self) {
        self.connection.close(0u32.into(), b"");
    }
}

impl Dialled {
    /// Connects to `host:port`, whose certificate must be for that host.
    pub async fn connect(address: &str, tls: &TlsClient) -> io::Result<Self> {
        let mut crypto = Arc::unwrap_or_clone(tls.0.current());
        crypto.alpn_protocols = vec![PROTOCOL.to_vec()];
        let crypto = QuicClientConfig::try_from(crypto).map_err(io::Error::other)?;
        let mut settings = quinn::ClientConfig::new(Arc::new(crypto));
        settings.transport_config(transport((0, u32::MAX)));
        let (settings, name) = (&settings, &server_name(address)?);
        // All addresses at once: one at which nothing listens is silent.
        let dial = |server| {
            Box::pin(async move {
                let endpoint = Endpoint::client(any_towards(server))?;
                let connecting = endpoint.connect_with(settings.clone(), server, &name.to_str());
                io::Result::Ok(Self { connection: connecting.map_err(io::Error::other)?.await?, endpoint })
            })
        };
        let tries: Vec<_> = tokio::net::lookup_host(address).await?.map(dial).collect();
        if tries.is_empty() {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        Ok(select_ok(tries).await?.0)
    }

    /// A new stream. Waits while the server allows no more.
    pub async fn open(&self) -> io::Result<Stream> {
        Ok(stream(&self.connection, self.connection.open_bi().await?))
    }

    /// Goes on from another socket.
    pub fn migrate(&self, socket: UdpSocket) -> io::Result<()> {
        self.endpoint.rebind(socket)
    }

    /// Ends it, and waits until the server was told: no kernel does that for a process that exits.
    pub async fn close(&self) {
        self.connection.close(0u32.into(), b"");
        self.endpoint.wait_idle().await;
    }
}

fn any_towards(server: SocketAddr) -> SocketAddr {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    SocketAddr::new(any, 0)
}

async fn server_settings(tls: &Arc<TlsServer>) -> io::Result<quinn::ServerConfig> {
    let crypto = QuicServerConfig::try_from(tls.current().await?).map_err(io::Error::other)?;
    let mut settings = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    settings
        .transport_config(transport(STRANGER))
        .max_incoming(BACKLOG)
        .incoming_buffer_size(STRANGER.1.into());
    Ok(settings)
}

fn transport((streams, bytes): (u32, u32)) -> Arc<TransportConfig> {
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(streams.into())
        .max_concurrent_uni_streams(0u32.into())
        .datagram_receive_buffer_size(None)
        .receive_window(bytes.into())
        .stream_receive_window(STREAM_BYTES.into())
        .keep_alive_interval(Some(KEEPALIVE));
    Arc::new(transport)
}

fn stream(connection: &quinn::Connection, (writer, reader): (SendStream, RecvStream)) -> Stream {
    Stream {
        reader: Box::new(reader),
        writer: Box::new(writer),
        peer: connection.remote_address().to_string(),
    }
}
