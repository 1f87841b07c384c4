//! Authenticates and authorises requests on both control ports. Every path requires a superuser unless this
//! module lists it as an exception.

use std::io;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use magnetar_common::identity::{Authenticator, Credentials, Rejected};
use magnetar_common::net::tls::{Offer, TlsError, TlsServer};
use magnetar_common::net::{AllowedHosts, Link, Stream};
use magnetar_common::telemetry::AUDIT;
use tokio::io::AsyncReadExt;
use tonic::{Code, Status};

use super::Control;
use crate::Config;

/// Paths that need no authentication, because health probes have no credentials.
const PUBLIC_PATHS: [&str; 3] =
    ["/api/v1/bookie/is_ready", "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];
/// Paths that the metrics roles may access in addition to superusers.
const METRICS_PATHS: [&str; 2] = ["/metrics", "/heartbeat"];
/// The gRPC methods that modify the bookie and are audit-logged. Over HTTP, every PUT request is
/// audit-logged.
const MUTATING_METHODS: [&str; 3] = ["/SetReadOnly", "/Drain", "/TriggerGc"];
/// The first byte of a TLS handshake. No HTTP request starts with this byte.
const TLS_HANDSHAKE: u8 = 0x16;

/// The TLS and authentication settings of one control port.
pub(crate) struct Guard {
    tls: Option<Arc<TlsServer>>,
    tls_required: bool,
    authenticator: Option<Arc<Authenticator>>,
    allowed_hosts: AllowedHosts,
}

impl Guard {
    pub(crate) fn new(
        config: &Config,
        authenticator: Option<Arc<Authenticator>>,
        protocol: Option<&'static [u8]>,
    ) -> Result<Arc<Self>, TlsError> {
        let offer = Offer { optional_certificates: true, protocol };
        let tls = config.tls.clone().map(|files| TlsServer::offering(files, offer)).transpose()?;
        let allowed_hosts = config.allowed_hosts.clone().with(config.advertise.as_deref());
        Ok(Arc::new(Self {
            tls: tls.map(Arc::new),
            tls_required: config.tls_required,
            authenticator,
            allowed_hosts,
        }))
    }

    /// Performs the TLS handshake if the peer starts one. A control port accepts both TLS and plaintext
    /// connections.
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
            link.admitted.trigger();
        }
        Ok((stream, link))
    }

    /// Checks that the caller may access `path`. Returns the caller's role, or `None` if the path needs no
    /// authentication.
    async fn admit(&self, path: &str, headers: &HeaderMap, link: &Link) -> Result<Option<String>, Status> {
        if PUBLIC_PATHS.contains(&path) {
            return Ok(None);
        }
        let Some(authenticator) = &self.authenticator else {
            self.allowed_hosts
                .check(headers)
                .map_err(|error| Status::permission_denied(error.to_string()))?;
            return Ok(None);
        };
        if self.tls_required && !link.is_encrypted {
            return Err(Status::permission_denied(
                "this bookie accepts requests over TLS only; connect to this port with TLS",
            ));
        }
        let role = match authenticator.authenticate(&Credentials::of_headers(headers), link).await {
            Ok(identity) => identity.role,
            Err(error @ Rejected::Unavailable(_)) => return Err(Status::unavailable(error.to_string())),
            Err(error) => return Err(Status::unauthenticated(error.to_string())),
        };
        let roles = authenticator.roles();
        if roles.superusers.contains(&role)
            || (METRICS_PATHS.contains(&path) && roles.metrics.contains(&role))
        {
            link.admitted.trigger();
            return Ok(Some(role));
        }
        Err(Status::permission_denied(format!("role {role:?} is not a superuser")))
    }
}

/// Rejects unauthorised requests, and writes an audit log line for each request that modifies the bookie.
/// Runs as middleware around every handler.
pub(super) async fn check(
    State((guard, control)): State<(Arc<Guard>, Arc<Control>)>,
    request: Request,
    next: Next,
) -> Response {
    let link = request.extensions().get::<Link>().cloned().unwrap_or_default();
    let from = &link.peer;
    let path = request.uri().path().to_owned();
    let role = match guard.admit(&path, request.headers(), &link).await {
        Ok(role) => role,
        Err(status) => {
            tracing::info!(from, path, reason = status.message(), "rejected a request on a control port");
            return rejection_response(&request, status);
        }
    };
    let changes = request.method() == Method::PUT || MUTATING_METHODS.iter().any(|name| path.ends_with(name));
    let before = control.mode();
    let response = next.run(request).await;
    if changes {
        let status = response.status().as_u16();
        let before = before.to_string();
        let after = control.mode().to_string();
        tracing::info!(target: AUDIT, role, from, call = path, status, before, after);
    }
    response
}

fn rejection_response(request: &Request, status: Status) -> Response {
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
