//! The check point of both control ports. It stands in front of all paths: one that is not listed here is for superusers.

use std::io;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use magnetar_common::identity::{Authenticator, Credentials, Rejected};
use magnetar_common::net::tls::{Offer, TlsError, TlsServer};
use magnetar_common::net::{Link, Stream};
use magnetar_common::telemetry::AUDIT;
use tokio::io::AsyncReadExt;
use tonic::{Code, Status};

use super::Control;
use crate::Config;

/// For probes, which have no credentials.
const PUBLIC: [&str; 3] =
    ["/api/v1/bookie/is_ready", "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];
/// Also for the roles that may read metrics.
const METRICS: [&str; 2] = ["/metrics", "/heartbeat"];
/// Methods of gRPC that change the bookie. Over HTTP, PUT does.
const CHANGES: [&str; 3] = ["/SetReadOnly", "/Drain", "/TriggerGc"];
/// The first byte of a TLS handshake. No request of HTTP begins with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// Of one port.
pub(crate) struct Guard {
    tls: Option<Arc<TlsServer>>,
    tls_required: bool,
    authenticator: Option<Arc<Authenticator>>,
}

impl Guard {
    pub(crate) fn new(
        config: &Config,
        authenticator: Option<Arc<Authenticator>>,
        protocol: Option<&'static [u8]>,
    ) -> Result<Arc<Self>, TlsError> {
        let offer = Offer { optional_certificates: true, protocol };
        let tls = config.tls.clone().map(|files| TlsServer::offering(files, offer)).transpose()?;
        Ok(Arc::new(Self { tls: tls.map(Arc::new), tls_required: config.tls_required, authenticator }))
    }

    /// Does the handshake if the peer begins one: a control port serves with and without TLS.
    pub(super) async fn open(&self, mut stream: Stream) -> io::Result<(Stream, Link)> {
        let mut link = Link::plain(&stream.peer);
        if let Some(tls) = &self.tls {
            let first = stream.reader.read_u8().await?;
            stream.reader = Box::new(io::Cursor::new([first]).chain(stream.reader));
            if first == TLS_HANDSHAKE {
                (stream, link) = tls.accept_link(stream).await?;
            }
        }
        if self.authenticator.is_none() {
            link.admitted.give();
        }
        Ok((stream, link))
    }

    /// The caller's role, where it must have one.
    async fn admit(
        &self,
        path: &str,
        credentials: Credentials,
        link: &Link,
    ) -> Result<Option<String>, Status> {
        let Some(authenticator) = self.authenticator.as_ref().filter(|_| !PUBLIC.contains(&path)) else {
            return Ok(None);
        };
        if self.tls_required && !link.is_encrypted {
            return Err(Status::permission_denied(
                "this bookie takes requests over TLS only; use it on this port",
            ));
        }
        let role = match authenticator.authenticate(&credentials, link).await {
            Ok(identity) => identity.role,
            Err(error @ Rejected::Unavailable(_)) => return Err(Status::unavailable(error.to_string())),
            Err(error) => return Err(Status::unauthenticated(error.to_string())),
        };
        let roles = authenticator.roles();
        if roles.superusers.contains(&role) || (METRICS.contains(&path) && roles.metrics.contains(&role)) {
            link.admitted.give();
            return Ok(Some(role));
        }
        Err(Status::permission_denied(format!("role {role:?} is no superuser")))
    }
}

/// Around every handler: refuses who may not call it, and logs changes.
pub(super) async fn check(
    State((guard, control)): State<(Arc<Guard>, Arc<Control>)>,
    request: Request,
    next: Next,
) -> Response {
    let link = request.extensions().get::<Link>().cloned().unwrap_or_default();
    let (from, path) = (&link.peer, request.uri().path().to_owned());
    let role = match guard.admit(&path, Credentials::of_headers(request.headers()), &link).await {
        Ok(role) => role,
        Err(status) => {
            tracing::info!(from, path, reason = status.message(), "refused a call");
            return refusal(&request, status);
        }
    };
    let changes = request.method() == Method::PUT || CHANGES.iter().any(|name| path.ends_with(name));
    let before = control.mode();
    let response = next.run(request).await;
    if changes {
        let (status, before, after) =
            (response.status().as_u16(), before.to_string(), control.mode().to_string());
        tracing::info!(target: AUDIT, role, from, call = path, status, before, after);
    }
    response
}

fn refusal(request: &Request, status: Status) -> Response {
    let kind = request.headers().get(header::CONTENT_TYPE);
    if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
        return status.into_http();
    }
    let text = format!("{}\n", status.message());
    match status.code() {
        Code::Unauthenticated => {
            (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response()
        }
        Code::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, text).into_response(),
        _ => (StatusCode::FORBIDDEN, text).into_response(),
    }
}
