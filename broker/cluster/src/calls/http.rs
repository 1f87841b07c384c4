//! Sends HTTP requests to other brokers, with this broker's credentials and over pooled connections.

mod connector;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, Response, StatusCode, Uri, header};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use magnetar_broker_metadata::access::{Caller, ORIGINAL_DETAILS, original_details};
use magnetar_common::Environment;
use magnetar_common::bundles::BundleRange;
use magnetar_common::identity::{Credentials, CredentialsFrom};
use magnetar_common::net::Stream;
use magnetar_common::net::quic::Dialled;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::topic_name::NamespaceName;
use serde::de::DeserializeOwned;

use self::connector::Connector;
use super::{Calls, routes};
use crate::balance::BrokerRecord;
use crate::lookup::Owner;
use crate::ownership::{HandOver, Peers};

/// The timeout of one call. Unloading a bundle takes seconds when its bookies are slow.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Time after which UDP counts as blocked. It allows for one lost packet of the handshake.
const QUIC_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout after which an idle connection is closed. It is shorter than the idle timeouts of common firewalls
/// and proxies.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of idle connections to one broker. It covers a call that fans out to the partitions of a
/// topic.
const IDLE_CONNECTIONS_MAX: usize = 16;

pub const TLS_MISMATCH: &str =
    "only one of the two brokers uses TLS; set --tls-cert on all brokers first, and then --tls-ca";

/// Maximum size of a response body. The statistics of a topic with many clients must fit.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Maximum number of brokers that one call is redirected through. Redirect chains occur only while bundles
/// move.
pub const REDIRECTS_MAX: usize = 5;

/// The error for a call to another broker that got no usable response. The message includes advice for the
/// user.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct Unreachable {
    reason: String,
    pub(super) has_ended: bool,
    pub(super) is_tls_mismatch: bool,
}

impl Unreachable {
    pub fn new(reason: String) -> Self {
        Unreachable { reason, has_ended: false, is_tls_mismatch: false }
    }

    fn because_of(error: &io::Error, broker: &Owner) -> Self {
        Unreachable {
            reason: format!("could not reach broker {}: {error}; retry the request", broker.http_url),
            has_ended: error.kind() == io::ErrorKind::ConnectionRefused,
            is_tls_mismatch: error.to_string() == TLS_MISMATCH,
        }
    }
}

/// Another broker's HTTP response.
#[derive(Debug)]
pub struct PeerAnswer {
    pub status: u16,
    pub body: Bytes,
    location: Option<String>,
}

impl PeerAnswer {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Parses the body of a 200 response as JSON. For any other status, returns an error with the status and
    /// the body.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        match self.status {
            200 => serde_json::from_slice(&self.body).map_err(|error| error.to_string()),
            status => Err(format!(
                "the broker responded with status {status}: {}",
                String::from_utf8_lossy(&self.body)
            )),
        }
    }
}

/// The header in which a proxy or a forwarding broker names the role that the request is made for.
pub const ORIGINAL_PRINCIPAL: &str = "x-original-principal";

/// An HTTP client that calls other brokers with this broker's credentials. Clones share the connection pool.
#[derive(Clone)]
pub struct PeerClient {
    pub environment: Environment,
    credentials: CredentialsFrom,
    /// Credentials that are given directly. They take precedence.
    fixed: Option<Credentials>,
    /// Whether a connection of the binary protocol tries QUIC first.
    prefers_quic: bool,
    connector: Connector,
    pool: Client<Connector, Body>,
}

impl PeerClient {
    /// Creates a client. If `tls` is set, the client never sends anything without TLS.
    pub fn new(environment: Environment, tls: Option<TlsClient>, credentials: CredentialsFrom) -> Self {
        let connector = Connector { network: Arc::clone(&environment.network), tls: tls.map(Arc::new) };
        // The pool retries a request only if none of it was written, which is safe for every method.
        let pool = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .http1_preserve_header_case(true)
            .build(connector.clone());
        PeerClient { environment, credentials, fixed: None, prefers_quic: false, connector, pool }
    }

    pub fn with_credentials(self, fixed: Option<Credentials>) -> Self {
        PeerClient { fixed, ..self }
    }

