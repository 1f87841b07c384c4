//! The other brokers of the cluster, called at their HTTP ports: for what only the owner of a topic or of a bundle can do.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, Response, Uri, header};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use magnetar_common::Environment;
use magnetar_common::bundles::BundleRange;
use magnetar_common::identity::CredentialsFrom;
use magnetar_common::net::tls::TlsClient;
use magnetar_common::topic_name::{NamespaceName, TopicName, encode};
use serde::de::DeserializeOwned;

use super::BrokerService;
use crate::access::Caller;
use crate::balance::BrokerRecord;
use crate::namespace::{Asked, HandOver, Located, Owner, Peers, StoreError};

/// For one call: unloading a bundle takes seconds when its bookies are slow.
const PATIENCE: Duration = Duration::from_secs(20);

/// Statistics of a topic with many clients.
const ANSWER_BYTES_MAX: usize = 16 << 20;

/// Brokers that one call is sent through; one names the next only while bundles move.
pub const REDIRECTS_MAX: usize = 5;

/// Another broker did not answer. The text says what to do.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unreachable(pub(crate) String);

/// Another broker's answer.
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

    /// The body of a success; otherwise the reason why there is none.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        match self.status {
            200 => serde_json::from_slice(&self.body).map_err(|error| error.to_string()),
            status => Err(format!("it answers {status} {}", String::from_utf8_lossy(&self.body))),
        }
    }
}

/// The header by which a proxy, or a broker that passes a call on, names whose call it is.
pub const ORIGINAL_PRINCIPAL: &str = "x-original-principal";

/// Calls other brokers with this one's own credentials. Cheap to clone.
#[derive(Clone)]
pub struct PeerClient {
    pub(crate) environment: Environment,
    /// Set: nothing is sent without TLS.
    pub(crate) tls: Option<Arc<TlsClient>>,
    pub(crate) credentials: CredentialsFrom,
}

impl PeerClient {
    /// Where a path of a broker is called. `path` is absolute and encoded as it is to stand in the request.
    pub fn url(&self, broker: &Owner, path: &str) -> String {
        let base = self.tls.as_ref().and(broker.http_url_tls.as_ref()).unwrap_or(&broker.http_url);
        format!("{}{path}", base.trim_end_matches('/'))
    }

    /// Sends a request, with no more rights than `caller` has if there is one. The answer's body comes as it is read.
    pub async fn send(
        &self,
        url: &str,
        caller: Option<&Caller>,
        mut request: Request<Body>,
    ) -> io::Result<Response<Incoming>> {
        let url: Uri = url.parse().map_err(io::Error::other)?;
        let broker = url.authority().ok_or(io::ErrorKind::InvalidInput)?.as_str();
        if self.tls.is_some() != (url.scheme_str() == Some("https")) {
            return Err(io::Error::other(
                "one of the two brokers uses no TLS: give all a --tls-cert, then --tls-ca",
            ));
        }
        *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        let headers = request.headers_mut();
        headers.insert(header::HOST, broker.parse().map_err(io::Error::other)?);
        // One small file, and calls to brokers are rare: not worth a thread.
        if let Some(own) = self.credentials.read().map_err(io::Error::other)?.header() {
            headers.insert(header::AUTHORIZATION, own);
        }
        if let Some(role) = caller.and_then(Caller::principal) {
            headers.insert(ORIGINAL_PRINCIPAL, role.parse().map_err(io::Error::other)?);
        }
        let mut stream = self.environment.network.connect(broker).await?;
        if let Some(tls) = &self.tls {
            stream = tls.connect(stream, broker).await?;
        }
        let stream = TokioIo::new(tokio::io::join(stream.reader, stream.writer));
        let client = http1::Builder::new().preserve_header_case(true).handshake(stream).await;
        let (mut sender, connection) = client.map_err(io::Error::other)?;
        // Ends with the answer, or when its receiver is dropped.
        tokio::spawn(connection);
        sender.send_request(request).await.map_err(io::Error::other)
    }

