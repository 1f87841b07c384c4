//! Upgrades a new bookie connection to TLS as BookKeeper does: the client sends a plaintext START_TLS request
//! in protocol version 3, even if it uses version 2 afterwards. The client must never fall back to plaintext
//! when TLS is configured.

use magnetar_common::bookie_request::exchange;
use magnetar_common::net::Stream;
use magnetar_common::net::tls::TlsClient;
use magnetar_proto_bookkeeper::v3::{self, OperationType, Request, StartTlsRequest, StatusCode};
use std::io;

/// The transaction id of the START_TLS request, which is the first request on the connection.
const TXN_ID: u64 = 0;
/// Maximum size of the START_TLS response, which normally has a few dozen bytes.
const RESPONSE_BYTES_MAX: usize = 4 * 1024;

/// Sends START_TLS and performs the handshake. The bookie's certificate must be valid for the host in
/// `address` (`host:port`). The caller must apply a timeout.
pub(super) async fn start(mut stream: Stream, address: &str, tls: &TlsClient) -> io::Result<Stream> {
    let request = Request {
        header: v3::request_header(OperationType::StartTls, TXN_ID),
        start_tls_request: Some(StartTlsRequest {}),
        ..Request::default()
    };
    let response = exchange(&mut stream, &request, RESPONSE_BYTES_MAX).await?;
    if response.status != StatusCode::Eok as i32 {
        return Err(io::Error::new(
            io::ErrorKind::ConnectionRefused,
            "the bookie does not support TLS; start it with --tls-cert and --tls-key, or remove --tls-ca \
             to connect without TLS",
        ));
    }
    tls.connect(stream, address).await
}
