//! Exchanges one request with a bookie, on a connection that carries no other.

use std::io;

use bytes::BytesMut;
use magnetar_proto_bookkeeper::frame;
use magnetar_proto_bookkeeper::v3::{self, Request, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::net::Stream;

/// Sends a request and returns its response. The caller must apply a timeout.
///
/// The error is `InvalidData` if the response is malformed, exceeds `bytes_max` or is followed by more bytes. A bookie
/// sends nothing unasked, so such bytes were injected by a third party.
pub async fn exchange(stream: &mut Stream, request: &Request, bytes_max: usize) -> io::Result<Response> {
    let mut buffer = BytesMut::new();
    v3::encode(request, &mut buffer);
    stream.writer.write_all(&buffer).await?;
    stream.writer.flush().await?;
    buffer.clear();
    let mut decoder = frame::Decoder::new(bytes_max);
    loop {
        if let Some(packet) = decoder.decode(&mut buffer).map_err(invalid)? {
            if !buffer.is_empty() {
                return Err(invalid("the bookie's response is followed by unexpected bytes"));
            }
            return v3::decode_response(packet).map_err(invalid);
        }
        if stream.reader.read_buf(&mut buffer).await? == 0 {
            let reason = "the bookie closed the connection without a response";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
        }
    }
}

fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}