    /// Makes one call, and never repeats it.
    pub async fn call(
        &self,
        broker: &Owner,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> io::Result<PeerAnswer> {
        self.exchange(&self.url(broker, path), None, method, body.into()).await
    }

    async fn exchange(
        &self,
        url: &str,
        caller: Option<&Caller>,
        method: Method,
        body: Bytes,
    ) -> io::Result<PeerAnswer> {
        let request = Request::builder().method(method).header(header::CONTENT_TYPE, "application/json");
        let request = request.body(Body::from(body)).map_err(io::Error::other)?;
        let exchange = async {
            let answer = self.send(url, caller, request).await?;
            let (status, location) = (answer.status().as_u16(), redirected(&answer));
            let body =
                to_bytes(Body::new(answer.into_body()), ANSWER_BYTES_MAX).await.map_err(io::Error::other)?;
            Ok(PeerAnswer { status, body, location })
        };
        tokio::select! {
            answer = exchange => answer,
            () = self.environment.clock.sleep(PATIENCE) => Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Where a redirect leads, if this is one to a broker.
pub fn redirected<B>(answer: &Response<B>) -> Option<String> {
    let location = answer.headers().get(header::LOCATION).filter(|_| answer.status().is_redirection())?;
    location.to_str().ok().filter(|url| url.starts_with("http")).map(str::to_owned)
}

/// The topic's path below the REST's root.
pub fn topic_path(topic: &TopicName) -> String {
    format!("/admin/v2/{}/{}/{}", topic.scheme_in_paths(), topic.namespace(), encode(topic.local()))
}

impl BrokerService {
    /// The broker that serves the topic, if it is another one.
    pub async fn remote_owner(&self, topic: &TopicName) -> Result<Option<Owner>, StoreError> {
        if !self.ownership.is_shared() {
            return Ok(None);
        }
        let located = self.ownership.locate(topic, Asked::default()).await?;
        let (Located::Serves(owner) | Located::Ask { broker: owner, .. }) = located;
        Ok((owner != self.advertised).then_some(owner))
    }

    /// Whether a redirect may be followed: this broker's credentials are not shown to another cluster.
    pub fn may_follow(&self, url: &str) -> bool {
        let is_of = |broker: &BrokerRecord| url.starts_with(&self.peers.url(&broker.addresses(), "/"));
        !self.access.is_on()
            || self.cluster.as_ref().is_some_and(|cluster| cluster.directory().now().values().any(is_of))
    }

    /// Makes the call at another broker, and follows its redirects.
    pub async fn call_broker(
        &self,
        broker: &Owner,
        method: Method,
        path: &str,
        body: impl Into<Bytes>,
    ) -> Result<PeerAnswer, Unreachable> {
        self.call_broker_for(None, broker, method, path, body.into()).await
    }

    /// The same with no more rights than a caller has.
    pub async fn call_broker_for(
        &self,
        caller: Option<&Caller>,
        broker: &Owner,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<PeerAnswer, Unreachable> {
        let mut url = self.peers.url(broker, path);
        for _ in 0..REDIRECTS_MAX {
            let answer = self.peers.exchange(&url, caller, method.clone(), body.clone()).await;
            let answer = answer
                .map_err(|error| Unreachable(format!("broker {}: {error}; try again", broker.http_url)))?;
            match answer.location {
                Some(next) if self.may_follow(&next) => url = next,
                Some(_) => break,
                None => return Ok(answer),
            }
        }
        Err(Unreachable("the brokers do not agree on who serves this yet; try again".into()))
    }
}

impl Peers for PeerClient {
    fn load_of<'a>(&'a self, broker: &'a BrokerRecord) -> BoxFuture<'a, Result<BrokerRecord, String>> {
        async move {
            let path = "/admin/v2/broker-stats/load-report";
            let answer = self.call(&broker.addresses(), Method::GET, path, "").await;
            answer.map_err(|error| error.to_string())?.json()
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
            let path = format!("/admin/v2/namespaces/{namespace}/{range}/takeOver");
            let body = serde_json::to_vec(request).map_err(|error| error.to_string())?;
            let answer = self.call(&broker.addresses(), Method::PUT, &path, body).await;
            let answer = answer.map_err(|error| error.to_string())?;
            match answer.is_success() {
                true => Ok(()),
                false => Err(String::from_utf8_lossy(&answer.body).into_owned()),
            }
        }
        .boxed()
    }
}
