//! Sends single requests to the HTTP port of another broker, without TLS or credentials.

use std::io;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use magnetar_common::Environment;

/// Timeout for one call. Unloading a bundle takes seconds when its bookies are slow.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of a response body. Fits the statistics of a topic with many clients.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// The HTTP response from another broker.
#[derive(Debug)]
pub struct PeerAnswer {
    pub status: u16,
    pub body: Vec<u8>,
    location: Option<String>,
}

impl PeerAnswer {
    /// Returns the target of a redirect as `http://host:port` and a path.
    pub fn location(&self) -> Option<(String, String)> {
        let location = self.location.as_ref().filter(|_| (300..400).contains(&self.status))?;
        let (host, path) = location.strip_prefix("http://")?.split_once('/')?;
        Some((format!("http://{host}"), format!("/{path}")))
    }
}

/// Sends one HTTP request, without retries and without following redirects. `path` is absolute and already
/// percent-encoded.
pub async fn call(
    environment: &Environment,
    http_url: &str,
    method: &str,
    path: &str,
    body: &[u8],
) -> io::Result<PeerAnswer> {
    let host = http_url.strip_prefix("http://").unwrap_or(http_url).trim_end_matches('/');
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, host)
        .header(header::CONNECTION, "close")
        .header(header::CONTENT_TYPE, "application/json")
        .body(Body::from(body.to_vec()))
        .map_err(io::Error::other)?;
    let exchange = async {
        let stream = environment.network.connect(host).await?;
        let stream = TokioIo::new(tokio::io::join(stream.reader, stream.writer));
        let (mut sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
        // The task ends when the response has been read, or when this call is cancelled.
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
        let body = to_bytes(Body::new(body), RESPONSE_BYTES_MAX).await;
        let body = body.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let location = head.headers.get(header::LOCATION).and_then(|value| value.to_str().ok());
        Ok(PeerAnswer {
            status: head.status.as_u16(),
            body: body.into(),
            location: location.map(str::to_owned),
        })
    };
    tokio::select! {
        response = exchange => response,
        () = environment.clock.sleep(TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
    }
}
