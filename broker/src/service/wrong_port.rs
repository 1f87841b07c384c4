//! Tells a client that has dialled the wrong port which one is right, in the protocol that its first bytes show.

use std::io::Cursor;
use std::time::Duration;

use bytes::BytesMut;
use magnetar_common::net::Stream;
use magnetar_proto::pulsar::{api, frame};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::namespace::Owner;

/// For the first bytes, after which a client is taken to be right; and for a wrong one to read its answer.
const PATIENCE: Duration = Duration::from_secs(1);

/// What a port serves.
#[derive(Clone, Copy)]
pub(super) struct Served {
    pub(super) spoken: Spoken,
    pub(super) is_tls: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Spoken {
    Pulsar,
    Kafka,
    Http,
    Tls,
}

fn spoken(first: &[u8]) -> Option<Spoken> {
    match first {
        // Two lengths, then the command's type: CONNECT.
        [0, _, _, _, 0, _, _, _, 0x08, 0x02] => Some(Spoken::Pulsar),
        // A length, then ApiVersions in some version. Pulsar's command would be larger than its frame.
        [0, 0, _, _, 0, 18, 0, _, ..] => Some(Spoken::Kafka),
        [0x16, 0x03, ..] => Some(Spoken::Tls),
        _ => ["GET ", "HEAD ", "PUT ", "POST ", "DELETE "]
            .iter()
            .any(|method| first.starts_with(method.as_bytes()))
            .then_some(Spoken::Http),
    }
}

/// The stream with all its bytes, unless it was answered.
pub(super) async fn check(mut stream: Stream, served: Served, broker: &Owner) -> Option<Stream> {
    let mut first = vec![0; 10];
    let read = tokio::time::timeout(PATIENCE, stream.reader.read(&mut first)).await.unwrap_or(Ok(0)).ok()?;
    first.truncate(read);
    let expected = if served.is_tls { Spoken::Tls } else { served.spoken };
    let clients = match (served.spoken, served.is_tls) {
        (Spoken::Kafka, false) => "Kafka's clients",
        (Spoken::Kafka, true) => "Kafka's clients with TLS",
        (Spoken::Http, false) => "http://",
        (Spoken::Http, true) => "https://",
        (_, false) => "pulsar://",
        (_, true) => "pulsar+ssl://",
    };
    let Some(spoken) = spoken(&first).filter(|spoken| *spoken != expected) else {
        return Some(Stream { reader: Box::new(Cursor::new(first).chain(stream.reader)), ..stream });
    };
    let reason = format!("this port is for {clients}; {}", right_port(spoken, broker));
    tracing::warn!(peer = stream.peer, reason, "a client has dialled the wrong port");
    let tell = async {
        stream.writer.write_all(&answer(spoken, reason)).await?;
        stream.writer.shutdown().await?;
        // Closing with unread bytes would reset the connection, and the answer with it.
        tokio::io::copy(&mut stream.reader, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(PATIENCE, tell).await;
    None
}

/// Without the host: the peer has not proved itself.
fn right_port(spoken: Spoken, broker: &Owner) -> String {
    let port = |url: &str| url.rsplit(':').next().unwrap_or_default().to_owned();
    match (spoken, broker.broker_url_tls.as_ref().zip(broker.http_url_tls.as_ref())) {
        (Spoken::Pulsar, _) => format!("Pulsar's clients (pulsar://) use port {}", port(&broker.broker_url)),
        (Spoken::Kafka, _) => {
            "Kafka's clients use the port that --kafka-port names, which is off by default".to_owned()
        }
        (Spoken::Http, _) => {
            format!("HTTP (the admin REST, the console) is on port {}", port(&broker.http_url))
        }
        (Spoken::Tls, Some((binary, http))) => {
            format!("TLS is on port {} (pulsar+ssl://) and {} (https://)", port(binary), port(http))
        }
        (Spoken::Tls, None) => "TLS is off: dial without it, or start the broker with --tls-cert".to_owned(),
    }
}

fn answer(spoken: Spoken, reason: String) -> Vec<u8> {
    match spoken {
        Spoken::Pulsar => {
            let error = api::CommandError {
                request_id: u64::MAX,
                error: api::ServerError::NotAllowedError.into(),
                message: reason,
            };
            let mut out = BytesMut::new();
            frame::encode(error.into(), &mut out);
            out.into()
        }
        // Its clients would take any words for the length of a frame.
        Spoken::Kafka => Vec::new(),
        // TLS has no place for words. Its clients report this answer as one without TLS, and the log has the rest.
        Spoken::Http | Spoken::Tls => {
            let body = json!({ "reason": reason }).to_string();
            let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\nconnection: close";
            format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).into()
        }
    }
}
