//! Exposes the request decoder to fuzz tests and property tests. This module is not part of the crate's
//! stable interface and may change at any time.

use bytes::BufMut;

use crate::server::Inbound;

/// The result of running a connection's request decoder over some bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decoded {
    /// Number of requests decoded successfully.
    pub requests: usize,
    /// The decoding error that would have closed the connection, if any.
    pub error: Option<String>,
}

/// Feeds `pieces` to a connection's request decoder as if each came from one socket read. The decoded
/// requests are counted and dropped after each read.
pub fn decode<'a>(frame_bytes_max: usize, pieces: impl IntoIterator<Item = &'a [u8]>) -> Decoded {
    let mut inbound = Inbound::new(frame_bytes_max);
    let mut decoded = Decoded::default();
    for mut piece in pieces {
        while !piece.is_empty() {
            let space = inbound.space();
            let bytes = piece.len().min(space.capacity() - space.len());
            space.put_slice(&piece[..bytes]);
            piece = &piece[bytes..];
            let mut batch = Vec::new();
            loop {
                match inbound.next() {
                    Ok(Some(request)) => batch.push(request),
                    Ok(None) => break,
                    Err(error) => {
                        decoded.requests += batch.len();
                        decoded.error = Some(error.to_string());
                        return decoded;
                    }
                }
            }
            decoded.requests += batch.len();
        }
    }
    decoded
}
