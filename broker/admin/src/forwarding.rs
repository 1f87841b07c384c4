//! Forwards calls to other brokers for callers that cannot reach them.
//!
//! Brokers behind published ports, a load balancer or a tunnel have names that mean nothing outside. A caller that dials
//! this broker by its advertised address can dial the others too, and is redirected, as Pulsar's tools expect. For all others the
//! call is made here and its answer passed on. Brokers dial each other by their advertised addresses, so a call is forwarded once
//! at most.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_core::service::peers::{ORIGINAL_PRINCIPAL, REDIRECTS_MAX, redirected};
use magnetar_common::net::Link;

use super::error::{AdminError, AdminResult};
use super::redirect::Redirect;

/// The timeout for the head of another broker's answer. It is longer than any admin call takes there.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A page's script says so with this header: a browser would not let it follow to another origin.
const FROM_A_SCRIPT: &str = "x-requested-with";
/// Headers of one connection (RFC 9110, 7.6.1), and those that are written anew for the next.
const OF_A_CONNECTION: [&str; 12] = [
    FROM_A_SCRIPT,
    ORIGINAL_PRINCIPAL,
    "authorization",
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Around every handler: follows its redirect to another broker, unless the caller can do that.
pub(super) async fn forward(
    State(service): State<Arc<BrokerService>>,
    request: Request,
    next: Next,
) -> Response {
    let is_encrypted = request.extensions().get::<Link>().is_some_and(|link| link.is_encrypted);
    let own = service
        .advertised
        .http_url_tls
        .as_ref()
        .filter(|_| is_encrypted)
        .unwrap_or(&service.advertised.http_url);
    if !service.ownership.is_shared()
        || (came_by(&request, own) && !request.headers().contains_key(FROM_A_SCRIPT))
    {
        return as_safe(next.run(request).await, is_encrypted);
    }
    let (head, body) = request.into_parts();
    let Ok(body) = to_bytes(body, super::BODY_BYTES_MAX).await else {
        let reason = format!("the body is larger than {} bytes", super::BODY_BYTES_MAX);
        return AdminError::new(StatusCode::PAYLOAD_TOO_LARGE, reason).into_response();
    };
    let kept = head.clone();
    let answer = next.run(Request::from_parts(head, Body::from(body.clone()))).await;
    let to = answer.extensions().get::<Redirect>().map(|to| service.peers.url(&to.broker, &to.path));
    match to.filter(|url| service.may_follow(url)) {
        Some(url) => follow(&service, kept, body, url).await.into_response(),
        None => as_safe(answer, is_encrypted),
    }
}

/// A caller that came with TLS is sent on with TLS only: it takes its credentials along.
fn as_safe(answer: Response, is_encrypted: bool) -> Response {
    let Some(to) = answer.extensions().get::<Redirect>().filter(|_| is_encrypted) else { return answer };
    match &to.broker.http_url_tls {
        Some(base) => to.clone().at(base),
        None => {
            let reason = format!(
                "broker {}, which is to answer this, has no TLS; give it --tls-cert",
                to.broker.http_url
            );
            AdminError::new(StatusCode::BAD_GATEWAY, reason).into_response()
        }
    }
}

/// Whether the caller dialled this broker by its advertised address.
fn came_by(request: &Request, http_url: &str) -> bool {
    let told = http_url.parse::<Uri>().ok().and_then(|uri| uri.authority().cloned());
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let dialled = host.and_then(|host| host.parse::<Authority>().ok());
    let parts =
        |authority: &Authority| (authority.host().to_ascii_lowercase(), authority.port_u16().unwrap_or(80));
    told.is_some() && told.as_ref().map(parts) == dialled.as_ref().map(parts)
}

async fn follow(service: &BrokerService, head: Parts, body: Bytes, first: String) -> AdminResult<Response> {
    let mut to = first;
    for _ in 0..REDIRECTS_MAX {
        let call = tokio::select! {
            answer = call(service, &head, body.clone(), &to) => answer,
            () = service.clock.sleep(ANSWER_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
        };
        let answer = call.map_err(|error| {
            let broker = to.split('/').nth(2).unwrap_or_default();
            let reason =
                format!("broker {broker}, which is to answer this, cannot be asked: {error}; try again");
            AdminError::new(StatusCode::BAD_GATEWAY, reason)
        })?;
        match redirected(&answer).filter(|next| service.may_follow(next)) {
            Some(next) => to = next,
            None => return Ok(answer),
        }
    }
    let reason = "the brokers do not agree on who serves this yet; try again";
    Err(AdminError::new(StatusCode::BAD_GATEWAY, reason))
}

/// The same call at another broker. The answer's body is streamed.
async fn call(service: &BrokerService, head: &Parts, body: Bytes, to: &str) -> io::Result<Response> {
    let mut request = Request::builder().method(&head.method);
    if let Some(headers) = request.headers_mut() {
        *headers = end_to_end(&head.headers);
    }
    let request = request.body(body).map_err(io::Error::other)?;
    let (mut head, body) = service.peers.send(to, head.extensions.get(), request).await?.into_parts();
    head.headers = end_to_end(&head.headers);
    Ok(Response::from_parts(head, Body::new(body)))
}

fn end_to_end(headers: &HeaderMap) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| !OF_A_CONNECTION.contains(&name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_who_dials_the_address_that_is_told_can_be_sent_on() {
        let came_by = |host: Option<&str>, told: &str| {
            let request = host.into_iter().fold(Request::builder(), |r, host| r.header(header::HOST, host));
            came_by(&request.body(Body::empty()).expect("a request"), told)
        };
        assert!(came_by(Some("Broker-1:8080"), "http://broker-1:8080"));
        assert!(came_by(Some("[::1]:8080"), "http://[::1]:8080"));
        assert!(came_by(Some("broker-1"), "http://broker-1:80"));
        for host in [None, Some("broker-1"), Some("broker-1:8081"), Some("localhost:8080"), Some("a b")] {
            assert!(!came_by(host, "http://broker-1:8080"), "{host:?}");
        }
        assert!(!came_by(None, "no address"));
    }
}
