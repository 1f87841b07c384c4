//! Detects a client that connected to the wrong port, or speaks an unsupported protocol, from its first bytes. The
//! client gets an error in its own protocol, and the log names the right port.

use std::io::{self, Cursor};
use std::time::Duration;

use magnetar_broker_cluster::jobs;
use magnetar_broker_cluster::lookup::Owner;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::protocol::Greeting;
use magnetar_common::net::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::http::HttpGreeting;
use super::unsupported;

/// Timeout for a client's first bytes, after which the client is assumed to be at the right port. Also the
/// time that a client at the wrong port has to read the error.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Number of bytes that are enough to recognize any protocol.
const GREETING_BYTES: usize = 12;
/// Maximum size of the first bytes. It fits the first request of a client whose refusal must name that request.
const FIRST_BYTES_MAX: usize = 2 << 10;

/// The part of a connection whose first bytes are checked. A port with TLS checks twice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layer {
    Plain,
    /// A port without TLS at a broker that requires TLS. Its clients are refused before they are asked for a password.
    Forbidden,
    BeforeTls,
    InsideTls,
}

/// Checks that the client uses the protocol of this port, which `served` describes. Returns the stream with
/// no bytes consumed and whether the client has begun to speak that protocol, or `None` if the client was sent an error.
pub(super) async fn check(
    mut stream: Stream,
    served: &dyn Greeting,
    layer: Layer,
    service: &BrokerService,
) -> Option<(Stream, bool)> {
    let tls = TlsGreeting { served };
    let mut first = Vec::with_capacity(FIRST_BYTES_MAX);
    let read = async {
        while first.len() < GREETING_BYTES
            && recognize(&first, &tls, service).is_none()
            && stream.reader.read_buf(&mut first).await? > 0
        {}
        io::Result::Ok(())
    };
    jobs::within(&service.clock, TIMEOUT, read).await.unwrap_or(Ok(())).ok()?;
    let is_expected = match layer {
        Layer::Plain => served.matches(&first) || (served.accepts_tls() && tls.matches(&first)),
        Layer::Forbidden => served.accepts_tls() && tls.matches(&first),
        Layer::BeforeTls => tls.matches(&first),
        Layer::InsideTls => served.matches(&first),
    };
    let Some(detected) = recognize(&first, &tls, service).filter(|_| !is_expected) else {
        if layer == Layer::Forbidden && !is_expected {
            return None;
        }
        first.shrink_to_fit();
        let reader = Box::new(Cursor::new(first).chain(stream.reader));
        return Some((Stream { reader, ..stream }, is_expected));
    };
    let reason = if layer == Layer::Forbidden {
        format!("this broker requires TLS; {}", detected.right_port(&service.advertised, true))
    } else {
        format!(
            "this port is for {}; {}",
            served.clients(layer != Layer::Plain),
            detected.right_port(&service.advertised, layer == Layer::InsideTls)
        )
    };
    tracing::warn!(
        peer = stream.peer,
        reason,
        "a client speaks another protocol than its port; closing the connection"
    );
    let send_error = async {
        stream.writer.write_all(&detected.encode_error(&first, reason)).await?;
        stream.writer.shutdown().await?;
        // The input is drained, because closing with unread bytes would reset the connection and discard the
        // error.
        tokio::io::copy(&mut stream.reader, &mut tokio::io::sink()).await
    };
    jobs::within(&service.clock, TIMEOUT, send_error).await;
    None
}

fn recognize<'a>(
    first_bytes: &[u8],
    tls: &'a TlsGreeting<'a>,
    service: &'a BrokerService,
) -> Option<&'a dyn Greeting> {
    let of_protocols = service.protocols.iter().map(|protocol| protocol.greeting());
    let unsupported = unsupported::PROTOCOLS.iter().map(|protocol| protocol as &dyn Greeting);
    let others: [&dyn Greeting; 2] = [tls, &HttpGreeting];
    of_protocols.chain(unsupported).chain(others).find(|greeting| greeting.matches(first_bytes))
}

/// Recognizes a TLS handshake. Its client is assumed to speak the port's protocol, which `served` describes.
struct TlsGreeting<'a> {
    served: &'a dyn Greeting,
}

impl Greeting for TlsGreeting<'_> {
    fn matches(&self, first_bytes: &[u8]) -> bool {
        first_bytes.starts_with(&[0x16, 0x03])
    }

    fn clients(&self, _is_tls: bool) -> &'static str {
        "clients with TLS"
    }

    fn right_port(&self, broker: &Owner, _is_tls: bool) -> String {
        if broker.broker_url_tls.is_some() {
            format!("with TLS, {}", self.served.right_port(broker, true))
        } else {
            "TLS is disabled; connect without TLS, or start the broker with --tls-cert".to_owned()
        }
    }

    /// Encodes the error as an HTTP response, because TLS has no frame for text. TLS clients then report that
    /// the server does not use TLS, and the broker's log has the details.
    fn encode_error(&self, first_bytes: &[u8], reason: String) -> Vec<u8> {
        HttpGreeting.encode_error(first_bytes, reason)
    }
}
