//! Opens TLS connections to etcd with the same [`TlsClient`] as all other connections, so that each handshake uses the
//! current certificate files. Tonic's own TLS would keep the first certificate for ever.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::Join;
use tonic::ConnectError;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{BoxError, ServiceExt as _};

use super::config::EtcdConfig;
use crate::net::tls::{TlsClient, TlsClientConfig, TlsError};
use crate::net::{ReadHalf, Stream, WriteHalf};

/// The ALPN name of HTTP/2, without which etcd does not serve gRPC.
const PROTOCOL: &[u8] = b"h2";
/// Timeout for a handshake. Requests have shorter timeouts, but a channel opens no other connection while one is pending.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the TLS client for `files`, or else for the fixed certificates in `config`. Blocks on file IO.
pub(super) fn client(
    config: &EtcdConfig,
    files: Option<TlsClientConfig>,
) -> Result<Option<TlsClient>, TlsError> {
    match (files, config.tls.clone()) {
        (Some(files), _) => TlsClient::offering(files, Some(PROTOCOL)).map(Some),
        (None, Some(fixed)) => TlsClient::from_pem(fixed.authority, fixed.identity, Some(PROTOCOL)).map(Some),
        (None, None) => Ok(None),
    }
}

/// Returns a channel that connects when it is first used, and again whenever its connection has ended.
pub(super) fn channel(endpoint: Endpoint, tls: Arc<TlsClient>) -> Channel {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(endpoint.get_connect_timeout());
    let connector = tower::service_fn(move |member: Uri| {
        let connecting = connect(tcp.clone(), Arc::clone(&tls), member);
        // This type of error shows that a request was never sent, so that even a write can be retried.
        async move { connecting.await.map_err(ConnectError) }
    });
    Channel::new(connector, endpoint)
}

async fn connect(
    tcp: HttpConnector,
    tls: Arc<TlsClient>,
    member: Uri,
) -> Result<TokioIo<Join<ReadHalf, WriteHalf>>, BoxError> {
    let address = format!("{}:{}", member.host().unwrap_or_default(), member.port_u16().unwrap_or(443));
    let (reader, writer) = tcp.oneshot(member).await?.into_inner().into_split();
    let plain = Stream { reader: Box::new(reader), writer: Box::new(writer), peer: address.clone() };
    let Ok(handshake) = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(plain, &address)).await else {
        return Err(io::Error::new(io::ErrorKind::TimedOut, "the TLS handshake timed out").into());
    };
    let secure = handshake?;
    Ok(TokioIo::new(tokio::io::join(secure.reader, secure.writer)))
}
