//! Writes response header names in the same letter case as Pulsar, because Pulsar's Java client compares them
//! case-sensitively.
//!
//! Hyper takes the case from a response extension that only its own parser can create. This module therefore
//! parses a sample response with all of the names once and reuses its extensions.

use std::io;

use axum::body::Body;
use axum::extract::Request;
use axum::http::Extensions;
use axum::response::Response;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OnceCell;

const HEAD: &[u8] = b"HTTP/1.1 204 No Content\r\n\
    X-Pulsar-Message-ID:\r\n\
    X-Pulsar-producer-name:\r\n\
    X-Pulsar-sequence-id:\r\n\
    X-Pulsar-publish-time:\r\n\
    X-Pulsar-event-time:\r\n\
    X-Pulsar-partition-key:\r\n\
    X-Pulsar-partition-key-b64-encoded:\r\n\
    X-Pulsar-num-batch-message:\r\n\
    X-Pulsar-batch-size:\r\n\
    X-Pulsar-Is-Encrypted:\r\n\
    X-Pulsar-null-value:\r\n\
    X-Pulsar-marker-type:\r\n\
    X-Pulsar-replicated-from:\r\n\
    X-Pulsar-txn-aborted:\r\n\
    X-Pulsar-PROPERTY:\r\n\r\n";

/// Makes the server write the response's `X-Pulsar-*` header names in Pulsar's letter case.
pub(crate) async fn with_pulsar_case(mut response: Response) -> Response {
    static HEADER_CASE: OnceCell<Extensions> = OnceCell::const_new();
    match HEADER_CASE.get_or_try_init(read).await {
        Ok(remembered) => response.extensions_mut().extend(remembered.clone()),
        Err(error) => {
            tracing::warn!(%error, "could not prepare Pulsar's header name case; sending the names in lower case")
        }
    }
    response
}

async fn read() -> io::Result<Extensions> {
    let (ours, mut theirs) = tokio::io::duplex(HEAD.len());
    let client = http1::Builder::new().preserve_header_case(true).handshake(TokioIo::new(ours)).await;
    let (mut sender, connection) = client.map_err(io::Error::other)?;
    tokio::spawn(connection);
    let answered = async {
        theirs.read_u8().await?;
        theirs.write_all(HEAD).await
    };
    let (response, answered) = tokio::join!(sender.send_request(Request::new(Body::empty())), answered);
    answered?;
    Ok(response.map_err(io::Error::other)?.into_parts().0.extensions)
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::IntoResponse;
    use axum::routing::get;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn a_client_that_compares_the_case_of_names_finds_them() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let response = || {
            with_pulsar_case([("x-pulsar-property", "{}"), ("x-pulsar-message-id", "1:2")].into_response())
        };
        let router = Router::new().route("/", get(response));
        tokio::spawn(axum::serve(listener, router).into_future());
        let mut stream = TcpStream::connect(address).await.expect("a connection");
        stream.write_all(b"GET / HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n").await.expect("a request");
        let mut text = String::new();
        stream.read_to_string(&mut text).await.expect("an answer");
        assert!(text.contains("\r\nX-Pulsar-PROPERTY: {}\r\n"), "{text}");
        assert!(text.contains("\r\nX-Pulsar-Message-ID: 1:2\r\n"), "{text}");
    }
}
