//! Proxies requests to other brokers for clients that cannot reach those brokers.
//!
//! Behind published ports, a load balancer or a tunnel, the brokers' advertised addresses are unreachable
//! from outside. A client that connects to this broker's advertised address can reach the others too, so it
//! is redirected, as Pulsar's tools expect. For any other client, this broker sends the request itself and
//! relays the response. Brokers connect to each other by their advertised addresses, so a request is proxied
//! at most once.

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
use magnetar_broker_cluster::calls::http::{ORIGINAL_PRINCIPAL, REDIRECTS_MAX, redirected};
use magnetar_broker_cluster::node::Node;
use magnetar_broker_core::service::BrokerService;
use magnetar_broker_metadata::access::ORIGINAL_DETAILS;
use magnetar_common::net::Link;

use crate::http::cross_site::SCRIPT_HEADER;
use crate::http::error::{AdminError, AdminResult};
use crate::http::redirect::Redirect;

/// Timeout for the response headers from another broker. It is longer than any admin request takes there.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Headers that are not forwarded: hop-by-hop headers (RFC 9110, 7.6.1) and those that are regenerated for
/// the next hop.
const HOP_BY_HOP_HEADERS: [&str; 14] = [
    SCRIPT_HEADER,
    ORIGINAL_DETAILS,
    ORIGINAL_PRINCIPAL,
    "authorization",
    "connection",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "origin",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Runs the handler and, if it redirects to a broker that the client may be unable to reach, follows the
/// redirect on the client's behalf.
pub(crate) async fn forward(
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
    // A script's request is always proxied, because a browser would block a cross-origin redirect.
    if !service.ownership.is_shared()
        || (uses_advertised_host(&request, own)
            && !request.headers().contains_key(SCRIPT_HEADER)
            && !is_first_lookup_with_login(&request))
    {
        return keep_tls(next.run(request).await, is_encrypted);
    }
    let (head, body) = request.into_parts();
    let bytes_max = crate::body_bytes_max(head.uri.path());
    let Ok(body) = to_bytes(body, bytes_max).await else {
        let reason = format!("the body is larger than {bytes_max} bytes");
        return AdminError::new(StatusCode::PAYLOAD_TOO_LARGE, reason).into_response();
    };
    let kept = head.clone();
    let response = next.run(Request::from_parts(head, Body::from(body.clone()))).await;
    let to = response.extensions().get::<Redirect>().map(|to| service.calls.peers.url(&to.broker, &to.path));
    match to.filter(|url| service.calls.may_follow(url)) {
        Some(url) => Box::pin(follow(&service, kept, body, url)).await.into_response(),
        None => keep_tls(response, is_encrypted),
    }
}

/// Rewrites a redirect to use TLS if the request used TLS, because the client resends its credentials to the
/// target. Returns 502 if the target has no TLS address.
fn keep_tls(response: Response, is_encrypted: bool) -> Response {
    let Some(to) = response.extensions().get::<Redirect>().filter(|_| is_encrypted) else { return response };
    match &to.broker.http_url_tls {
        Some(base) => to.clone().at(base),
        None => {
            let reason = format!(
                "cannot redirect this HTTPS request: the responsible broker {} has no TLS; start it with \
                 --tls-cert",
                to.broker.http_url
            );
            AdminError::new(StatusCode::BAD_GATEWAY, reason).into_response()
        }
    }
}

/// Returns whether a client begins a lookup with an Authorization header, which Pulsar's C++ client drops at a
/// redirect. A forwarded lookup has an original principal, and a broker's own has the parameter `authoritative`.
fn is_first_lookup_with_login(request: &Request) -> bool {
    request.uri().path().starts_with("/lookup/")
        && request.headers().contains_key(header::AUTHORIZATION)
        && !request.headers().contains_key(ORIGINAL_PRINCIPAL)
        && !request.uri().query().unwrap_or_default().contains("authoritative=")
}

/// Returns whether the request's Host header matches this broker's advertised address.
fn uses_advertised_host(request: &Request, http_url: &str) -> bool {
    let advertised = http_url.parse::<Uri>().ok().and_then(|uri| uri.authority().cloned());
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let dialled = host.and_then(|host| host.parse::<Authority>().ok());
    let parts =
        |authority: &Authority| (authority.host().to_ascii_lowercase(), authority.port_u16().unwrap_or(80));
    advertised.is_some() && advertised.as_ref().map(parts) == dialled.as_ref().map(parts)
}

async fn follow(node: &Node, head: Parts, body: Bytes, first: String) -> AdminResult<Response> {
    let mut to = first;
    for _ in 0..REDIRECTS_MAX {
        let call = tokio::select! {
            response = call(node, &head, body.clone(), &to) => response,
            () = node.clock.sleep(RESPONSE_TIMEOUT) => Err(io::ErrorKind::TimedOut.into()),
        };
        let response = call.map_err(|error| {
            let broker = to.split('/').nth(2).unwrap_or_default();
            let reason = format!("cannot reach the responsible broker {broker}: {error}; retry the request");
            AdminError::new(StatusCode::BAD_GATEWAY, reason)
        })?;
        match redirected(&response).filter(|next| node.calls.may_follow(next)) {
            Some(next) => to = next,
            None => return Ok(response),
        }
    }
    let reason = "too many redirects: the brokers do not agree on the owner yet; retry the request";
    Err(AdminError::new(StatusCode::BAD_GATEWAY, reason))
}

/// Sends the same request to another broker and streams back its response.
async fn call(node: &Node, head: &Parts, body: Bytes, to: &str) -> io::Result<Response> {
    let mut request = Request::builder().method(&head.method);
    if let Some(headers) = request.headers_mut() {
        *headers = end_to_end(&head.headers);
    }
    let request = request.body(body).map_err(io::Error::other)?;
    let (mut head, body) = node.calls.peers.send(to, head.extensions.get(), request).await?.into_parts();
    head.headers = end_to_end(&head.headers);
    Ok(Response::from_parts(head, Body::new(body)))
}

fn end_to_end(headers: &HeaderMap) -> HeaderMap {
    let kept = headers.iter().filter(|(name, _)| !HOP_BY_HOP_HEADERS.contains(&name.as_str()));
    kept.map(|(name, value)| (name.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_clients_of_the_advertised_address_are_redirected() {
        let uses_advertised_host = |host: Option<&str>, advertised: &str| {
            let request = host.into_iter().fold(Request::builder(), |r, host| r.header(header::HOST, host));
            uses_advertised_host(&request.body(Body::empty()).expect("a request"), advertised)
        };
        assert!(uses_advertised_host(Some("Broker-1:8080"), "http://broker-1:8080"));
        assert!(uses_advertised_host(Some("[::1]:8080"), "http://[::1]:8080"));
        assert!(uses_advertised_host(Some("broker-1"), "http://broker-1:80"));
        for host in [None, Some("broker-1"), Some("broker-1:8081"), Some("localhost:8080"), Some("a b")] {
            assert!(!uses_advertised_host(host, "http://broker-1:8080"), "{host:?}");
        }
        assert!(!uses_advertised_host(None, "no address"));
    }
}
