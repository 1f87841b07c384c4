//! The beginning of a connection: its first request, and the upgrade to TLS if the client asks for it.
//!
//! Clients ask for TLS in their first request, in V3 also when they go on in V2. Later it is refused: answers may be on
//! their way.

use bytes::BytesMut;
use magnetar_common::identity::Credentials;
use magnetar_common::net::{ADMISSION_TIME, Stream, WriteHalf};
use magnetar_proto_bookkeeper::v3;
use tokio::io::AsyncWriteExt;

use super::Shared;
use super::batch::Request;
use super::receiver::{Broken, Receiver};
use super::v3::response;

/// A stranger may ask for TLS and nothing else, which takes some dozen bytes.
const STRANGER_BYTES_MAX: usize = 4 << 10;

/// A connection whose requests may be served.
pub(super) struct Opened {
    pub(super) receiver: Receiver,
    pub(super) writer: WriteHalf,
    /// Not encrypted.
    pub(super) plain: bool,
    /// The first request, unless TLS took its place.
    pub(super) first: Option<Request>,
}

/// Waits for the first request; `None` when the peer leaves without one.
pub(super) async fn open(shared: &Shared, stream: Stream) -> Result<Option<Opened>, Broken> {
    if shared.tls.as_ref().is_none_or(|tls| tls.authenticator.is_none()) {
        return begin(shared, stream, shared.limits.frame_bytes_max).await;
    }
    tokio::select! {
        biased;
        opened = begin(shared, stream, STRANGER_BYTES_MAX) => opened,
        () = shared.clock.sleep(ADMISSION_TIME) => Err(Broken::Overdue),
    }
}

async fn begin(shared: &Shared, stream: Stream, first_bytes_max: usize) -> Result<Option<Opened>, Broken> {
    let Stream { reader, mut writer, peer } = stream;
    let mut receiver = Receiver::new(reader, first_bytes_max);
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
        (_, Some(tls)) if tls.required => return Err(Broken::TlsRequired),
        (first, _) => return Ok(Some(Opened { receiver, writer, plain: true, first: Some(first) })),
    };
    let mut answer = BytesMut::new();
    v3::encode(&response::tls_begins(&header), &mut answer);
    writer.write_all(&answer).await?;
    writer.flush().await?;
    let reader = receiver.into_reader()?;
    let (stream, link) = tokio::select! {
        biased;
        stream = tls.server.accept_link(Stream { reader, writer, peer }) => stream.map_err(Broken::Handshake)?,
        () = shared.clock.sleep(ADMISSION_TIME) => {
            return Err(Broken::Handshake(std::io::ErrorKind::TimedOut.into()));
        }
    };
    if let Some(authenticator) = &tls.authenticator {
        let role = authenticator.authenticate(&Credentials::None, &link).await?.role;
        if !authenticator.roles().superusers.contains(&role) {
            return Err(Broken::Forbidden(role));
        }
    }
    let Stream { reader, writer, .. } = stream;
    let receiver = Receiver::new(reader, shared.limits.frame_bytes_max);
    Ok(Some(Opened { receiver, writer, plain: false, first: None }))
}