    pub fn preferring_quic(self, prefers_quic: bool) -> Self {
        PeerClient { prefers_quic, ..self }
    }

    /// Opens a stream over QUIC. Returns `None` if this client does not use QUIC, or the broker does not answer to it.
    pub async fn connect_quic(&self, address: &str) -> Option<Stream> {
        let tls = self.connector.tls.as_ref().filter(|_| self.prefers_quic)?;
        let opened = tokio::select! {
            biased;
            opened = Box::pin(async { Dialled::connect_link(address, tls).await?.open().await }) => opened,
            () = self.environment.clock.sleep(QUIC_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
        };
        opened
            .inspect_err(|error| tracing::debug!(address, %error, "could not connect over QUIC; using TCP"))
            .ok()
    }

    /// Returns the current credentials. They are one small file, so reading them is not worth a thread.
    pub fn credentials(&self) -> io::Result<Credentials> {
        self.fixed.clone().map_or_else(|| self.credentials.read().map_err(io::Error::other), Ok)
    }

    /// Calls a URL of another cluster, and follows its redirects.
    pub async fn call_url(&self, mut url: String, method: Method, body: Bytes) -> io::Result<PeerAnswer> {
        for _ in 0..REDIRECTS_MAX {
            let answer = self.exchange(&url, None, method.clone(), body.clone()).await?;
            let Some(next) = answer.location else { return Ok(answer) };
            url = next;
        }
        Err(io::Error::other("the request was redirected too often"))
    }

    pub fn uses_tls(&self) -> bool {
        self.connector.tls.is_some()
    }

    /// Opens a connection outside the pool to a broker's `host:port`, with TLS if this broker uses it.
    pub async fn connect(&self, address: &str) -> io::Result<Stream> {
        self.connector.open(address).await
    }

    /// Returns the URL of a path on another broker. `path` must be absolute and already percent-encoded.
    pub fn url(&self, broker: &Owner, path: &str) -> String {
        let base = broker.http_url_tls.as_ref().filter(|_| self.uses_tls()).unwrap_or(&broker.http_url);
        format!("{}{path}", base.trim_end_matches('/'))
    }

    /// Sends a request and returns the response with a streamed body. If `caller` is given, the request has
    /// no more permissions than that caller.
    ///
    /// A pooled connection can turn out to be closed after the request was written. A GET or HEAD is then
    /// retried once. Any other request fails, because the other broker may have executed it.
    #[magnetar_common::boxed]
    pub async fn send(
        &self,
        url: &str,
        caller: Option<&Caller>,
        mut request: Request<Bytes>,
    ) -> io::Result<Response<Incoming>> {
        let url: Uri = url.parse().map_err(io::Error::other)?;
        let broker = url.authority().ok_or(io::ErrorKind::InvalidInput)?.as_str();
        if self.uses_tls() != (url.scheme_str() == Some("https")) {
            return Err(io::Error::other(TLS_MISMATCH));
        }
        let headers = request.headers_mut();
        headers.insert(header::HOST, broker.parse().map_err(io::Error::other)?);
        if let Some(own) = self.credentials()?.header() {
            headers.insert(header::AUTHORIZATION, own);
        }
        if let Some((caller, role)) = caller.zip(caller.and_then(Caller::principal)) {
            headers.insert(ORIGINAL_PRINCIPAL, role.parse().map_err(io::Error::other)?);
            headers.insert(ORIGINAL_DETAILS, original_details(caller).parse().map_err(io::Error::other)?);
        }
        *request.uri_mut() = url;
        let repeat = matches!(*request.method(), Method::GET | Method::HEAD).then(|| request.clone());
        let answer = match (self.send_once(request).await, repeat) {
            (Err(error), Some(request)) if !error.is_connect() => self.send_once(request).await,
            (answer, _) => answer,
        };
        answer.map_err(|error| cause_of(&error))
    }

    async fn send_once(&self, request: Request<Bytes>) -> Result<Response<Incoming>, legacy::Error> {
        let mut request = request.map(Body::from);
        let connection = capture_connection(&mut request);
        let answer = self.pool.request(request).await?;
        // The connection is discarded after a 401, because only a new connection presents a renewed client
        // certificate.
        if answer.status() == StatusCode::UNAUTHORIZED
            && let Some(connected) = &*connection.connection_metadata()
        {
            connected.poison();
        }
        Ok(answer)
    }

    /// Makes one call to another broker, without following redirects. Only a GET or HEAD is ever retried.
    pub async fn call(
        &self,
        broker: &Owner,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> io::Result<PeerAnswer> {
        self.exchange(&self.url(broker, path), None, method, body.into()).await
    }

    /// Makes one call, and follows the redirects that `may_follow` accepts.
    #[magnetar_common::boxed]
    pub(crate) async fn call_following(
        &self,
        caller: Option<&Caller>,
        broker: &Owner,
        method: Method,
        path: &str,
        body: Bytes,
        may_follow: &(dyn Fn(&str) -> bool + Sync),
    ) -> Result<PeerAnswer, Unreachable> {
        let mut url = self.url(broker, path);
        for _ in 0..REDIRECTS_MAX {
            let answer = self.exchange(&url, caller, method.clone(), body.clone()).await;
            let answer = answer.map_err(|error| Unreachable::because_of(&error, broker))?;
            match answer.location {
                Some(next) if may_follow(&next) => url = next,
                Some(_) => break,
                None => return Ok(answer),
            }
        }
        let reason = "the brokers do not agree yet on the owner of this topic or bundle; retry the request";
        Err(Unreachable::new(reason.into()))
    }

    async fn exchange(
        &self,
        url: &str,
        caller: Option<&Caller>,
        method: Method,
        body: Bytes,
    ) -> io::Result<PeerAnswer> {
        let request = Request::builder().method(method).header(header::CONTENT_TYPE, "application/json");
        let request = request.body(body).map_err(io::Error::other)?;
        let exchange = async {
            let answer = self.send(url, caller, request).await?;
            let status = answer.status().as_u16();
            let location = redirected(&answer);
            let body = to_bytes(Body::new(answer.into_body()), RESPONSE_BYTES_MAX)
                .await
                .map_err(io::Error::other)?;
            Ok(PeerAnswer { status, body, location })
        };
        tokio::select! {
            answer = exchange => answer,
            () = self.environment.clock.sleep(CALL_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Returns the source of an error, because the pool's own message names only the step that failed.
fn cause_of(error: &legacy::Error) -> io::Error {
    let source = error.source().unwrap_or(error);
    let kind = source.downcast_ref::<io::Error>().map_or(io::ErrorKind::Other, io::Error::kind);
    io::Error::new(kind, source.to_string())
}

/// Returns the target URL if the response is a redirect to an absolute HTTP or HTTPS URL.
pub fn redirected<B>(answer: &Response<B>) -> Option<String> {
    let location = answer.headers().get(header::LOCATION).filter(|_| answer.status().is_redirection())?;
    location.to_str().ok().filter(|url| url.starts_with("http")).map(str::to_owned)
}

impl Calls {
    /// Returns whether a redirect may be followed. With authentication enabled, only brokers of this cluster
    /// qualify, so that this broker's credentials are never sent to another cluster.
    pub fn may_follow(&self, url: &str) -> bool {
        let is_of = |broker: &BrokerRecord| url.starts_with(&self.peers.url(&broker.addresses(), "/"));
        !self.has_authentication
            || self.cluster.as_ref().is_some_and(|cluster| cluster.directory().now().values().any(is_of))
    }
}

impl Peers for PeerClient {
    fn load_of<'a>(&'a self, broker: &'a BrokerRecord) -> BoxFuture<'a, Result<BrokerRecord, String>> {
        async move {
            let answer = self.attempt(&broker.addresses(), &routes::load_report(), &|_| false).await;
            answer.map_err(|error| error.to_string())
        }
        .boxed()
    }

    fn take_over<'a>(
        &'a self,
        broker: &'a BrokerRecord,
        namespace: &'a NamespaceName,
        range: BundleRange,
        request: &'a HandOver,
    ) -> BoxFuture<'a, Result<(), String>> {
        async move {
            let call = routes::take_over(format!("{namespace}/{range}"), request);
            self.attempt(&broker.addresses(), &call, &|_| false).await.map_err(|error| error.to_string())
        }
        .boxed()
    }
}
