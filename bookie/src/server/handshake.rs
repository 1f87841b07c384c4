//! Handles the start of a connection: reads the first request, and upgrades to TLS if the client requests it.
//!
//! Clients request TLS in their first request, and use V3 for it even if they continue in V2. A later TLS
//! request is rejected, because responses may already be in flight.

use bytes::BytesMut;
use magnetar_common::identity::Credentials;
use magnetar_common::net::{ADMISSION_TIME, Buffers, Stream, WriteHalf};
use magnetar_proto_bookkeeper::v3;
use tokio::io::AsyncWriteExt;

use super::Shared;
use super::batch::Request;
use super::receiver::{ConnectionError, Receiver};
use super::v3::response;

/// Maximum frame size before authentication. An unauthenticated client may only request TLS, which takes a
/// few dozen bytes.
const UNAUTHENTICATED_FRAME_BYTES_MAX: usize = 4 << 10;

/// A connection that has completed its handshake and whose requests may be served.
pub(super) struct OpenConnection {
    pub(super) receiver: Receiver,
    pub(super) writer: WriteHalf,
    /// Whether the connection is unencrypted.
    pub(super) plain: bool,
    /// The first request, unless that request was the TLS upgrade.
    pub(super) first: Option<Request>,
}

/// Waits for the first request, and performs the TLS upgrade and authentication if needed. Returns `None` if
/// the peer disconnects without sending a request.
pub(super) async fn open(
    shared: &Shared,
    stream: Stream,
    buffers: Option<Buffers>,
) -> Result<Option<OpenConnection>, ConnectionError> {
    if shared.tls.as_ref().is_none_or(|tls| tls.authenticator.is_none()) {
        return begin(shared, stream, buffers, shared.limits.frame_bytes_max).await;
    }
    tokio::select! {
        biased;
        opened = begin(shared, stream, buffers, UNAUTHENTICATED_FRAME_BYTES_MAX) => opened,
        () = shared.clock.sleep(ADMISSION_TIME) => Err(ConnectionError::AuthenticationTimeout),
    }
}

async fn begin(
    shared: &Shared,
    stream: Stream,
    buffers: Option<Buffers>,
    first_bytes_max: usize,
) -> Result<Option<OpenConnection>, ConnectionError> {
    let Stream { reader, mut writer, peer } = stream;
    let mut receiver = Receiver::new(reader, buffers, first_bytes_max);
    let first = loop {
        if !receiver.receive(shared).await? {
            return Ok(None);
        }
        if let Some(request) = receiver.next()? {
            break request;
        }
    };
    let (header, tls) = match (first, &shared.tls) {
        (Request::StartTls { header }, Some(tls)) => (header, tls),
        (_, Some(tls)) if tls.required => return Err(ConnectionError::TlsRequired),
        (first, _) => return Ok(Some(OpenConnection { receiver, writer, plain: true, first: Some(first) })),
    };
    let mut reply = BytesMut::new();
    v3::encode(&response::tls_begins(&header), &mut reply);
    writer.write_all(&reply).await?;
    writer.flush().await?;
    let reader = receiver.into_reader()?;
    let (stream, link) = tokio::select! {
        biased;
        stream = tls.server.accept_link(Stream { reader, writer, peer }) => stream.map_err(ConnectionError::Handshake)?,
        () = shared.clock.sleep(ADMISSION_TIME) => {
            return Err(ConnectionError::Handshake(std::io::ErrorKind::TimedOut.into()));
        }
    };
    if let Some(authenticator) = &tls.authenticator {
        let role = authenticator.authenticate(&Credentials::None, &link).await?.role;
        if !authenticator.roles().superusers.contains(&role) {
            return Err(ConnectionError::Forbidden(role));
        }
    }
    let Stream { reader, writer, .. } = stream;
    let receiver = Receiver::new(reader, None, shared.limits.frame_bytes_max);
    Ok(Some(OpenConnection { receiver, writer, plain: false, first: None }))
}
