//! Detects a client that connected to the wrong port from its first bytes, and sends it an error in its own
//! protocol that names the right port.

use std::io::Cursor;
use std::time::Duration;

use magnetar_broker_core::lookup::Owner;
use magnetar_broker_core::protocol::{Greeting, port_of};
use magnetar_broker_core::service::BrokerService;
use magnetar_common::net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::http::HttpGreeting;

/// Timeout for a client's first bytes, after which the client is assumed to be at the right port. Also the
/// time that a client at the wrong port has to read the error.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that the client uses the protocol of this port, which `served` describes. Returns the stream with
/// no bytes consumed and whether the client has begun to speak that protocol, or `None` if the client was sent an error.
pub(super) async fn check(
    mut stream: Stream,
    served: &dyn Greeting,
    is_tls: bool,
    service: &BrokerService,
) -> Option<(Stream, bool)> {
    let mut first = vec![0; 10];
    let read = tokio::time::timeout(TIMEOUT, stream.reader.read(&mut first)).await.unwrap_or(Ok(0)).ok()?;
    first.truncate(read);
    let expected = if is_tls { &TlsGreeting } else { served };
    let is_expected = expected.matches(&first) || (expected.accepts_tls() && TlsGreeting.matches(&first));
    let Some(detected) = recognize(&first, service).filter(|_| !is_expected) else {
        let reader = Box::new(Cursor::new(first).chain(stream.reader));
        return Some((Stream { reader, ..stream }, is_expected));
    };
    let reason =
        format!("this port is for {}; {}", served.clients(is_tls), detected.right_port(&service.advertised));
    tracing::warn!(
        peer = stream.peer,
        reason,
        "a client connected to the wrong port; closing the connection"
    );
    let send_error = async {
        stream.writer.write_all(&detected.encode_error(reason)).await?;
        stream.writer.shutdown().await?;
        // The input is drained, because closing with unread bytes would reset the connection and discard the
        // error.
        tokio::io::copy(&mut stream.reader, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(TIMEOUT, send_error).await;
    None
}

fn recognize<'a>(first_bytes: &[u8], service: &'a BrokerService) -> Option<&'a dyn Greeting> {
    let of_protocols = service.protocols.iter().map(|protocol| protocol.greeting());
    let others: [&dyn Greeting; 2] = [&TlsGreeting, &HttpGreeting];
    of_protocols.chain(others).find(|greeting| greeting.matches(first_bytes))
}

struct TlsGreeting;

impl Greeting for TlsGreeting {
    fn matches(&self, first_bytes: &[u8]) -> bool {
        first_bytes.starts_with(&[0x16, 0x03])
    }

    fn clients(&self, _is_tls: bool) -> &'static str {
        "clients with TLS"
    }

    fn right_port(&self, broker: &Owner) -> String {
        match broker.broker_url_tls.as_ref().zip(broker.http_url_tls.as_ref()) {
            Some((binary, http)) => {
                format!("TLS is on port {} (pulsar+ssl://) and {} (https://)", port_of(binary), port_of(http))
            }
            None => "TLS is disabled; connect without TLS, or start the broker with --tls-cert".to_owned(),
        }
    }

    /// Encodes the error as an HTTP response, because TLS has no frame for text. TLS clients then report that
    /// the server does not use TLS, and the broker's log has the details.
    fn encode_error(&self, reason: String) -> Vec<u8> {
        HttpGreeting.encode_error(reason)
    }
}
