//! Tells a client that has connected to the wrong port which one is right, in the protocol that its first bytes show.

use std::io::Cursor;
use std::time::Duration;

use magnetar_broker_core::namespace::Owner;
use magnetar_broker_core::protocol::{Greeting, port_of};
use magnetar_broker_core::service::BrokerService;
use magnetar_common::net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::http::HttpGreeting;

/// A client that sends nothing for this long is assumed to be at the right port. One at the wrong port has as long to read the
/// error.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the stream with all its bytes, or `None` if the client was sent an error. `served` describes the port.
pub(super) async fn check(
    mut stream: Stream,
    served: &dyn Greeting,
    is_tls: bool,
    service: &BrokerService,
) -> Option<Stream> {
    let mut first = vec![0; 10];
    let read = tokio::time::timeout(TIMEOUT, stream.reader.read(&mut first)).await.unwrap_or(Ok(0)).ok()?;
    first.truncate(read);
    let expected = if is_tls { &TlsGreeting } else { served };
    let Some(spoken) = recognize(&first, service).filter(|_| !expected.matches(&first)) else {
        return Some(Stream { reader: Box::new(Cursor::new(first).chain(stream.reader)), ..stream });
    };
    let reason =
        format!("this port is for {}; {}", served.clients(is_tls), spoken.right_port(&service.advertised));
    tracing::warn!(peer = stream.peer, reason, "a client has dialled the wrong port");
    let answer = async {
        stream.writer.write_all(&spoken.encode_error(reason)).await?;
        stream.writer.shutdown().await?;
        // Closing with unread bytes would reset the connection, and the answer with it.
        tokio::io::copy(&mut stream.reader, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(TIMEOUT, answer).await;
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
            None => "TLS is off: dial without it, or start the broker with --tls-cert".to_owned(),
        }
    }

    /// TLS has no frame for a text. Its clients report an HTTP answer as a server without TLS, and the log has the rest.
    fn encode_error(&self, reason: String) -> Vec<u8> {
        HttpGreeting.encode_error(reason)
    }
}
